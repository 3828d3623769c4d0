//! Everything two Orca processes say to each other. Messages are enums in one place; a variant or field that the
//! other side does not know is a clean error or is passed over, never a guess.

pub mod agent;
pub mod backup;
pub mod client;
pub mod downgrade;
pub mod mesh;
pub mod peer;
mod requirement;
pub mod volume;
