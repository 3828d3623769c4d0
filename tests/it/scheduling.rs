//! GPUs on Docker 28, and bin-packing and autoscaling on three machines. `cargo xtask long scheduling` runs these tests.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

mod scheduling {
    mod autoscale;
    mod cdi;
}
