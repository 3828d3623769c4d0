//! Transfers a desired state that exceeds the size of a message, as one with thousands of attached domains does. It is
//! sent as raw bytes after [`ToAgent::Large`]. Only a server can send that much, and only to an agent.

use orca_model::limit::DOMAIN_TABLES_BYTES_MAX;

use super::ToAgent;
use crate::codec::{self, EncodeError, FrameError, MESSAGE_LENGTH_MAX};
use crate::stream::{Receiver, Sender, StreamError};

/// The maximum size of a desired state, as JSON.
pub const DESIRED_STATE_LENGTH_MAX: usize = MESSAGE_LENGTH_MAX + DOMAIN_TABLES_BYTES_MAX;

pub async fn send(sender: &mut Sender, message: &ToAgent) -> Result<(), StreamError> {
    match sender.send(message).await {
        Err(StreamError::Encode(EncodeError::TooLong(length))) if length <= DESIRED_STATE_LENGTH_MAX => {
            let bytes = serde_json::to_vec(message).map_err(EncodeError::Json)?;
            sender.send(&ToAgent::Large { length: bytes.len() }).await?;
            sender.send_bytes(&bytes).await
        }
        result => result,
    }
}

/// The next message; `None` when the server has finished. It is not cancel-safe.
pub async fn receive(receiver: &mut Receiver) -> Result<Option<ToAgent>, StreamError> {
    let length = match receiver.next().await? {
        Some(ToAgent::Large { length }) => length,
        other => return Ok(other),
    };
    if length > DESIRED_STATE_LENGTH_MAX {
        return Err(StreamError::Malformed(FrameError::TooLong { length, max: DESIRED_STATE_LENGTH_MAX }));
    }

    let mut bytes = Vec::new();
    while bytes.len() < length {
        bytes.extend_from_slice(&receiver.next_bytes().await?.ok_or(StreamError::Ended)?);
    }
    codec::decode(&bytes).map(Some).map_err(StreamError::Malformed)
}
