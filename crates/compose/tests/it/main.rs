//! Tests of the importer's public interface.

mod access;
mod conversion;
mod documentation;
mod errors;
mod fixtures;
mod gpus;
mod networks;
mod random;
mod support;
mod syntax;
