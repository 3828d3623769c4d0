//! The types that Orca stores or transmits, and the queries on them. This crate does no I/O. Nearly every crate
//! depends on it, so validation is in `orca_rules`, and parsers and collectors are in the crates that use them.
//!
//! Field and variant names of serialized types are keys on disk and on the wire. A renamed one needs
//! `#[serde(rename)]`, and [`version`] explains how to add one.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod autoscale;
pub mod backoff;
pub mod backup;
pub mod ban;
pub mod certificate;
pub mod collections;
pub mod command;
pub mod desired;
pub mod diagnosis;
pub mod domain;
pub mod event;
pub mod expansion;
pub mod floating_address;
pub mod git;
pub mod gpu;
pub mod hiding;
pub mod human;
pub mod id;
pub mod image;
pub mod input;
pub mod json;
pub mod keys;
pub mod limit;
pub mod location;
pub mod network;
pub mod note;
pub mod operation;
pub mod paths;
pub mod postgres;
pub mod project;
pub mod release;
pub mod replication;
pub mod report;
pub mod resource;
pub mod rights;
pub mod route;
#[cfg(feature = "openapi")]
pub mod schema;
pub mod secret;
pub mod shared;
pub mod spec;
pub mod state;
pub mod status;
pub mod template;
pub mod terminal;
pub mod time;
pub mod version;
pub mod volume;
