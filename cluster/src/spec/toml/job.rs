//! `[[job]]`, `[service.release]`, and what a service waits for. A job is read as a service, so it knows all keys of a
//! container; here is what it has besides, and what it does not have.

use std::collections::{BTreeMap, BTreeSet};

use ::toml::de::DeValue;

use super::service::{self, Draft, arguments};
use super::table::{Item, Table};
use super::timezone;
use crate::id::Label;
use crate::spec::{Condition, Job, Release, Schedule, check};

/// Keys of a service that mean nothing for a container which is meant to end.
const NOT_OF_JOBS: [&str; 17] = [
    "basic_auth",
    "deploy",
    "domain",
    "domains",
    "expose",
    "health",
    "internal",
    "liveness",
    "module",
    "port",
    "protocol",
    "readiness",
    "redirects",
    "release",
    "replicas",
    "routes",
    "triggers",
];

pub(super) fn read(table: &mut Table<'_>) -> Draft {
    let mut draft = service::read(table);
    for key in NOT_OF_JOBS {
        if let Some(item) = table.get(key) {
            item.conflict(format!("a job has no `{key}`"), "remove it, or begin this with `[[service]]`");
        }
    }
    let mut schedule = table.get("schedule").and_then(|item| {
        let read = |text: &str| check::cron(text.trim()).map(|()| text.trim().to_owned());
        item.parse(read, Some("for example \"0 3 * * *\": every day at 3:00 UTC"))
    });
    let is_scheduled = table.get("schedule").is_some();
    timezone::apply(table, is_scheduled, schedule.iter_mut());
    let retries = table.get("retries").and_then(|item| {
        let retries = item.count()?;
        if retries > Job::RETRIES_MAX {
            item.wrong(format!("a job can be tried again at most {} times", Job::RETRIES_MAX), None);
        }
        Some(retries)
    });
    let service = &mut draft.service;
    service.schedules = schedule.into_iter().map(|cron| Schedule { cron }).collect();
    service.routes = BTreeSet::new();
    service.replicas = 0;
    service.job = Some(Job { retries: retries.unwrap_or_default(), timeout: timeout(table, Job::TIMEOUT) });
    draft
}

/// `[service.release]`.
pub(super) fn release(table: &mut Table<'_>) -> Option<Release> {
    table.table("release", |release| {
        if !release.is_present() {
            return None;
        }
        if release.get("command").is_none() {
            let hint = "add `command = [\"./migrate\"]`";
            release.missing("command", "this release has no `command`", hint);
        }
        let command = arguments(release, "command");
        let timeout = timeout(release, Release::TIMEOUT);
        (!command.is_empty()).then_some(Release { command, timeout })
    })
}

fn timeout(table: &mut Table<'_>, default: std::time::Duration) -> std::time::Duration {
    let Some(item) = table.get("timeout_secs") else { return default };
    let Some(timeout) = item.seconds() else { return default };
    if timeout < check::TIMEOUT_MIN || timeout > Job::TIMEOUT_MAX {
        item.wrong(format!("it must be from 0.01 to {} seconds", Job::TIMEOUT_MAX.as_secs()), None);
    }
    timeout
}

/// `["db"]`, or `{ db = "started" }`.
pub(super) fn depends_on(table: &mut Table<'_>) -> (BTreeSet<Label>, BTreeMap<Label, Condition>) {
    let (mut names, mut conditions) = (BTreeSet::new(), BTreeMap::new());
    let Some(item) = table.get("depends_on") else { return (names, conditions) };
    let name = |item: &Item<'_>, text: &str| match Label::new(text) {
        Ok(name) => Some(name),
        Err(_) => {
            item.wrong(format!("`{text}` is not a valid service name"), None);
            None
        }
    };
    if let DeValue::Table(_) = item.value {
        let written = table.table("depends_on", |others| others.entries());
        for (text, item) in written {
            let Some(name) = name(&item, text) else { continue };
            if item.value.is_table() {
                // As Compose has it.
                let hint = format!("write only the condition: {text} = \"healthy\"");
                item.mistyped(&check::one_of(&Condition::WORDS), Some(hint));
                continue;
            }
            let condition = match item.word(&Condition::WORDS) {
                Some("started") => Condition::Started,
                Some("completed") => Condition::Completed,
                Some(_) => Condition::Healthy,
                None => continue,
            };
            if condition != Condition::Healthy {
                conditions.insert(name.clone(), condition);
            }
            names.insert(name);
        }
        return (names, conditions);
    }
    for (item, text) in item.strings() {
        let Some(name) = name(&item, text) else { continue };
        if !names.insert(name) {
            item.wrong(format!("`{text}` is given twice"), Some("remove it here"));
        }
    }
    (names, conditions)
}
