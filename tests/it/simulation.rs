//! The seeded simulator in the ordinary test run. The default tier runs a few seeds of each workload, and the
//! full tier adds the others. `cargo xtask test --seeds N` runs more.
//!
//! Each `run_seed` simulates one cluster, and panics if an invariant is violated. Only that of `failover` returns the
//! violation instead.

use std::ops::Range;

use orca_tests::sim::counts::Counts;
use orca_tests::sim::invariant::acknowledged_commits::Violation;
use orca_tests::sim::postgres::rule::Rule;
use orca_tests::sim::{
    autoscale, exclusive, failover, floating, gpus, hang, links, operations, rollouts, run_seed, sleep, standby,
};

#[test]
fn every_invariant_holds_in_seeds_0_and_1() {
    for seed in 0..2 {
        run_seed(seed);
    }
}

/// The nightly workflow runs 1,000 new seeds in an optimized build.
#[test]
#[ignore = "full tier"]
fn every_invariant_holds_in_seeds_2_to_19() {
    for seed in 2..20 {
        run_seed(seed);
    }
}

/// Each seed selects a combination of rollout strategy, phase and disturbance. Every third one is enough to include
/// each of them. `cargo xtask sim --workload rollouts` runs all combinations.
fn rollout_seeds() -> impl Iterator<Item = u64> {
    (0..rollouts::COMBINATIONS).step_by(3)
}

#[test]
fn disturbed_rollouts_converge_on_the_requested_configuration() {
    // The default tier runs an eighth of the seeds, and two that reach rare cases: two rollbacks of a stopped canary,
    // and a node that is lost before it reports its volumes.
    for seed in rollout_seeds().filter(|seed| seed % 8 == 0).chain([0x67fb, 0xd0b5]) {
        rollouts::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn disturbed_rollouts_converge_on_the_requested_configuration_with_more_seeds() {
    for seed in rollout_seeds().filter(|seed| seed % 8 != 0) {
        rollouts::run_seed(seed);
    }
}

#[test]
fn a_cut_link_to_the_leader_takes_no_service_away_from_other_nodes() {
    for seed in 0..3 {
        links::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn a_cut_link_to_the_leader_takes_no_service_away_from_other_nodes_with_more_seeds() {
    for seed in 3..24 {
        links::run_seed(seed);
    }
}

#[test]
fn a_pinned_service_stays_routed_while_orca_hangs_on_its_node() {
    for seed in 0..3 {
        hang::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn a_pinned_service_stays_routed_while_orca_hangs_on_its_node_with_more_seeds() {
    for seed in 3..12 {
        hang::run_seed(seed);
    }
}

#[test]
fn the_floating_address_has_one_holder_after_faults_and_leaves_a_lost_node() {
    floating::run_seed(0);
}

#[test]
fn a_rollout_without_a_spare_gpu_finishes_and_never_shares_a_device() {
    for seed in 0..2 {
        gpus::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn a_rollout_without_a_spare_gpu_finishes_and_never_shares_a_device_with_more_seeds() {
    for seed in 2..18 {
        gpus::run_seed(seed);
    }
}

#[test]
fn an_exclusive_service_never_runs_twice() {
    for seed in 0..2 {
        exclusive::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn an_exclusive_service_never_runs_twice_with_more_seeds() {
    for seed in 2..18 {
        exclusive::run_seed(seed);
    }
}

#[test]
fn no_client_is_lost_while_services_fall_asleep_and_wake() {
    for seed in 0..3 {
        sleep::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn no_client_is_lost_while_services_fall_asleep_and_wake_with_more_seeds() {
    for seed in 3..12 {
        sleep::run_seed(seed);
    }
}

#[test]
fn a_tenfold_load_is_served_within_30_seconds_and_the_count_does_not_flap() {
    for seed in 0..2 {
        autoscale::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn a_tenfold_load_is_served_within_30_seconds_and_the_count_does_not_flap_with_more_seeds() {
    for seed in 2..6 {
        autoscale::run_seed(seed);
    }
}

#[test]
fn concurrent_operations_end_and_undo_their_changes() {
    for seed in 0..2 {
        operations::run_seed(seed);
    }
}

#[test]
#[ignore = "full tier"]
fn concurrent_operations_end_and_undo_their_changes_with_more_seeds() {
    for seed in 2..16 {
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
    let counts = run_failover_seeds(0..50);
    assert!(counts.failovers > 0, "{counts}");
}

#[test]
#[ignore = "full tier"]
fn combined_faults_lose_no_acknowledged_commit_with_more_seeds() {
    let counts = run_failover_seeds(50..200);
    assert!(counts.failovers > 0 && counts.switchovers > 0 && counts.state_restores > 0, "{counts}");
}

/// Runs the failover workload with no safety rule disabled, and returns the sum of its counts.
#[track_caller]
fn run_failover_seeds(seeds: Range<u64>) -> Counts {
    let mut counts = Counts::default();
    for seed in seeds {
        let outcome = failover::run_seed(seed, None);
        assert!(outcome.violation.is_none(), "{outcome}");
        counts += outcome.counts;
    }

    counts
}

/// Asserts that the failover protocol of PostgreSQL needs this safety rule: some seed loses a commit or has two
/// primaries when the rule is disabled, and passes when it is enabled.
///
/// The search starts at a seed that is known to fail, and continues in case a change has made that seed pass.
fn assert_rule_is_needed(disabled_rule: Rule, known_seed: u64) {
    let seed = (known_seed..known_seed + 10_000).find(|seed| {
        let violation = failover::run_seed(*seed, Some(disabled_rule)).violation;
        matches!(violation, Some(Violation::LostCommit | Violation::TwoPrimaries))
    });
    let seed = seed.expect("the simulator detects the removal of the rule");

    let with_rule = failover::run_seed(seed, None);
    assert!(with_rule.violation.is_none(), "{with_rule}");
}

#[test]
#[ignore = "full tier"]
fn promoting_an_unprotected_standby_is_unsafe() {
    assert_rule_is_needed(Rule::ProtectedOnly, 0);
}

#[test]
#[ignore = "full tier"]
fn releasing_commits_after_a_local_timeout_is_unsafe() {
    assert_rule_is_needed(Rule::NoLocalTimeout, 0x4);
}

#[test]
#[ignore = "full tier"]
fn a_barrier_without_a_checkpoint_is_unsafe() {
    assert_rule_is_needed(Rule::Barrier, 0xb);
}

#[test]
#[ignore = "full tier"]
fn using_reports_from_other_epochs_is_unsafe() {
    assert_rule_is_needed(Rule::Epochs, 0x7);
}

#[test]
#[ignore = "full tier"]
fn acting_on_a_role_before_storing_it_is_unsafe() {
    assert_rule_is_needed(Rule::StoreFirst, 0x1dd);
}

#[test]
#[ignore = "full tier"]
fn starting_a_restored_primary_before_both_copies_report_is_unsafe() {
    assert_rule_is_needed(Rule::AwaitCopies, 0x14);
}

#[test]
#[ignore = "full tier"]
fn reusing_the_name_of_a_standby_is_unsafe() {
    assert_rule_is_needed(Rule::UniqueNames, 0x6f);
}

#[test]
#[ignore = "full tier"]
fn the_same_seed_gives_the_same_run() {
    let first = run_seed(42);
    let second = run_seed(42);
    assert!(first.state == second.state);
    assert_eq!(first.trace, second.trace);
}
