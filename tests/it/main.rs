//! Every test of the whole system, in one binary.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod acceptance;
mod announced_restart;
mod attach;
mod backup;
mod churn;
mod cli;
mod cluster;
mod compat;
mod compose;
mod crash;
mod data;
mod deploy;
mod docs;
mod engine;
mod env;
mod expose;
mod faults;
mod files;
mod gpus;
mod grpc;
mod https;
mod init;
mod install;
mod job;
mod module;
mod names;
mod observability;
mod pull;
mod release;
mod restart;
mod scenarios;
mod secrets;
mod servers;
mod simulation;
mod source;
mod spread;
mod support;
mod tui;
mod tunnel;
mod volume_move;
mod volumes;
mod waiting;
mod webhooks;
mod why;
