//! Tests of the importer's public interface.

mod access;
mod builds;
mod conversion;
mod documentation;
mod errors;
mod fixtures;
mod gpus;
mod inputs;
mod mounts;
mod networks;
mod overrides;
mod ports;
mod random;
mod runtime;
mod support;
mod syntax;
