//! Converts the dependencies and the health check of a service.

use orca_config::toml::Kind;
use orca_model::spec::Check;
use orca_model::spec::probe_command::is_network_request;

use super::Converter;
use crate::keys::Section;
use crate::problem::printable;
use crate::reader::{Fields, NoteSeverity};
use crate::units::{number, seconds};
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Value};
use crate::{label, overrides};

/// The default of `ready_timeout_secs`.
const DEFAULT_READY_TIMEOUT_SECS: f64 = 120.0;
const DURATION_SECS_MAX: f64 = 3600.0;
const COMPOSE_INTERVAL_SECS: f64 = 30.0;
const COMPOSE_RETRIES: u32 = 3;
const FAILURES_MAX: u64 = 100;
/// Long enough for a database to initialize before its dependents start.
pub(super) const GUESSED_PORT_WAIT_SECS: u64 = 30;

impl Converter<'_> {
    pub(super) fn convert_dependencies(&mut self, fields: &mut Fields<'_>, table: &mut Table) {
        let path = fields.key("depends_on");
        let dependencies = match fields.take("depends_on").map(|entry| (&entry.node, entry.node.map())) {
            Some((node, None)) => return self.report.expected(node, "a list or a mapping"),
            Some((_, Some(entries))) => entries,
            None => &[][..],
        };

        // Each dependency has a service name and a condition, which is empty if the file specifies none.
        let mut converted: Vec<(String, &str)> = Vec::new();
        for Entry { key, key_span, node } in dependencies {
            let path = format!("{path}.{key}");
            let mut fields = Fields::new(node, Section::Dependency, &path, self.report);
            let condition = fields.string("condition", self.report);
            let is_required = fields.bool("required", self.report).unwrap_or(true);
            let restart = fields.bool("restart", self.report);

            if restart == Some(true) {
                let remark = Section::Dependency.key("restart").map_or("", |key| key.remark);
                self.report.note(NoteSeverity::Changed, &fields.key("restart"), node.span, remark);
            }

            fields.finish(self.report);
            if !self.names.contains(key) {
                if self.unselected_services.contains(key) {
                    let text = "the dependency is ignored: its profile is not selected";
                    self.report.note(NoteSeverity::Changed, &path, *key_span, text);
                } else if is_required {
                    let message = format!("there is no service `{}` in this file", printable(key));
                    self.report.error(*key_span, Kind::Missing, message, None);
                } else {
                    let text = "the dependency is ignored: it is optional and not defined in this file";
                    self.report.note(NoteSeverity::Changed, &path, *key_span, text);
                }
                continue;
            }

            let condition = match condition.as_deref() {
                None | Some("service_started") if self.jobs.contains(key) => {
                    let text = "the dependency is ignored: to wait for a job, use `service_completed_successfully`";
                    self.report.note(NoteSeverity::Changed, &path, *key_span, text);
                    continue;
                }
                None => "",
                Some("service_healthy") => "healthy",
                Some("service_started") => "started",
                Some("service_completed_successfully") => "completed",
                Some(other) => {
                    let message = format!("`{}` is not a condition", printable(other));
                    let hint = "use service_started, service_healthy or service_completed_successfully";
                    self.report.error(node.span, Kind::Value, message, Some(hint));
                    continue;
                }
            };

            converted.push((label(key), condition));
        }

        for (link, _) in fields.texts("links", self.report) {
            let link = link.expanded();
            let target = link.split(':').next().unwrap_or_default();
            let is_service = self.names.contains(target) && !self.jobs.contains(target);
            if is_service && converted.iter().all(|(name, _)| *name != label(target)) {
                converted.push((label(target), "started"));
            }
        }

        if converted.is_empty() {
            return;
        }
        if converted.iter().all(|(_, condition)| matches!(*condition, "" | "healthy")) {
            return table.set("depends_on", Item::texts(converted.into_iter().map(|(name, _)| name)));
        }

        let entries = converted.into_iter().map(|(name, condition)| {
            let condition = if condition.is_empty() { "started" } else { condition };
            (name, Item::text(condition))
        });
        table.set("depends_on", Item::Table(entries.collect()));
    }

    /// Converts `healthcheck` to `readiness` in `table`, and its timing during a start to keys in `deploy`.
    pub(super) fn convert_healthcheck(
        &mut self,
        fields: &mut Fields<'_>,
        name: &str,
        service: &Node,
        has_port: bool,
        table: &mut Table,
        deploy: &mut Table,
    ) {
        let Some(entry) = fields.take("healthcheck") else { return };
        let key = fields.key("healthcheck");
        let mut probe = Fields::new(&entry.node, Section::Probe, &key, self.report);
        let is_disabled = probe.bool("disable", self.report) == Some(true);
        let test = self.read_healthcheck_command(&mut probe, name);
        let mut entries = Vec::new();
        let mut is_delayed = false;

        if let Some(Some(mut exec)) = test
            && !is_disabled
        {
            self.keep_shell_variables(name, &mut exec, |spec| match &spec.readiness.as_ref()?.check {
                Check::Exec(command) => Some(command),
                _ => None,
            });
            is_delayed = !has_check_override(service) && !is_network_request(&exec) && !self.jobs.contains(name);
            entries.push(("exec".to_owned(), Item::texts(exec)));
        }

        let is_off = is_disabled || is_test_set_to_none(&entry.node);

        let expected = "a duration of up to an hour, such as 30s";
        let mut interval = COMPOSE_INTERVAL_SECS;
        for (compose_key, orca_key, minimum) in [("interval", "interval_secs", 0.1), ("timeout", "timeout_secs", 0.01)]
        {
            if let Some(time) =
                probe.parse(compose_key, self.report, expected, parse_probe_duration).filter(|time| *time >= minimum)
            {
                entries.push((orca_key.to_owned(), number(time)));
                if compose_key == "interval" {
                    interval = time;
                }
            }
        }

        let retries = probe.parse("retries", self.report, "a number", |text| text.parse::<u32>().ok());
        if let Some(count) = retries {
            entries.push(("failure_threshold".to_owned(), Item::Integer(u64::from(count).clamp(1, FAILURES_MAX))));
        }

        let start_period = probe.parse("start_period", self.report, expected, parse_probe_duration).unwrap_or(0.0);
        // Compose waits for the start period and then for all retries.
        let timeout = (start_period + interval * f64::from(retries.unwrap_or(COMPOSE_RETRIES))).min(DURATION_SECS_MAX);
        if timeout > DEFAULT_READY_TIMEOUT_SECS && !self.jobs.contains(name) {
            deploy.set("ready_timeout_secs", number(timeout));
        }

        // Docker uses the start interval only during the start period.
        let start_interval = probe.parse("start_interval", self.report, expected, parse_probe_duration);
        let start_interval = start_interval.filter(|time| *time > 0.0 && start_period > 0.0);
        if is_delayed {
            deploy.set("start_interval_secs", number(start_interval.unwrap_or(interval)));
        }

        probe.finish(self.report);
        if self.jobs.contains(name) {
            let text = "a job has no health check: it either succeeds or fails";
            return self.report.note(NoteSeverity::Changed, &key, entry.key_span, text);
        }

        let is_overridden = has_readiness_override(service);
        if is_off && has_port {
            table.set("readiness", Item::Table(vec![("tcp".to_owned(), Item::Bool(true))]));
        } else if is_off && !is_overridden {
            let text =
                "the image's HEALTHCHECK, if it has one, still applies: to replace it, set `readiness` in `x-orca`";
            self.report.note(NoteSeverity::ToDo, &key, entry.key_span, text);
        } else if !is_off && entries.first().is_some_and(|(name, _)| name == "exec") {
            table.set_table("readiness", entries);
        } else if !entries.is_empty() && !is_overridden {
            let text = "the image's HEALTHCHECK is used with its own timing: to change the timing, add its \
                 command as `test`";
            self.report.note(NoteSeverity::ToDo, &key, entry.key_span, text);
        }
    }

    /// Reads the command in `healthcheck.test`. Returns `Some(None)` for `NONE`, and `None` if the key is absent or
    /// invalid.
    fn read_healthcheck_command(&mut self, probe: &mut Fields<'_>, name: &str) -> Option<Option<Vec<String>>> {
        let entry = probe.take("test")?;
        if let Some(text) = entry.node.text() {
            let line = self.secrets.convert_argument(text, name);
            return Some(Some(vec!["sh".to_owned(), "-c".to_owned(), line]));
        }

        let texts = probe.texts("test", self.report);
        let mut words: Vec<String> =
            texts.into_iter().map(|(text, _)| self.secrets.convert_argument(text, name)).collect();
        match words.first().map(String::as_str) {
            Some("NONE") => Some(None),
            Some("CMD") if words.len() > 1 => Some(Some(words.split_off(1))),
            Some("CMD-SHELL") if words.len() == 2 => {
                Some(Some(vec!["sh".to_owned(), "-c".to_owned(), words.swap_remove(1)]))
            }
            _ => {
                let hint = "start it with CMD, CMD-SHELL or NONE";
                self.report.error(entry.node.span, Kind::Value, "this is not a valid healthcheck test", Some(hint));
                None
            }
        }
    }
}

/// Whether only an open port shows that the service is ready, because the files have no check.
pub(super) fn depends_on_port(service: &Node) -> bool {
    let has_test = service.get("healthcheck").is_some_and(|healthcheck| {
        let is_disabled = healthcheck.get_string("disable").is_some_and(|flag| !flag.eq_ignore_ascii_case("false"));
        healthcheck.get("test").is_some() && !is_disabled && !is_test_set_to_none(healthcheck)
    });

    !has_test && !has_readiness_override(service)
}

fn has_readiness_override(service: &Node) -> bool {
    ["readiness", "health"].iter().any(|key| overrides::get(service, key).is_some_and(|node| node.value != Value::Null))
}

/// Whether `x-orca` replaces or removes the command of the health check, and not only its options.
fn has_check_override(service: &Node) -> bool {
    let replaces_check = overrides::get(service, "readiness").is_some_and(|readiness| {
        readiness.value == Value::Null || ["path", "tcp", "grpc", "exec"].iter().any(|key| readiness.get(key).is_some())
    });

    replaces_check || overrides::get(service, "health").is_some()
}

fn parse_probe_duration(text: &str) -> Option<f64> {
    seconds(text).filter(|duration| *duration <= DURATION_SECS_MAX)
}

fn is_test_set_to_none(healthcheck: &Node) -> bool {
    match healthcheck.get("test").map(|test| &test.value) {
        Some(Value::List(items)) => items.first().and_then(Node::text).is_some_and(|text| text.expanded() == "NONE"),
        _ => false,
    }
}
