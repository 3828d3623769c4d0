//! Commands for Git webhooks and notification channels.

pub mod notifications;
pub mod webhooks;
