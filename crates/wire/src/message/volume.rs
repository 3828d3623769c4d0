//! Messages about volumes: the requests of clients, and the transfer between two nodes that the leader relays.

pub use super::call::VolumeRequest;
pub use super::restore::RestoreTarget;
pub use super::seed::{FoundVolumes, NodeVolume, Seed};
pub use super::transfer::{
    ConversionReport, DatabaseConversion, MoveStep, Moved, SendPass, TransferReply, TransferRpc,
};
