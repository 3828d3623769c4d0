//! Transfers of images, directories and releases. Both the CLI and the agent take part in them, so this crate depends
//! on neither.

pub mod directory;
pub mod docker;
pub mod image;
pub mod release;
