//! Converts one Compose service to a `[[service]]` or a `[[job]]`.

mod build;
mod container;
mod gpu;
mod health;
mod scale;

use std::collections::{BTreeMap, BTreeSet};

use orca_config::toml::Kind;

use crate::keys::Section;
use crate::load::{join, written};
use crate::problem::{SourceSpan, printable};
use crate::proxy::{self, Proxy, Route};
use crate::reader::{Fields, Report, Weight};
use crate::secret::{Secrets, can_stay_a_file};
use crate::variables::assignments;
use crate::volumes::Mounts;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Text, Value};
use crate::{PathKind, label, ports};

/// The generated keys that a `[[job]]` cannot have.
const NOT_OF_JOBS: [&str; 8] = ["aliases", "deploy", "domain", "domains", "expose", "port", "readiness", "replicas"];

/// A variable of a service's environment.
#[derive(Debug, Clone)]
pub struct Variable {
    /// `None` if the value should come from the shell and is not set there.
    pub text: Option<Text>,
    pub order: usize,
    /// In an `env_file`, which stays as it is.
    pub is_in_file: bool,
}

pub struct Converter<'a> {
    pub project: &'a str,
    /// Reads a variable from the environment or `.env`.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// The ports at which services call each other.
    pub called: BTreeMap<String, u16>,
    pub jobs: BTreeSet<String>,
    pub has_one_site: bool,
    /// Services of profiles that were not selected.
    pub left_out: BTreeSet<String>,
    pub names: BTreeSet<String>,
    /// The aliases of each service.
    pub aliases: BTreeMap<String, Vec<String>>,
    pub environments: &'a BTreeMap<&'a str, BTreeMap<String, Variable>>,
    pub proxy: Proxy,
    pub secrets: Secrets,
    pub mounts: Mounts<'a>,
    pub report: &'a mut Report,
}

impl Converter<'_> {
    pub fn service(&mut self, name: &str, at: SourceSpan, node: &Node) -> Option<Table> {
        let path = format!("services.{name}");
        let mut fields = Fields::of(node, Section::Service, &path, self.report);
        let is_job = self.jobs.contains(name);
        let ours = label(name);
        let mut table = Table::default();
        table.set("name", Item::text(&ours));
        if ours != name {
            self.report.note(
                Weight::Changed,
                &path,
                at,
                format!("renamed to `{ours}`: other services must use that name"),
            );
        }
        let _ = fields.take("profiles"); // Decided already.
        let image = self.image(&mut fields, name, at, &mut table)?;
        let mut deploy = Table::default();
        let route = if is_job { Route::default() } else { self.route(node, &fields.key("labels"), at) };
        route.write(&ours, &mut table, &mut self.secrets);
        let around = ports::PortContext {
            name: &ours,
            image: &image,
            called_at: self.called.get(name).copied(),
            domains: route.domains,
            proxied_port: proxy::port(node),
            has_host_network: node.get("network_mode").and_then(Node::text).is_some_and(|mode| mode.flat() == "host"),
            domain: self.domain(&ours),
            is_job,
        };
        let port = ports::convert(&mut fields, &around, &mut table, self.report);
        self.process(&mut fields, name, &mut table);
        self.container(&mut fields, &mut table);
        self.privileges(&mut fields, &mut table);
        self.kernel(&mut fields, &mut table);
        self.networks(&mut fields, name, &mut table);
        self.environment(&mut fields, name, &mut table);
        self.dependencies(&mut fields, &mut table);
        self.readiness(&mut fields, name, port, is_job, &mut table, &mut deploy);
        self.deploy(&mut fields, is_job, &mut table, &mut deploy);
        self.mounts.volumes(&mut fields, &ours, &mut table, &mut self.secrets, self.report);
        self.mounts.contents(&mut fields, &ours, &mut table, &mut self.secrets, self.report);
        fields.finish(self.report);
        if !deploy.lines.is_empty() {
            let entries = deploy.lines.into_iter().map(|line| (line.key, line.item)).collect();
            table.set_table("deploy", entries);
        }
        if is_job {
            for key in table.retain(|key| !NOT_OF_JOBS.contains(&key)) {
                let text = format!("a job cannot have `{key}`: it runs to completion");
                self.report.note(Weight::Changed, &path, at, text);
            }
        }
        table.sort();
        Some(table)
    }

    /// The service's route behind Traefik or nginx-proxy, unless it would lose a restriction.
    fn route(&mut self, service: &Node, key: &str, at: SourceSpan) -> Route {
        let route = self.proxy.route(service).unwrap_or_else(|reason| {
            let text = format!(
                "its route is not imported, because {reason}. To publish it, set `domain` in service.toml, and \
                 restrict it with `basic_auth` or `allow`"
            );
            self.report.note(Weight::ToDo, key, at, text);
            Route::default()
        });
        for name in &route.omitted {
            let text = format!("the middleware `{name}` is omitted: see the keys `headers`, `compress` and `max_body`");
            self.report.note(Weight::ToDo, key, at, text);
        }
        route
    }

    /// A domain that is unique to the project. A project's only site uses the project's name.
    fn domain(&self, service: &str) -> String {
        let host = |name: &str| name.replace('_', "-");
        match self.has_one_site || service == self.project {
            true => format!("{}.localhost", host(self.project)),
            false => format!("{}.{}.localhost", host(service), host(self.project)),
        }
    }

    fn image(&mut self, fields: &mut Fields<'_>, name: &str, at: SourceSpan, table: &mut Table) -> Option<String> {
        let image = fields.word("image", self.report);
        if let Some(entry) = fields.take("build") {
            let build = self.build(entry, &fields.key("build"), name);
            table.tables.push(("build", false, build));
            if image.is_some() {
                self.report.note(Weight::NotNeeded, &fields.key("image"), at, "Orca names the images that it builds");
            }
            return Some(image.unwrap_or_default());
        }
        if let Some(image) = &image {
            table.set("image", Item::text(image));
        } else if let Some(provider) = fields.take("provider") {
            let why = Section::Service.key("provider").map_or("", |key| key.remark);
            self.report.note(Weight::ToDo, &fields.key("provider"), provider.key_at, format!("not imported: {why}"));
        } else {
            // The remaining keys may explain why.
            let message = format!("`{}` has no `image` and no `build`", printable(name));
            self.report.fault(at, Kind::Missing, message, Some("write `image: NAME`"));
            return Some(String::new());
        }
        image
    }

    fn environment(&mut self, fields: &mut Fields<'_>, name: &str, table: &mut Table) {
        let _ = fields.take("environment"); // It has been read with those of the files.
        if let Some(entry) = fields.take("env_file") {
            let paths = self.env_files(entry, &fields.key("env_file"));
            if !paths.is_empty() {
                table.set("env_file", Item::texts(paths));
            }
        }
        let Some(environment) = self.environments.get(name) else { return };
        let mut variables: Vec<(&String, &Variable)> = environment.iter().collect();
        variables.sort_by_key(|(_, variable)| variable.order);
        let mut entries = Vec::new();
        for (variable, Variable { text, is_in_file, .. }) in variables {
            let Some(text) = text else { continue };
            let value = match self.secrets.of_variable(variable, text, name) {
                Some(reference) => reference,
                None => self.secrets.of_value(variable, text, name),
            };
            if !is_in_file {
                entries.push((variable.clone(), Item::text(value)));
            }
        }
        table.set_table("env", entries);
    }

    fn env_files(&mut self, entry: &Entry, key: &str) -> Vec<String> {
        let Value::List(items) = &entry.node.value else { return Vec::new() };
        let mut paths = Vec::new();
        for item in items {
            let (path, is_required) = match &item.value {
                Value::Text(text) => (Some(text.flat()), true),
                _ => {
                    let mut fields = Fields::of(item, Section::EnvFile, key, self.report);
                    let path = fields.word("path", self.report);
                    let is_required = fields.bool("required", self.report).unwrap_or(true);
                    fields.finish(self.report);
                    (path, is_required)
                }
            };
            let Some(path) = path else { continue };
            let directory = self.mounts.read.get(item.at.file).map_or("", |read| &read.directory);
            let path = join(directory, &path);
            if self.mounts.files.kind(&path) == PathKind::Missing {
                let shown = printable(&path);
                let (weight, text) = match is_required {
                    true => (Weight::ToDo, format!("{shown} does not exist yet; `orca deploy` reads it")),
                    false => (Weight::Changed, format!("{shown} is skipped: it is optional and does not exist")),
                };
                self.report.note(weight, key, item.at, text);
                if !is_required {
                    continue;
                }
            }
            // Read errors have already been reported.
            let source = self.mounts.files.read(&path).map(|source| source.text).unwrap_or_default();
            let pairs = assignments(&source, &|_| None).unwrap_or_default();
            if can_stay_a_file(&source, &pairs) {
                paths.push(written(&path));
            } else {
                let text = format!(
                    "the variables of {} are copied to `env`, because some look like secrets or \
                         use syntax that only Compose reads",
                    printable(&path)
                );
                self.report.note(Weight::Changed, key, item.at, text);
            }
        }
        paths
    }
}
