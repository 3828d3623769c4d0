//! The rules for specifications, builds and backups that several crates apply. This crate does no I/O.
//!
//! They are separate from [`orca_model`], on which nearly every crate depends, so that changing a rule rebuilds only
//! the crates that apply rules.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod backup_set;
pub mod build_policy;
pub mod check;
pub mod database;
pub mod settings_change;
pub mod size;
pub mod suggest;
