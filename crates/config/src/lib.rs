//! Reads the configuration that users write: TOML, dotenv files and project directories. Also generates it from templates.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod compose_keys;
pub mod duration;
pub mod env_file;
pub mod export;
pub mod files;
pub mod generate;
pub mod text;
pub mod toml;
