//! The failure of an image transfer.

use orca_model::report::replica::Cause;
use orca_wire::message::client::Refused;
use orca_wire::message::image::ImageMessage;
use orca_wire::stream::StreamError;

use crate::docker::error::cause_message;

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("the image does not exist")]
    Missing,
    #[error("{}", cause_message(.0))]
    Engine(Cause),
    #[error("{0}")]
    Failed(String),
    #[error("{}", .0.message)]
    Refused(Box<Refused>),
    #[error("the transfer was interrupted")]
    Stream(#[from] StreamError),
}

impl From<Cause> for TransferError {
    fn from(cause: Cause) -> TransferError {
        TransferError::Engine(cause)
    }
}

impl From<ImageMessage> for TransferError {
    /// The error for a message that is not the expected one.
    fn from(message: ImageMessage) -> TransferError {
        match message {
            ImageMessage::Missing => TransferError::Missing,
            ImageMessage::Failed { reason } => TransferError::Failed(reason),
            ImageMessage::Refused(refused) => TransferError::Refused(refused),
            _ => TransferError::Failed("unexpected message in an image transfer".to_owned()),
        }
    }
}
