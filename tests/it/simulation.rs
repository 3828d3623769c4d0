//! The seeded simulator in the ordinary test run; `cargo xtask test --seeds N` runs more.

use orca_tests::sim::{autoscale, floating, gpus, hang, links, operations, rollouts, run_seed};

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
fn the_same_seed_gives_the_same_run() {
    let first = run_seed(42);
    let second = run_seed(42);
    assert!(first.state == second.state);
    assert_eq!(first.trace, second.trace);
}
