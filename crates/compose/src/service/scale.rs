//! Converts the replica count, resources, placement and restart policy of a service.

use orca_config::toml::Kind;

use super::Converter;
use super::gpu::Gpus;
use crate::keys::Section;
use crate::problem::printable;
use crate::reader::{Fields, NoteSeverity, Report};
use crate::restart::parse_policy;
use crate::units::{bytes, memory, number, seconds};
use crate::write::{Item, Table};
use crate::yaml::Text;

/// The longest duration that service.toml accepts.
const DURATION_SECS_MAX: f64 = 3600.0;
/// The maximum retries of a job. Unlimited retries are not supported.
const RETRIES_MAX: u64 = 100;

impl Converter<'_> {
    /// Converts the replica count, resources, placement and restart policy.
    pub(super) fn convert_deploy(
        &mut self,
        fields: &mut Fields<'_>,
        is_job: bool,
        table: &mut Table,
        deploy: &mut Table,
    ) {
        let mut replicas = fields.parse("scale", self.report, "a number", parse_count);

        let mut memory_limit = read_memory_limit(fields, "mem_limit", self.report);
        let mut cpu = read_cpu_limit(fields, "cpus", self.report);
        cpu = cpu.or(read_cpu_limit(fields, "cpu_count", self.report));
        if let Some(time) = fields.parse("stop_grace_period", self.report, "a duration such as 30s", seconds) {
            deploy.set("stop_grace_secs", number(time.min(DURATION_SECS_MAX)));
        }

        let mut retries = self.convert_restart(fields, is_job);
        let mut gpu = fields.take("gpus").and_then(|entry| Gpus::read(entry, &fields.key("gpus"), self.report).item());
        if let Some(entry) = fields.take("deploy") {
            let mut deploy_fields = Fields::new(&entry.node, Section::Deploy, &fields.key("deploy"), self.report);
            replicas = deploy_fields.parse("replicas", self.report, "a number", parse_count).or(replicas);
            let mode = deploy_fields.string("mode", self.report);
            if mode.as_deref().is_some_and(|mode| mode.starts_with("global")) {
                let remark = Section::Deploy.key("mode").map_or("", |key| key.remark);
                self.report.note(NoteSeverity::ToDo, &deploy_fields.key("mode"), entry.key_span, remark);
            }

            if let Some(entry) = deploy_fields.take("resources") {
                let path = deploy_fields.key("resources");
                let mut resources = Fields::new(&entry.node, Section::Resources, &path, self.report);
                if let Some(entry) = resources.take("limits") {
                    let mut limits = Fields::new(&entry.node, Section::Limits, &resources.key("limits"), self.report);
                    memory_limit = read_memory_limit(&mut limits, "memory", self.report).or(memory_limit);
                    cpu = read_cpu_limit(&mut limits, "cpus", self.report).or(cpu);
                    limits.finish(self.report);
                }
                if let Some(entry) = resources.take("reservations") {
                    let path = resources.key("reservations");
                    let mut reservations = Fields::new(&entry.node, Section::Reservations, &path, self.report);
                    if let Some(entry) = reservations.take("devices") {
                        gpu = Gpus::read_reservations(entry, &reservations.key("devices"), self.report).item().or(gpu);
                    }
                    reservations.finish(self.report);
                }
                resources.finish(self.report);
            }

            if let Some(entry) = deploy_fields.take("restart_policy") {
                let path = deploy_fields.key("restart_policy");
                let mut policy = Fields::new(&entry.node, Section::RestartPolicy, &path, self.report);
                // `convert_restart_policy` converts the condition of a service.
                let condition = policy.string("condition", self.report).unwrap_or_default();
                if let Some(attempts) = policy.parse("max_attempts", self.report, "a number", parse_count) {
                    if is_job {
                        retries = Some(attempts.min(RETRIES_MAX));
                    } else if !condition.ends_with("failure") {
                        let remark = Section::RestartPolicy.key("max_attempts").map_or("", |key| key.remark);
                        self.report.note(NoteSeverity::Changed, &policy.key("max_attempts"), entry.key_span, remark);
                    }
                }
                policy.finish(self.report);
            }

            if let Some(entry) = deploy_fields.take("placement") {
                let path = deploy_fields.key("placement");
                let mut placement = Fields::new(&entry.node, Section::Placement, &path, self.report);
                self.convert_constraints(&mut placement, table);
                placement.finish(self.report);
            }

            if entry.node.get("update_config").and_then(|update| update.get_string("order")).as_deref()
                == Some("stop-first")
            {
                deploy_fields.take("update_config");
                if replicas.is_some_and(|count| count > 1) {
                    deploy.set("max_surge", Item::Integer(0));
                    deploy.set("max_unavailable", Item::Integer(1));
                } else {
                    deploy.set("strategy", Item::text("recreate"));
                }
            }
            deploy_fields.finish(self.report);
        }

        if let Some(replicas) = replicas.filter(|replicas| *replicas != 1) {
            table.set("replicas", Item::Integer(replicas));
        }
        if let Some(retries) = retries {
            table.set("retries", Item::Integer(retries));
        }

        let memory_limit = memory_limit.map(|memory_limit| ("memory".to_owned(), memory(memory_limit)));
        let cpu = cpu.map(|cpu| ("cpu".to_owned(), number(cpu)));
        let gpu = gpu.map(|gpu| ("gpu".to_owned(), gpu));
        table.set_table("resources", memory_limit.into_iter().chain(cpu).chain(gpu).collect());
    }

    /// A job's retry count, if `restart` specifies one. The value of a service is only validated.
    fn convert_restart(&mut self, fields: &mut Fields<'_>, is_job: bool) -> Option<u64> {
        let entry = fields.take("restart")?;
        let policy = entry.node.text().map(Text::expanded).unwrap_or_default();
        if is_job {
            let count = policy.strip_prefix("on-failure")?.trim_start_matches(':');
            return Some(count.parse().unwrap_or(RETRIES_MAX).min(RETRIES_MAX));
        }

        if parse_policy(&policy).is_none() {
            let message = format!("`{}` is not a restart policy", printable(&policy));
            let hint = "use no, always, on-failure or unless-stopped";
            self.report.error(entry.node.span, Kind::Value, message, Some(hint));
        }
        None
    }

    fn convert_constraints(&mut self, placement: &mut Fields<'_>, table: &mut Table) {
        let key = placement.key("constraints");
        let mut node = None;
        let mut labels = Vec::new();
        for (text, span) in placement.texts("constraints", self.report) {
            let text = text.expanded();
            match text.split_once("==").map(|(name, value)| (name.trim(), value.trim())) {
                Some(("node.hostname", value)) => node = Some(("node".to_owned(), Item::text(value))),
                Some((name, value)) if name.starts_with("node.labels.") => {
                    labels.push((name["node.labels.".len()..].to_owned(), Item::text(value)));
                }
                _ => {
                    let text = format!(
                        "`{}` is not supported: constraints can use only the node's name and labels",
                        printable(&text)
                    );
                    self.report.note(NoteSeverity::ToDo, &key, span, text);
                }
            }
        }

        let labels = (!labels.is_empty()).then(|| ("labels".to_owned(), Item::Table(labels)));
        table.set_table("placement", node.into_iter().chain(labels).collect());
    }
}

fn parse_count(text: &str) -> Option<u64> {
    text.parse().ok()
}

/// Reads a memory limit. Zero means no limit.
fn read_memory_limit(fields: &mut Fields<'_>, key: &str, report: &mut Report) -> Option<u64> {
    fields.parse(key, report, "a size such as 512m", bytes).filter(|size| *size > 0)
}

/// Reads a CPU limit. Zero means no limit.
fn read_cpu_limit(fields: &mut Fields<'_>, key: &str, report: &mut Report) -> Option<f64> {
    fields.parse(key, report, "a number of CPUs", parse_cpus).filter(|cpu_count| *cpu_count > 0.0)
}

fn parse_cpus(text: &str) -> Option<f64> {
    text.parse::<f64>().ok().filter(|cpu_count| cpu_count.is_finite() && *cpu_count >= 0.0)
}
