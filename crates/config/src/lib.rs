//! Reads the configuration that users write: TOML, dotenv files and project directories. Also generates it from templates.

pub mod compose_keys;
pub mod env_file;
pub mod export;
pub mod files;
pub mod generate;
pub mod toml;
