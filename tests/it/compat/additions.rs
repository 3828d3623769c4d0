//! What this build adds to the commands and requests of the previous release, whose servers drop an unknown field without
//! an error. Each addition must be classified here, so that none is forgotten.

use orca_model::collections::SortedSet;
use orca_model::command::{Entry, requirement};
use orca_model::version::{ClusterVersion, Requirement};
use orca_wire::message::client::Request;
use serde_json::Value;

use super::compare::walk;
use super::formats::{SAMPLES, current_samples};
use super::release::PREVIOUS_RELEASE;

/// These are refused until every node supports them.
const REFUSED: &[&str] = &[
    ".disk_usage",
    ".find_secrets",
    ".plan_settings_removal",
    ".push_output",
    ".remove_settings",
    ".add_domains",
    ".list_domains",
    ".remove_domains",
    "command.domain",
    "command.wake",
    "role=domains",
    "steps.set_sleep",
    "web.sleep_after",
    ".restart_for_secret",
    ".restore_secret",
    "=record_recovery_file",
    "backup.allow_inconsistent",
    "backup.is_unscheduled",
    "backup.key_exported",
    "command.restart_for_secret",
    "command.restore_secret",
    "container.selinux_labels",
    "filter.projects",
    "finish.end",
    "finish.projects",
    "image.update",
    "kind.image_update",
    "made.has_failed",
    "origin=auto_update",
    "project.inherited_secrets",
    "project[]=blog",
    "project[]=shop",
    "promote.revision",
    "put.host_nodes",
    "put.may_move_data",
    "put_services.host_nodes",
    "put_services.may_move_data",
    "secrets.restorable",
    "snapshots.has_failed",
    "some secrets.earlier",
    "steps.forget_previous_secret",
    "steps.revert_secret_user",
    "update=keep",
    "web.exclusive",
    "webhook.start_push",
];

/// These need no condition of their own.
const IGNORED: &[&str] = &[
    // The previous release behaves as it always did without these checks.
    "deploy.planned_removals",
    "deploy.remove_settings",
    "plan.planned_removals",
    "plan.remove_settings",
    "promote.confirmed",
    "rollback.confirmed",
    "set_secrets.only_new",
    // The previous release sends encoded data, which the CLI also accepts.
    "connect.accepts_raw",
    // The CLI redeploys the services that the response does not name.
    "redeploy.also",
    // A new webhook has no progress.
    "progress.projects",
    // The services of a seed only select its node, and are not stored.
    "services.exclusive",
    "services.sleep_after",
    // The issuer sets these only at the newest version.
    "issued.intermediates",
    "issued.proxy_key",
    // Only a listing has this.
    "made.is_misdated",
    "snapshots.is_misdated",
    // The conversion of a Compose file sets these only at the newest version.
    "runtime.has_guessed_port",
    "runtime.is_converted_as_new",
    "some targets.is_filled_by_container",
    // Only an operation of the kind `image_update` has these steps.
    "next_steps[]=back_up_old_data",
    "next_steps[]=pull_image",
    "next_steps[]=start_rollouts",
    "step=back_up_old_data",
    "step=pull_image",
    "step=start_rollouts",
];

/// Each field and variant of a sample, with the name that precedes it, as in `backup.is_unscheduled`. The parts of one
/// that `is_known` rejects are left out.
fn names(sample: &str, is_known: impl Fn(&str) -> bool) -> SortedSet<String> {
    let mut names = SortedSet::new();
    let mut unknown_paths: Vec<String> = Vec::new();
    walk("", &serde_json::from_str(sample).unwrap(), &[], &mut |path, value| {
        let is_part = |unknown: &String| path.strip_prefix(unknown).is_some_and(|rest| rest.starts_with(['.', '[']));
        if unknown_paths.iter().any(is_part) {
            return;
        }

        let mut parts = path.rsplit('.');
        let (last, parent) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let name = format!("{parent}.{last}").replace("[]", "");
        match value {
            _ if !is_known(&name) => unknown_paths.push(path.to_owned()),
            // A variant without fields is a string.
            Value::String(text) => _ = names.insert(format!("{last}={text}")),
            _ => {}
        }
        names.insert(name);
    });
    names
}

fn requirement_of(format: &str, sample: &str) -> Option<Requirement> {
    match format {
        "log-entry" => Some(requirement::command(&serde_json::from_str::<Entry>(sample).unwrap().command)),
        "client-request" => Some(serde_json::from_str::<Request>(sample).unwrap().requirement()),
        _ => None,
    }
}

#[test]
fn every_addition_to_commands_and_requests_is_classified() {
    let released = PREVIOUS_RELEASE.read(SAMPLES);
    let released: SortedSet<String> =
        released.lines().flat_map(|line| names(line.split_once(' ').unwrap().1, |_| true)).collect();

    let mut unclassified = SortedSet::new();
    let mut refused = SortedSet::new();
    for (format, sample) in current_samples().lines().filter_map(|line| line.split_once(' ')) {
        let Some(requirement) = requirement_of(format, sample) else { continue };
        let names = names(sample, |name| released.contains(name));
        for addition in names.into_iter().filter(|name| !released.contains(name)) {
            if !REFUSED.contains(&addition.as_str()) && !IGNORED.contains(&addition.as_str()) {
                unclassified.insert(addition);
            } else if requirement.version == ClusterVersion::NEWEST {
                refused.insert(addition);
            }
        }
    }

    assert!(unclassified.is_empty(), "classify these as orca_model::version describes: {unclassified:#?}");
    let accepted: Vec<_> = REFUSED.iter().filter(|addition| !refused.contains(**addition)).collect();
    assert!(accepted.is_empty(), "no sample with these is refused: {accepted:#?}");
}
