//! The control plane's integration tests, in one binary.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod node;
mod raft;
