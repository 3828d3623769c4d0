//! Table rows that the caller prepares for display.

use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::id::ServiceName;
use orca_model::status::operation::OperationSummary;
use orca_model::time::Timestamp;
use ratatui::text::Line;

#[derive(Debug, Clone)]
pub struct SecretRow {
    pub name: String,
    pub version: u32,
    /// When the secret was last set.
    pub set_at: Timestamp,
    /// The user who last set the secret.
    pub set_by: String,
    pub used_by: Vec<ServiceName>,
    /// Settings that refer to it, such as `[ai]`.
    pub settings: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct CertificateRow {
    pub host: String,
    pub services: Vec<ServiceName>,
    pub not_after: Option<Timestamp>,
    pub issuer: Line<'static>,
    /// The certificate's error, or its next renewal or other action.
    pub next_step: Line<'static>,
}

#[derive(Debug, Clone)]
pub struct OperationRow {
    pub summary: OperationSummary,
    pub title: String,
    pub status: Line<'static>,
    /// The current step with its progress, or the result.
    pub detail: Line<'static>,
}

#[derive(Debug, Clone)]
pub struct WebhookRow {
    pub name: String,
    /// The delivery URL; absent for the repository that is polled.
    pub url: Option<String>,
    pub settings: WebhookSettings,
    pub kind: WebhookKind,
    /// A description of what a push deploys.
    pub target: String,
    /// The time of the last delivery.
    pub last_delivery_at: Option<Timestamp>,
    /// The result of the last delivery.
    pub outcome: String,
    pub failed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebhookKind {
    /// A push redeploys one service.
    Service,
    /// A push deploys the projects that the repository defines.
    Infra,
    /// Each pull request gets a temporary copy of a project.
    Previews,
}

#[derive(Debug, Clone)]
pub struct ContextRow {
    pub name: String,
    pub addresses: Vec<String>,
    /// Whether the dashboard is connected through it.
    pub is_active: bool,
}
