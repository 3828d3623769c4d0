//! Converts `restart` and `pid`, and declares the volumes that several replicas share. A service may be deployed without the
//! effect of the two keys, and a deploy of unchanged files must not restart a service to apply them.

use orca_config::toml::Kind;
use orca_model::project::runtime::ServiceRuntime;
use orca_model::spec::restart::RestartPolicy;

use super::Converter;
use crate::overrides;
use crate::problem::SourceSpan;
use crate::reader::{Fields, NoteSeverity};
use crate::restart::{declared_job, declared_policy};
use crate::write::{Item, Table};
use crate::yaml::{Node, Value};

impl Converter<'_> {
    /// Writes the `restart` of a service that is not a job. Without a policy, exit code 0 completes the service, as in
    /// Compose. A failure restarts it, because nobody watches a server's terminal.
    pub(super) fn convert_restart_policy(&mut self, name: &str, node: &Node, path: &str, table: &mut Table) {
        if overrides::get(node, "restart").is_some() {
            return;
        }
        let needs_restarts = ["autoscale", "standby"].iter().any(|key| overrides::get(node, key).is_some());
        let default = (!needs_restarts).then_some(RestartPolicy::OnFailure { retries: None });
        let Some(policy) = declared_policy(node).or(default).filter(|policy| !policy.is_always()) else { return };

        let deployed = &self.request.deployed;
        let is_always_restarted =
            deployed.service(name).is_some_and(|spec| spec.job.is_none() && spec.container.restart.is_always());
        let is_unedited = self.deployed_runtime(name).is_none_or(|runtime| runtime.deferred_restart == Some(policy))
            || declared_policy(node).is_none() && deployed.has_earlier_conversion(name);
        if !(is_always_restarted && is_unedited) {
            return table.set("restart", Item::text(policy.to_string()));
        }

        let text = "the deployed service is restarted after every exit until a deploy replaces its replicas";
        self.service_record(name).runtime.deferred_restart = Some(policy);
        let span = node.get("restart").or_else(|| node.get("deploy")).map_or(node.span, |key| key.span);
        self.report.note(NoteSeverity::Changed, &format!("{path}.restart"), span, text);
    }

    /// Reports an invalid `job` in `x-orca`.
    pub(super) fn check_declared_job(&mut self, node: &Node) {
        if let Some(job) = overrides::get(node, "job").filter(|_| declared_job(node).is_none()) {
            self.report.error(job.span, Kind::Type, "expected `true` or `false`", None);
        }
    }

    /// Converts `pid: host`. Other values are left to [`Fields::finish`].
    pub(super) fn convert_host_pid(&mut self, name: &str, node: &Node, fields: &mut Fields<'_>, table: &mut Table) {
        if node.get_string("pid").as_deref() != Some("host") {
            return;
        }
        let Some(entry) = fields.take("pid") else { return };

        let is_isolated = self.request.deployed.service(name).is_some_and(|spec| !spec.container.host_pid);
        let is_unedited = self.deployed_runtime(name).is_none_or(|runtime| runtime.ignores_host_pid);
        if is_isolated && is_unedited && overrides::get(node, "pid").is_none() {
            let message =
                format!("the deployed service `{name}` cannot see the host's processes, which is root access");
            let hint = "to allow that, add `x-orca: {pid: host}`; otherwise remove `pid`";
            return self.report.error(entry.key_span, Kind::Conflict, message, Some(hint));
        }

        table.set("pid", Item::text("host"));
        self.mounts.required_host_access.insert("monitoring".to_owned());
    }

    /// Marks the writable named volumes of a service with several replicas as shared. The mark stays when the service is
    /// scaled down, because removing it would restart the service.
    pub(super) fn share_volumes(&mut self, name: &str, node: &Node, table: &mut Table) {
        let request = self.request;
        let is_replicated = has_several_replicas(node, table);
        let deployed_volumes = request.deployed.service(name).map(|spec| spec.volumes.as_slice()).unwrap_or_default();

        for (_, _, volume) in table.tables.iter_mut().filter(|(kind, ..)| *kind == "volume") {
            let Some(Item::Text(path)) = find_item(volume, "path") else { continue };
            let was_shared = deployed_volumes.iter().any(|deployed| deployed.shared && deployed.path == *path);
            let is_written = find_item(volume, "name").is_some() && find_item(volume, "read_only").is_none();
            if !is_written || !(is_replicated || was_shared) {
                continue;
            }

            match anonymous_volume_span(node, path).filter(|_| is_replicated) {
                Some(span) => self.report.error(
                    span,
                    Kind::Conflict,
                    "Orca cannot give each replica an anonymous volume of its own",
                    Some("remove the mount, use `tmpfs`, or name the volume if the replicas can share it"),
                ),
                None => volume.set("shared", Item::Bool(true)),
            }
        }
    }

    /// Whether the cluster has seen the service listen on its guessed port, and has therefore removed the limit of the wait.
    pub(super) fn has_confirmed_port(&self, name: &str, table: &Table) -> bool {
        let Some(spec) = self.request.deployed.service(name) else { return false };
        let has_same_port =
            matches!(find_item(table, "port"), Some(Item::Integer(port)) if spec.port.map(u64::from) == Some(*port));
        has_same_port && spec.is_server() && self.deployed_runtime(name).is_some_and(|runtime| runtime.has_guessed_port)
    }

    fn deployed_runtime(&self, name: &str) -> Option<&ServiceRuntime> {
        self.request.deployed.service_record(name).map(|record| &record.runtime)
    }
}

fn has_several_replicas(node: &Node, table: &Table) -> bool {
    let overridden = overrides::get(node, "replicas").and_then(Node::text);
    let replicas = match (overridden, find_item(table, "replicas")) {
        (Some(text), _) => text.expanded().parse().unwrap_or(1),
        (None, Some(Item::Integer(count))) => *count,
        (None, _) => 1,
    };

    replicas > 1 || overrides::get(node, "autoscale").is_some()
}

pub(super) fn has_host_mount(table: &Table, target: &str) -> bool {
    let mut volumes =
        table.tables.iter().filter(|(kind, _, volume)| *kind == "volume" && find_item(volume, "host").is_some());
    volumes.any(|(_, _, volume)| matches!(find_item(volume, "path"), Some(Item::Text(path)) if path == target))
}

fn find_item<'a>(table: &'a Table, key: &str) -> Option<&'a Item> {
    table.lines.iter().find(|line| line.key == key).map(|line| &line.item)
}

/// The position of the entry of `volumes` that mounts a volume without a name at this path.
fn anonymous_volume_span(service: &Node, path: &str) -> Option<SourceSpan> {
    let Value::List(items) = &service.get("volumes")?.value else { return None };

    items.iter().find_map(|item| {
        let target = match item.text() {
            Some(text) => text.expanded(),
            None => item.get_string("target").filter(|_| item.get("source").is_none())?,
        };
        (target.trim_end_matches('/') == path).then_some(item.span)
    })
}
