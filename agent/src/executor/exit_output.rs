//! Redacts a replica's secrets from the last lines of an exit. The leader quotes them in diagnoses, stored events and
//! notifications, and only the node has the values with which the replica was created.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use orca_cluster::reconciler::{Condition, DiscoveredReplica, Exited, RuntimeEvent, Secrets};
use orca_model::desired::{DesiredReplica, DesiredState};
use orca_model::id::ReplicaId;
use zeroize::Zeroizing;

use super::Executor;
use crate::docker::redact_secrets;

/// A shorter line of a secret, such as a bracket of a JSON key file, also occurs in other text.
const LINE_LENGTH_MIN: usize = 8;

impl Executor {
    pub fn redact_event(&self, event: &mut RuntimeEvent, desired: &DesiredState) {
        let discovered = match event {
            RuntimeEvent::Exited { replica, exited } => return self.redact_desired(*replica, exited, desired),
            RuntimeEvent::ReplicaList(list) => list.as_mut_slice(),
            RuntimeEvent::Found(found) => std::slice::from_mut(found),
            RuntimeEvent::Exiting { .. }
            | RuntimeEvent::Running { .. }
            | RuntimeEvent::HealthcheckChanged { .. }
            | RuntimeEvent::Vanished { .. } => return,
        };

        for DiscoveredReplica { replica, condition, .. } in discovered {
            if let Condition::Exited(exited) = condition {
                self.redact_desired(*replica, exited, desired);
            }
        }
    }

    fn redact_desired(&self, replica: ReplicaId, exited: &mut Exited, state: &DesiredState) {
        if let Some(desired) = state.replicas.get(&replica) {
            self.redact_exit(replica, exited, desired, &state.secrets);
        }
    }

    pub(super) fn redact_exit(
        &self,
        replica: ReplicaId,
        exited: &mut Exited,
        desired: &DesiredReplica,
        current: &Secrets,
    ) {
        if exited.last_lines.is_empty() {
            return;
        }

        let stored = self.config.secret_sets.read(replica, desired);
        let mut values = Vec::new();
        for (name, secret) in &desired.secrets {
            if let Ok(value) = self.unseal_stored_or_current(&stored, current, secret) {
                values.extend(printed_forms(&value).into_iter().map(|form| (name.clone(), form)));
            }
        }

        for line in &mut exited.last_lines {
            *line = redact_line(std::mem::take(line), &values);
        }
    }
}

/// A long line has been truncated, possibly within a value, so the start of a value is removed from its end.
fn redact_line(line: String, values: &[(String, Zeroizing<Vec<u8>>)]) -> String {
    let line = redact_secrets(line, values);
    let Some(kept) = line.strip_suffix('…') else { return line };

    let value_start = kept.char_indices().map(|(index, _)| index).find(|index| {
        let end = &kept.as_bytes()[*index..];
        values.iter().any(|(_, value)| value.starts_with(end))
    });
    format!("{}…", &kept[..value_start.unwrap_or(kept.len())])
}

/// The forms of a value that can occur in one line of output: the whole value, also in JSON or base64, each of its lines,
/// and the password of a URL, which database drivers print without the rest.
fn printed_forms(value: &[u8]) -> Vec<Zeroizing<Vec<u8>>> {
    let text = Zeroizing::new(String::from_utf8_lossy(value).into_owned());
    let whole = text.trim();

    let lines = whole.lines().map(str::trim).filter(|line| *line != whole && line.len() >= LINE_LENGTH_MIN);
    let login = whole.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
    let password = login.and_then(|(login, _)| login.split_once(':')).map(|(_, password)| password);

    let json = Zeroizing::new(serde_json::to_string(whole).expect("strings can be encoded as JSON"));
    let escaped = Some(&json[1..json.len() - 1]).filter(|escaped| *escaped != whole);
    let base64 = Zeroizing::new(STANDARD.encode(whole));

    let forms = [whole, base64.as_str()].into_iter().chain(escaped).chain(lines).chain(password);
    forms.map(|form| Zeroizing::new(form.as_bytes().to_vec())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redact(line: &str, value: &str) -> String {
        let values: Vec<_> = printed_forms(value.as_bytes()).into_iter().map(|form| ("KEY".to_owned(), form)).collect();
        redact_line(line.to_owned(), &values)
    }

    #[test]
    fn a_value_its_lines_and_its_password_are_redacted() {
        assert_eq!(redact("rejected: sk-4711", "sk-4711\n"), "rejected: ${secrets.KEY}");
        assert_eq!(redact("bad key {c2Vjb25k", "{\nZmlyc3Qx\nc2Vjb25k\n}"), "bad key {${secrets.KEY}");
        assert_eq!(redact("login hunter22 failed", "redis://app:hunter22@cache"), "login ${secrets.KEY} failed");
    }

    #[test]
    fn an_encoded_or_truncated_value_is_redacted() {
        assert_eq!(redact(r#"{"key":"a\"bcd"}"#, "a\"bcd"), r#"{"key":"${secrets.KEY}"}"#);
        assert_eq!(redact("sent c2stNDcxMQ==", "sk-4711"), "sent ${secrets.KEY}");
        assert_eq!(redact("rejected: sk-47…", "sk-4711"), "rejected: …");
        assert_eq!(redact("rejected…", "sk-4711"), "rejected…");
    }
}
