//! Reads source code into the manifest of a build context. The CLI uses it for a local directory, and a server for a Git
//! checkout. All functions block, and none needs Docker.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod component;
mod context;
mod copied;
mod detect;
mod error;
mod ignore;
mod image_files;
pub mod modes;
mod nixpacks;
pub mod process_limits;
mod sensitive;
mod tree;

pub use self::context::{Context, Request, read};
pub use self::detect::{Detected, detect};
pub use self::error::SourceError;
