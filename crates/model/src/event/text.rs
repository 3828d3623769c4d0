//! The formats of the event texts that are read by a program. An event has no field for a secret, a node or a
//! notification target, and the texts of earlier releases remain in the state, so these formats cannot change.

use std::fmt;

use super::EventKind;

const NOTIFY_FAILURE_PREFIX: &str = "events cannot be sent to ";

/// The text of an event about a secret or a node: `[secret |node ]NAME CHANGE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeText<'a> {
    /// Determines the noun before the name.
    pub kind: EventKind,
    pub name: &'a str,
    /// The rest of the sentence, such as "is being drained".
    pub change: &'a str,
}

/// The text of an [`EventKind::NotifyFailed`] event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotifyFailureText<'a> {
    pub target: &'a str,
    pub reason: &'a str,
}

impl<'a> ChangeText<'a> {
    /// Returns `None` if events of this kind have another format.
    pub fn decode(kind: EventKind, text: &'a str) -> Option<ChangeText<'a>> {
        let (name, change) = text.strip_prefix(noun_prefix(kind)?)?.split_once(' ')?;
        Some(ChangeText { kind, name, change })
    }
}

impl fmt::Display for ChangeText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} {}", noun_prefix(self.kind).unwrap_or_default(), self.name, self.change)
    }
}

impl<'a> NotifyFailureText<'a> {
    /// Returns `None` if the text is about another target. The target is a parameter because it may contain a colon.
    pub fn decode(text: &'a str, target: &'a str) -> Option<NotifyFailureText<'a>> {
        let prefix = NotifyFailureText { target, reason: "" }.to_string();
        text.strip_prefix(&prefix).map(|reason| NotifyFailureText { target, reason })
    }
}

impl fmt::Display for NotifyFailureText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NOTIFY_FAILURE_PREFIX}{}: {}", self.target, self.reason)
    }
}

fn noun_prefix(kind: EventKind) -> Option<&'static str> {
    match kind {
        EventKind::SecretSet | EventKind::SecretRemoved => Some("secret "),
        EventKind::NodeAdmitted | EventKind::NodeDrained => Some("node "),
        EventKind::NodeDead | EventKind::NodeAlive => Some(""),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_round_trips() {
        for (kind, name, change, text) in [
            (EventKind::SecretSet, "shop/KEY", "set, version 2", "secret shop/KEY set, version 2"),
            (EventKind::SecretRemoved, "KEY", "removed", "secret KEY removed"),
            (EventKind::NodeDrained, "n1", "is being drained", "node n1 is being drained"),
            (EventKind::NodeAlive, "node", "is reachable again", "node is reachable again"),
        ] {
            let change = ChangeText { kind, name, change };
            assert_eq!(change.to_string(), text);
            assert_eq!(ChangeText::decode(kind, text), Some(change));
        }
        assert_eq!(ChangeText::decode(EventKind::Deployed, "secret KEY removed"), None);
    }

    #[test]
    fn a_notification_failure_round_trips_only_for_its_target() {
        let failure = NotifyFailureText { target: "a.test:8443", reason: "status: 500" };
        let text = "events cannot be sent to a.test:8443: status: 500";

        assert_eq!(failure.to_string(), text);
        assert_eq!(NotifyFailureText::decode(text, "a.test:8443"), Some(failure));
        assert_eq!(NotifyFailureText::decode(text, "a.test"), None);
    }
}
