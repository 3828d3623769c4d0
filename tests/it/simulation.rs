//! The seeded simulator in the ordinary test run; `cargo xtask test --seeds N` runs more.

use orca_tests::sim::counts::Counts;
use orca_tests::sim::invariant::acknowledged_commits::Violation;
use orca_tests::sim::postgres::rule::Rule;
use orca_tests::sim::{autoscale, failover, floating, gpus, hang, links, operations, rollouts, run_seed, standby};

/// The nightly workflow runs 1,000 new seeds in an optimized build.
#[test]
fn every_invariant_holds_in_seeds_0_to_19() {
    for seed in 0..20 {
        run_seed(seed);
    }
}

/// Each seed selects a combination of rollout strategy, phase and disturbance. Every third one is enough to include
/// each of them. `cargo xtask sim --workload rollouts` runs all combinations.
#[test]
fn disturbed_rollouts_converge_on_the_requested_configuration() {
    // Rare cases: two rollbacks of a stopped canary, and a node that is lost before it reports its volumes.
    for seed in (0..rollouts::COMBINATIONS).step_by(3).chain([0x67fb, 0xd0b5]) {
        rollouts::run_seed(seed);
    }
}

#[test]
fn a_cut_link_to_the_leader_takes_no_service_away_from_other_nodes() {
    for seed in 0..24 {
        links::run_seed(seed);
    }
}

#[test]
fn a_pinned_service_stays_routed_while_orca_hangs_on_its_node() {
    for seed in 0..12 {
        hang::run_seed(seed);
    }
}

#[test]
fn the_floating_address_has_one_holder_after_faults_and_leaves_a_lost_node() {
    floating::run_seed(0);
}

#[test]
fn a_rollout_without_a_spare_gpu_finishes_and_never_shares_a_device() {
    for seed in 0..18 {
        gpus::run_seed(seed);
    }
}

#[test]
fn a_tenfold_load_is_served_within_30_seconds_and_the_count_does_not_flap() {
    for seed in 0..6 {
        autoscale::run_seed(seed);
    }
}

#[test]
fn concurrent_operations_end_and_undo_their_changes() {
    for seed in 0..16 {
        operations::run_seed(seed);
    }
}

#[test]
fn a_database_with_a_standby_keeps_its_commits_through_deploys_and_faults() {
    let counts = standby::run_seed(0).counts;
    assert!(counts.acknowledged_commits > 0, "{counts}");
}

#[test]
fn combined_faults_lose_no_acknowledged_commit() {
    let mut counts = Counts::default();
    for seed in 0..200 {
        let outcome = failover::run_seed(seed, None);
        assert!(outcome.violation.is_none(), "{outcome}");
        counts += outcome.counts;
    }

    assert!(counts.failovers > 0 && counts.switchovers > 0 && counts.state_restores > 0, "{counts}");
}

/// The search starts at a seed that is known to fail, and continues in case a change has made that seed pass.
fn assert_rule_is_needed(rule: Rule, known_seed: u64) {
    let seed = (known_seed..known_seed + 10_000).find(|seed| {
        let violation = failover::run_seed(*seed, Some(rule)).violation;
        matches!(violation, Some(Violation::LostCommit | Violation::TwoPrimaries))
    });
    let seed = seed.expect("the simulator detects the removal of the rule");

    let with_rule = failover::run_seed(seed, None);
    assert!(with_rule.violation.is_none(), "{with_rule}");
}

#[test]
fn promoting_an_unprotected_standby_is_unsafe() {
    assert_rule_is_needed(Rule::ProtectedOnly, 0);
}

#[test]
fn releasing_commits_after_a_local_timeout_is_unsafe() {
    assert_rule_is_needed(Rule::NoLocalTimeout, 0x4);
}

#[test]
fn a_barrier_without_a_checkpoint_is_unsafe() {
    assert_rule_is_needed(Rule::Barrier, 0xb);
}

#[test]
fn using_reports_from_other_epochs_is_unsafe() {
    assert_rule_is_needed(Rule::Epochs, 0x7);
}

#[test]
fn acting_on_a_role_before_storing_it_is_unsafe() {
    assert_rule_is_needed(Rule::StoreFirst, 0x1dd);
}

#[test]
fn starting_a_restored_primary_before_both_copies_report_is_unsafe() {
    assert_rule_is_needed(Rule::AwaitCopies, 0x14);
}

#[test]
fn reusing_the_name_of_a_standby_is_unsafe() {
    assert_rule_is_needed(Rule::UniqueNames, 0x6f);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = run_seed(42);
    let second = run_seed(42);
    assert!(first.state == second.state);
    assert_eq!(first.trace, second.trace);
}
