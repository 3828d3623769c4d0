//! Container networking on other hosts and at scale. `cargo xtask long network` runs these tests.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

#[path = "ipv6/scenario.rs"]
mod ipv6_scenario;
#[path = "tunnel/scenario.rs"]
mod scenario;

mod network {
    mod egress;
    mod hosts;
    mod ipv6;
    mod lookups;
    mod nat;
    mod projects;
    mod reachability;
}
