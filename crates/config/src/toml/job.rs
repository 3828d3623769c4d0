//! Reads `[[job]]`. A job is first read as a service, so it accepts all container keys. This module adds the keys
//! specific to jobs and rejects those that do not apply.

use orca_model::collections::SortedSet;
use orca_model::spec::cron;
use orca_model::spec::{Job, Schedule};

use super::release::timeout;
use super::service::ServiceDraft;
use super::table::Table;
use super::{service, timezone};

/// Service keys that do not apply to a container that runs to completion.
const SERVICE_ONLY_KEYS: [&str; 22] = [
    "aliases",
    "auto_update",
    "autoscale",
    "basic_auth",
    "deploy",
    "domain",
    "domains",
    "exclusive",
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
    "standby",
    "triggers",
];

pub(super) fn read(table: &mut Table<'_>) -> ServiceDraft {
    let mut draft = service::read(table);
    for key in SERVICE_ONLY_KEYS {
        if let Some(item) = table.get(key) {
            item.report_conflict(format!("a job cannot have `{key}`"), "remove it, or define this as a `[[service]]`");
        }
    }

    let mut schedule = table.get("schedule").and_then(|item| {
        item.parse(
            |text| cron::check(text.trim()).map(|()| text.trim().to_owned()),
            Some("for example \"0 3 * * *\": every day at 3:00 UTC"),
        )
    });

    // An invalid schedule counts too, so that `timezone` is not also reported as having no schedule.
    let is_scheduled = table.get("schedule").is_some();
    timezone::apply(table, is_scheduled, schedule.iter_mut());

    let retries = table.get("retries").and_then(|item| {
        let retries = item.count()?;
        if retries > Job::RETRIES_MAX {
            item.report_invalid(format!("a job can be retried at most {} times", Job::RETRIES_MAX), None);
        }
        Some(retries)
    });

    // A job is stored as a service that has no routes and no permanent replicas.
    let service = &mut draft.service;
    service.schedules = schedule.into_iter().map(|cron| Schedule { cron }).collect();
    service.routes = SortedSet::new();
    service.replicas = 0;

    service.job = Some(Job {
        retries: retries.unwrap_or_default(),
        timeout: timeout(table, Job::TIMEOUT),
        run_on_deploy: table.flag("run_on_deploy").unwrap_or_default(),
    });

    draft
}
