//! Tests of the importer's public interface.

mod documentation;
mod fixtures;
mod mistakes;
mod random;
mod support;
