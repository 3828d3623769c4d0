//! Seeded sequences of ordinary changes to a real application under traffic, on three systemd machines with default
//! settings. The application, in `tests/long/lifecycle`, is nginx in front of php-fpm and gunicorn, a Socket.IO server,
//! a queue worker, Redis and PostgreSQL.
//!
//! The exit code of each command determines the expected state, as `docs/reference/exit-codes.md` describes it. Clients then check
//! that state and all acknowledged rows. No check relies on Orca's own status.
//!
//! The suite runs [`SHORT_SEQUENCE`], and `cargo xtask long lifecycle` runs 60 steps. To add a step, see [`steps`].
//! `cargo xtask long recovery` ends with the loss of all machines; see [`recovery`].

mod application_update;
mod auto_update;
mod files;
mod git;
mod maintenance;
mod node_loss;
mod project;
mod recovery;
mod sequence;
mod shop;
mod steps;
mod traffic;
mod versions;
mod violation;

use std::env;
use std::time::Instant;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::shop::Shop;
use crate::support::requires_machines;

const SHORT_SEQUENCE: &str = "code:php,broken:api,rename-store:db";

#[test]
#[ignore = "full tier"]
fn ordinary_changes_leave_the_application_working() {
    requires_machines!();
    let seed = env::var("ORCA_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let count = env::var("ORCA_TEST_OPERATIONS").ok().map(|count| count.parse().unwrap());
    let selection = env::var("ORCA_TEST_STEPS").ok();

    let mut rng = StdRng::seed_from_u64(seed);
    let sequence = match (selection.as_deref(), count) {
        (None, Some(count)) => sequence::random(count, &mut rng),
        (selection, count) => sequence::from_selection(selection.unwrap_or(SHORT_SEQUENCE), count, &mut rng),
    };

    let started = Instant::now();
    let mut shop = Shop::install(StdRng::seed_from_u64(seed));
    for (number, (step, role)) in (1..).zip(&sequence) {
        eprintln!("{:>7.1?} seed {seed}, step {number} of {}: {}:{role}", started.elapsed(), sequence.len(), step.name);
        (step.run)(&mut shop, *role);
    }

    eprintln!("{:>7.1?} seed {seed}: all {} steps passed", started.elapsed(), sequence.len());

    if let Some(rclone) = env::var_os("ORCA_TEST_RCLONE") {
        recovery::run(shop, rclone.as_ref());
        eprintln!("{:>7.1?} the recovery passed", started.elapsed());
    }
}
