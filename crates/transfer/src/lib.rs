//! Transfers of images, directories and releases. Both the CLI and the agent take part in them, so this crate depends
//! on neither.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod directory;
pub mod docker;
pub mod image;
pub mod release;
