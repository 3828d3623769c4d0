//! Converts one Compose service to a `[[service]]` or a `[[job]]`.

pub mod build;
mod container;
mod environment;
mod gpu;
mod health;
mod runtime;
mod scale;
mod selinux;

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::expansion::Budget;
use orca_model::id::Label;
use orca_model::project::{ProjectRecord, ServiceRecord};
use orca_model::version::ClusterVersion;

use crate::environment::Variable;
use crate::keys::Section;
use crate::networks::Networks;
use crate::problem::{SourceSpan, printable};
use crate::publish::Publisher;
use crate::reader::{Fields, NoteSeverity, Report};
use crate::secret::Secrets;
use crate::volumes::Mounts;
use crate::write::{Item, Table};
use crate::yaml::Node;
use crate::{Request, label};

/// The generated keys that a `[[job]]` cannot have.
const SERVICE_ONLY_KEYS: [&str; 8] =
    ["aliases", "deploy", "domain", "domains", "expose", "port", "readiness", "replicas"];

pub struct Converter<'a> {
    pub request: &'a Request,
    /// The record that this conversion produces.
    pub record: ProjectRecord,
    /// Reads a variable from the environment or `.env`.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    pub budget: &'a Budget,
    pub jobs: SortedSet<String>,
    /// The services that are omitted because none of their Compose profiles was selected.
    pub unselected_services: SortedSet<String>,
    /// The services that are imported.
    pub names: SortedSet<String>,
    /// The aliases of each service.
    pub aliases: SortedMap<String, Vec<String>>,
    pub environments: &'a SortedMap<&'a str, SortedMap<String, Variable>>,
    pub networks: Networks<'a>,
    pub publisher: Publisher<'a>,
    /// The services with a build, by the name of their image.
    pub builders: SortedMap<String, build::Builder<'a>>,
    pub secrets: Secrets,
    pub mounts: Mounts<'a>,
    pub report: &'a mut Report,
}

impl Converter<'_> {
    /// The new record of the service with this name in Orca.
    pub fn service_record(&mut self, name: &str) -> &mut ServiceRecord {
        let name = Label::new(name).expect("the names of converted services are labels");
        self.record.services.entry(name).or_default()
    }

    /// Returns `None` for a service that is not imported.
    pub fn convert_service(&mut self, name: &str, span: SourceSpan, node: &Node) -> Option<Table> {
        let path = format!("services.{name}");
        let mut fields = Fields::new(node, Section::Service, &path, self.report);
        let is_job = self.jobs.contains(name);
        let orca_name = label(name);
        let mut table = Table::default();
        table.set("name", Item::text(&orca_name));
        self.service_record(&orca_name).runtime.is_converted_as_new = self.request.deployed.cluster_version
            >= ClusterVersion::V5
            && (node.get("volumes_from").is_none() || self.service_record(&orca_name).runtime.inherits_volumes);

        if orca_name != name
            && !self.aliases.get(name).is_some_and(|aliases| aliases.contains(&name.to_ascii_lowercase()))
        {
            self.report.note(
                NoteSeverity::Changed,
                &path,
                span,
                format!("renamed to `{orca_name}`: other services must use that name"),
            );
        }

        // The profiles were evaluated when the services were selected.
        let _ = fields.take("profiles");
        if !self.convert_image(&mut fields, name, span, node, &mut table) {
            return None;
        }

        let mut deploy = Table::default();
        let published = self.publisher.convert(name, node, &mut fields, &mut table, &mut self.secrets, self.report);
        self.service_record(&orca_name).ports = published.record;
        if published.is_port_guessed && health::depends_on_port(node) {
            if !self.has_confirmed_port(&orca_name, &table) {
                deploy.set("port_wait_secs", Item::Integer(health::GUESSED_PORT_WAIT_SECS));
            }
            self.service_record(&orca_name).runtime.has_guessed_port =
                self.request.deployed.cluster_version >= ClusterVersion::V5;
        }

        self.convert_process(&mut fields, name, &mut table);
        self.convert_container(&mut fields, &mut table);
        self.convert_privileges(&mut fields, &mut table);
        self.convert_devices_and_sysctls(&mut fields, &mut table);
        self.convert_networks(&mut fields, name, &mut table);
        self.networks.convert_isolation(name, node, &mut table, self.report);
        self.convert_environment(&mut fields, name, &mut table);
        self.convert_dependencies(&mut fields, &mut table);
        self.convert_healthcheck(&mut fields, name, node, published.port.is_some(), &mut table, &mut deploy);
        self.convert_deploy(&mut fields, is_job, &mut table, &mut deploy);
        let mounts = self.mounts.convert_volumes(&mut fields, &orca_name, &mut table, &mut self.secrets, self.report);
        self.service_record(&orca_name).mounts = mounts;
        self.share_volumes(&orca_name, node, &mut table);
        self.convert_selinux_labels(&orca_name, node, &mut table);
        self.convert_host_pid(&orca_name, node, &mut fields, &mut table);
        self.check_declared_job(node);
        if !is_job {
            self.convert_restart_policy(&orca_name, node, &path, &mut table);
        }
        self.mounts.convert_configs_and_secrets(&mut fields, &orca_name, &mut table, &mut self.secrets, self.report);
        fields.finish(self.report);

        if !deploy.lines.is_empty() {
            let entries = deploy.lines.into_iter().map(|line| (line.key, line.item)).collect();
            table.set_table("deploy", entries);
        }

        if is_job {
            for key in table.retain(|key| !SERVICE_ONLY_KEYS.contains(&key)) {
                let text = format!("a job cannot have `{key}`: it runs to completion");
                self.report.note(NoteSeverity::Changed, &path, span, text);
            }
        }

        crate::overrides::apply(node, name, &mut table, &mut self.secrets, self.report);
        table.sort();
        Some(table)
    }

    /// Writes `image` or `build`, and returns whether the service is a container, which a `provider` replaces.
    fn convert_image(
        &mut self,
        fields: &mut Fields<'_>,
        name: &str,
        span: SourceSpan,
        node: &Node,
        table: &mut Table,
    ) -> bool {
        let image = fields.string("image", self.report);
        if let Some(entry) = fields.take("build") {
            let build = self.convert_build(entry, &fields.key("build"), name);
            table.tables.push(("build", false, build));
            return true;
        }

        if let Some(build) = image.as_deref().and_then(|image| self.convert_shared_build(image, name, span)) {
            table.tables.push(("build", false, build));
        } else if let Some(image) = &image {
            let is_pulled = node.get_string("pull_policy").is_some_and(|policy| policy == "always");
            let kept_image = if is_pulled { None } else { self.keep_shared_image(image, name, span) };
            table.set("image", Item::text(kept_image.as_ref().unwrap_or(image)));
        } else if let Some(provider) = fields.take("provider") {
            let remark = Section::Service.key("provider").map_or("", |key| key.remark);
            self.report.note(
                NoteSeverity::ToDo,
                &fields.key("provider"),
                provider.key_span,
                format!("not imported: {remark}"),
            );
        } else {
            // The conversion continues, because an error in another key, such as a misspelling, may be the cause.
            let message = format!("`{}` has no `image` and no `build`", printable(name));
            self.report.error(span, Kind::Missing, message, Some("write `image: NAME`"));
            return true;
        }

        image.is_some()
    }
}
