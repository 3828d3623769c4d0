//! The sending side of an [image transfer](orca_wire::message::image), and the types that the receiver shares with it.

mod archive;
mod configuration;
mod error;
mod identity;
mod sender;
mod spool;
mod weak_map;

pub use self::configuration::Configuration;
pub use self::error::TransferError;
pub use self::identity::{content_id, layers, sha256};
pub use self::sender::{Export, ImageSender};
pub use self::weak_map::WeakMap;
