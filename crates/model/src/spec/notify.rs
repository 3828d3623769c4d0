//! `[[notify]]` in cluster.toml: webhook and e-mail receivers of event notifications.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::event::EventKind;
use crate::template::Template;

/// A receiver and the events of which it is notified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    pub to: Receiver,
    pub events: SortedSet<EventKind>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Receiver {
    /// A URL that accepts JSON by POST. For Slack and similar services, the URL itself is a secret.
    Webhook(Template),
    Email(Email),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Email {
    pub to: SortedSet<String>,
    pub from: String,
    /// `smtp://host:port` or `smtps://host:port`.
    pub smtp: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<Template>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Template>,
}

impl Notify {
    /// The default events: those that require action, and the one that reports the resolution.
    pub const DEFAULT_EVENTS: [EventKind; 9] = [
        EventKind::NodeDead,
        EventKind::RolloutFailed,
        EventKind::ServiceDown,
        EventKind::ServiceRecovered,
        EventKind::ScheduleFailed,
        EventKind::RunFailed,
        EventKind::CertificateFailed,
        EventKind::BackupFailed,
        EventKind::PushFailed,
    ];

    /// The secrets that it refers to.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let templates = match &self.to {
            Receiver::Webhook(address) => [Some(address), None],
            Receiver::Email(email) => [email.username.as_ref(), email.password.as_ref()],
        };
        templates.into_iter().flatten().flat_map(Template::secrets)
    }
}

impl Receiver {
    /// A unique key that does not depend on the selected events.
    pub fn key(&self) -> String {
        match self {
            Receiver::Webhook(address) => address.to_string(),
            Receiver::Email(_) => self.to_string(),
        }
    }
}

/// Shows only the server of a webhook, because the full URL grants write access.
impl fmt::Display for Receiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Receiver::Webhook(address) => {
                let address = address.to_string();
                let path_start = address.match_indices('/').nth(2).map_or(address.len(), |(index, _)| index);
                f.write_str(&address[..path_start])
            }
            Receiver::Email(email) => f.write_str(&Vec::from_iter(email.to.iter().map(String::as_str)).join(", ")),
        }
    }
}
