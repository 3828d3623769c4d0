//! The messages that Orca processes exchange. An unknown variant causes a decoding error, and an unknown field is
//! ignored.

pub mod agent;
pub mod backup;
pub mod build;
pub mod call;
pub mod client;
pub mod copy;
pub mod disk;
pub mod downgrade;
pub mod image;
pub mod logs;
pub mod mesh;
pub mod output;
mod parameters;
pub mod peer;
pub mod permission;
pub mod push;
pub mod recovery;
mod refused;
mod requirement;
mod response;
pub mod restore;
pub mod seed;
mod transfer;
pub mod update;
pub mod volume;

use orca_model::json::{Codec, codec};

/// The messages whose encoders and decoders this crate compiles for the others; see [`orca_model::json`].
#[inline(never)]
pub fn shared_codecs() -> &'static [Codec] {
    &[
        codec::<agent::AgentRequest>,
        codec::<agent::AgentRpc>,
        codec::<agent::FromAgent>,
        codec::<agent::Images>,
        codec::<agent::ToAgent>,
        codec::<backup::BackupStep>,
        codec::<build::BuildMessage>,
        codec::<build::NodeMessage>,
        codec::<client::Progress>,
        codec::<client::Request>,
        codec::<client::Response>,
        codec::<image::ImageMessage>,
        codec::<logs::NodeLogItem>,
        codec::<peer::PeerRequest>,
        codec::<update::UpdateEvent>,
        codec::<update::UpdateResponse>,
        codec::<volume::MoveStep>,
    ]
}
