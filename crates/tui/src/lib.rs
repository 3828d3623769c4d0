//! The terminal dashboard, without I/O. A [`Model`] consumes cluster updates and key presses, and returns [`Intent`]s
//! for the event loop to execute. [`draw`] renders a model. There is no I/O and no clock here, so each view can be
//! tested as text, and the cost of a frame depends only on the visible rows.
//!
//! The caller supplies long texts (service details, `why`) as lines. They come from the CLI's renderers, so the
//! dashboard and the CLI cannot disagree.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod action;
mod backups;
mod chart;
mod form;
mod log;
mod model;
mod operation;
mod page;
pub mod paint;
mod rows;
mod view;

use orca_model::id::{OperationId, ReplicaId, ServiceName};
use orca_presentation::Change;

pub use self::action::{BackupAction, NodeChange, WebhookAction};
pub use self::backups::BackupListing;
pub use self::log::{LogRow, LogSelector, Stream};
pub use self::model::draw::draw;
pub use self::model::{CurrentUser, DisplayOptions, Load, Model, ModelUpdate};
pub use self::operation::OperationStep;
pub use self::page::{Page, Report};
pub use self::rows::{CertificateRow, ContextRow, OperationRow, SecretRow, WebhookKind, WebhookRow};

/// An action for the event loop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    Quit,
    /// Send one request. The response is a [`ModelUpdate`].
    Load(Load),
    /// Follow these logs instead of the previous ones.
    StreamLogs(LogSelector),
    /// Logs are no longer displayed.
    StopLogStream,
    Change(ServiceName, Change),
    Node(NodeChange),
    /// The responses are [`ModelUpdate::OperationStep`]s, and finally [`ModelUpdate::OperationEnded`].
    Backup(BackupAction),
    CancelOperation(OperationId),
    /// The response to an action from a form is [`ModelUpdate::FormResult`].
    Webhook(String, WebhookAction),
    /// Write the displayed TOML of this service into a directory.
    Export(ServiceName, String),
    /// Replace the model with one for this context, or respond with [`ModelUpdate::SwitchFailed`].
    SwitchContext(String),
    /// Attach the terminal to a shell in a replica.
    Shell(ServiceName, Option<ReplicaId>),
}
