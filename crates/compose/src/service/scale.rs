//! Converts the replica count, resources, placement and restart policy of a service.

use orca_config::toml::Kind;

use super::Converter;
use super::gpu::Gpus;
use crate::keys::Section;
use crate::problem::printable;
use crate::reader::{Fields, Report, Weight};
use crate::units::{bytes, memory, number, seconds};
use crate::write::{Item, Table};
use crate::yaml::Text;

/// The longest duration that service.toml accepts.
const SPAN_SECS_MAX: f64 = 3600.0;
/// The maximum retries of a job. Unlimited retries are not supported.
const RETRIES_MAX: u64 = 100;

impl Converter<'_> {
    /// Converts the replica count, resources, placement and restart policy.
    pub(super) fn deploy(&mut self, fields: &mut Fields<'_>, is_job: bool, table: &mut Table, deploy: &mut Table) {
        let count = |text: &str| text.parse::<u64>().ok();
        let mut replicas = fields.parse("scale", self.report, "a number", count);
        let limit = |fields: &mut Fields<'_>, key: &str, report: &mut Report| {
            fields.parse(key, report, "a size such as 512m", bytes).filter(|size| *size > 0)
        };
        let cpus = |fields: &mut Fields<'_>, key: &str, report: &mut Report| {
            let number = |text: &str| text.parse::<f64>().ok().filter(|number| number.is_finite() && *number >= 0.0);
            fields.parse(key, report, "a number of CPUs", number).filter(|number| *number > 0.0)
        };
        let mut size = limit(fields, "mem_limit", self.report);
        let mut cpu = cpus(fields, "cpus", self.report);
        cpu = cpu.or(cpus(fields, "cpu_count", self.report));
        if let Some(time) = fields.parse("stop_grace_period", self.report, "a duration such as 30s", seconds) {
            deploy.set("stop_grace_secs", number(time.min(SPAN_SECS_MAX)));
        }
        let mut retries = self.restart(fields, is_job);
        let mut gpu = fields.take("gpus").and_then(|entry| Gpus::read(entry, &fields.key("gpus"), self.report).item());
        if let Some(entry) = fields.take("deploy") {
            let mut inner = Fields::of(&entry.node, Section::Deploy, &fields.key("deploy"), self.report);
            replicas = inner.parse("replicas", self.report, "a number", count).or(replicas);
            let mode = inner.word("mode", self.report);
            if mode.as_deref().is_some_and(|mode| mode.starts_with("global")) {
                let why = Section::Deploy.key("mode").map_or("", |key| key.remark);
                self.report.note(Weight::ToDo, &inner.key("mode"), entry.key_at, why);
            }
            if let Some(entry) = inner.take("resources") {
                let path = inner.key("resources");
                let mut resources = Fields::of(&entry.node, Section::Resources, &path, self.report);
                if let Some(entry) = resources.take("limits") {
                    let mut limits = Fields::of(&entry.node, Section::Limits, &resources.key("limits"), self.report);
                    size = limit(&mut limits, "memory", self.report).or(size);
                    cpu = cpus(&mut limits, "cpus", self.report).or(cpu);
                    limits.finish(self.report);
                }
                if let Some(entry) = resources.take("reservations") {
                    let path = resources.key("reservations");
                    let mut reservations = Fields::of(&entry.node, Section::Reservations, &path, self.report);
                    if let Some(entry) = reservations.take("devices") {
                        gpu = Gpus::read_reservations(entry, &reservations.key("devices"), self.report).item().or(gpu);
                    }
                    reservations.finish(self.report);
                }
                resources.finish(self.report);
            }
            if let Some(entry) = inner.take("restart_policy") {
                let path = inner.key("restart_policy");
                let mut policy = Fields::of(&entry.node, Section::RestartPolicy, &path, self.report);
                let condition = policy.word("condition", self.report);
                if condition.is_some_and(|condition| condition != "any") && !is_job {
                    let why = Section::RestartPolicy.key("condition").map_or("", |key| key.remark);
                    self.report.note(Weight::Changed, &policy.key("condition"), entry.key_at, why);
                }
                if let Some(attempts) = policy.parse("max_attempts", self.report, "a number", count) {
                    if is_job {
                        retries = Some(attempts.min(RETRIES_MAX));
                    } else {
                        let why = Section::RestartPolicy.key("max_attempts").map_or("", |key| key.remark);
                        self.report.note(Weight::Changed, &policy.key("max_attempts"), entry.key_at, why);
                    }
                }
                policy.finish(self.report);
            }
            if let Some(entry) = inner.take("placement") {
                let path = inner.key("placement");
                let mut placement = Fields::of(&entry.node, Section::Placement, &path, self.report);
                self.constraints(&mut placement, table);
                placement.finish(self.report);
            }
            inner.finish(self.report);
        }
        if let Some(replicas) = replicas.filter(|replicas| *replicas != 1) {
            table.set("replicas", Item::Integer(replicas));
        }
        if let Some(retries) = retries {
            table.set("retries", Item::Integer(retries));
        }
        let size = size.map(|size| ("memory".to_owned(), memory(size)));
        let cpu = cpu.map(|cpu| ("cpu".to_owned(), number(cpu)));
        let gpu = gpu.map(|gpu| ("gpu".to_owned(), gpu));
        table.set_table("resources", size.into_iter().chain(cpu).chain(gpu).collect());
    }

    /// A job's retry count, if `restart` specifies one.
    fn restart(&mut self, fields: &mut Fields<'_>, is_job: bool) -> Option<u64> {
        let entry = fields.take("restart")?;
        let policy = entry.node.text().map(Text::flat).unwrap_or_default();
        let (policy, count) = policy.split_once(':').unwrap_or((&policy, ""));
        let text = match (policy, is_job) {
            ("on-failure", true) => return Some(count.parse().unwrap_or(RETRIES_MAX).min(RETRIES_MAX)),
            (_, true) | ("always" | "unless-stopped", false) => return None,
            ("no" | "false", false) => {
                "Orca restarts a service whenever it exits. For a one-off task, use `[[job]]` \
                     instead of `[[service]]`"
            }
            ("on-failure", false) => "Orca also restarts it when it exits successfully",
            _ => {
                let message = format!("`{}` is not a restart policy", printable(policy));
                let hint = "use no, always, on-failure or unless-stopped";
                self.report.fault(entry.node.at, Kind::Value, message, Some(hint));
                return None;
            }
        };
        let weight = if policy == "on-failure" { Weight::Changed } else { Weight::ToDo };
        self.report.note(weight, &fields.key("restart"), entry.key_at, text);
        None
    }

    fn constraints(&mut self, placement: &mut Fields<'_>, table: &mut Table) {
        let key = placement.key("constraints");
        let mut node = None;
        let mut labels = Vec::new();
        for (text, at) in placement.texts("constraints", self.report) {
            let text = text.flat();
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
                    self.report.note(Weight::ToDo, &key, at, text);
                }
            }
        }
        let labels = (!labels.is_empty()).then(|| ("labels".to_owned(), Item::Table(labels)));
        table.set_table("placement", node.into_iter().chain(labels).collect());
    }
}
