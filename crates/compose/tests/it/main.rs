//! Tests of the importer's public interface.

mod access;
mod conversion;
mod documentation;
mod fixtures;
mod gpus;
mod mistakes;
mod networks;
mod random;
mod support;
mod syntax;
