//! `[observability]` and `[[notify]]` of `cluster.toml`.

use orca_model::collections::SortedSet;
use orca_model::event::EventKind;
use orca_model::spec::notify::Email;
use orca_model::spec::{Notify, Observability, Receiver};
use orca_model::template::Template;
use serde::de::value::Error as ValueError;
use serde::de::{Deserializer, Error as _, IntoDeserializer as _, Visitor};
use serde::{Deserialize as _, forward_to_deserialize_any};

use super::suggestion;
use super::table::{Item, Table};

pub(super) fn observability(root: &mut Table<'_>) -> Option<Observability> {
    root.table("observability", |table| {
        let has_endpoint = table.get("otlp_endpoint").is_some() || table.get("loki_endpoint").is_some();
        let observability = Observability {
            otlp_endpoint: table.string("otlp_endpoint").map(str::to_owned),
            loki_endpoint: table.string("loki_endpoint").map(str::to_owned),
            headers: table.table("headers", |headers| {
                let entries = headers.entries().into_iter();
                entries.filter_map(|(name, item)| Some((name.to_owned(), template(&item)?))).collect()
            }),
        };

        if table.is_present() && !has_endpoint {
            let hint = "set `otlp_endpoint` or `loki_endpoint`; metrics need neither and are served at \
                 `/metrics` on the API";
            table.report_missing("otlp_endpoint", "no log destination is configured", hint);
        }

        has_endpoint.then_some(observability)
    })
}

pub(super) fn notify(root: &mut Table<'_>) -> Vec<Notify> {
    root.tables("notify", |table| {
        let events = table.get("events").map(|item| events(&item));
        let webhook = table.get("webhook");
        let email = table.get("email");
        let smtp = table.get("smtp");
        let from = table.get("from");
        let username = table.get("username").and_then(|item| template(&item));
        let password = table.get("password").and_then(|item| template(&item));

        let to = match (webhook, email) {
            (Some(_), Some(email)) => {
                email.report_conflict(
                    "`webhook` and `email` cannot be in the same receiver",
                    "add another `[[notify]]` table for one of them",
                );
                return None;
            }
            (Some(webhook), None) => Receiver::Webhook(template(&webhook)?),
            (None, Some(email)) => {
                if smtp.is_none() {
                    let hint = "for example `smtp = \"smtp://mail.example.com:587\"`";
                    table.report_missing("smtp", "an e-mail receiver needs a mail server", hint);
                }

                if from.is_none() {
                    let hint = "for example `from = \"orca@example.com\"`";
                    table.report_missing("from", "an e-mail receiver needs a sender address", hint);
                }

                let to: SortedSet<String> = match email.value.as_str() {
                    Some(address) => [address.to_owned()].into(),
                    None => email.strings().into_iter().map(|(_, address)| address.to_owned()).collect(),
                };

                let smtp = smtp?.string()?.to_owned();
                let from = from?.string()?.to_owned();
                Receiver::Email(Email { to, from, smtp, username, password })
            }
            (None, None) => {
                let hint = "set `webhook = \"https://…\"` (also for Slack), or `email`, `smtp` and `from`";
                table.report_missing("webhook", "no receiver is specified", hint);
                return None;
            }
        };

        Some(Notify { to, events: events.unwrap_or_else(|| Notify::DEFAULT_EVENTS.into()) })
    })
    .into_iter()
    .flatten()
    .collect()
}

fn template(item: &Item<'_>) -> Option<Template> {
    item.parse(str::parse::<Template>, None)
}

fn events(item: &Item<'_>) -> SortedSet<EventKind> {
    item.strings().into_iter().filter_map(|(item, word)| parse_event_kind(&item, word)).collect()
}

fn parse_event_kind(item: &Item<'_>, word: &str) -> Option<EventKind> {
    // Also accept the spelling that `orca events` shows.
    let word = word.replace('-', "_");
    let kind = EventKind::deserialize(word.as_str().into_deserializer()).map_err(|_: ValueError| ());
    if kind.is_err() {
        let kinds = event_kind_names();
        let hint = suggestion(&word, kinds.iter().copied()).unwrap_or_else(|| format!("one of: {}", kinds.join(", ")));
        item.report_invalid(format!("unknown event type `{word}`"), Some(&hint));
    }
    kind.ok()
}

/// The names of all event kinds, as serde spells them.
fn event_kind_names() -> &'static [&'static str] {
    /// A deserializer that captures an enum's variant names and produces no value.
    struct Variants<'a>(&'a mut &'static [&'static str]);

    impl<'de> Deserializer<'de> for Variants<'_> {
        type Error = ValueError;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ValueError> {
            Err(ValueError::custom("the value is empty"))
        }

        fn deserialize_enum<V: Visitor<'de>>(
            self,
            _: &'static str,
            variants: &'static [&'static str],
            _: V,
        ) -> Result<V::Value, ValueError> {
            *self.0 = variants;
            Err(ValueError::custom("the value is empty"))
        }

        forward_to_deserialize_any! {
            bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map struct identifier ignored_any
        }
    }

    let mut names: &'static [&'static str] = &[];
    // This always returns an error.
    let _ = EventKind::deserialize(Variants(&mut names));
    names
}
