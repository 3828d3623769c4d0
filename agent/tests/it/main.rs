//! The agent's integration tests, in one binary.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod docker;
mod mesh;
