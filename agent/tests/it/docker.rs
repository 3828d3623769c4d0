//! Tests the agent's Docker client against a real engine. `cargo xtask test` starts one and builds the images.

/// Prints the reason and returns from the calling test if `cargo xtask test` found that no Docker engine can run.
macro_rules! requires_docker {
    () => {
        if orca_tests::docker::is_skipped() {
            return;
        }
    };
}

mod attach;
mod bed;
mod engine;
mod exec;
mod image;
mod init_and_healthcheck;
mod lifecycle;
mod logs;
mod network;
mod probe;
