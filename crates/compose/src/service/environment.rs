//! Converts the `environment` and the `env_file` of a service.

use orca_model::collections::{SortedMap, StableSort as _};

use super::Converter;
use crate::PathKind;
use crate::environment::{Variable, recorded_env_file};
use crate::inputs::unrecorded::{UNSET_VARIABLE, report_lost_setting, unrecorded_service};
use crate::keys::Section;
use crate::load::{format_path, join};
use crate::problem::{SourceSpan, printable};
use crate::reader::{Fields, NoteSeverity};
use crate::secret::can_keep_env_file;
use crate::variables::assignments;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Value};

impl Converter<'_> {
    pub(super) fn convert_environment(&mut self, fields: &mut Fields<'_>, name: &str, table: &mut Table) {
        // This key was read earlier, together with the env files.
        let _ = fields.take("environment");
        if let Some(entry) = fields.take("env_file") {
            let paths = self.env_files(entry, &fields.key("env_file"), name);
            if !paths.is_empty() {
                table.set("env_file", Item::texts(paths));
            }
        }

        let Some(environment) = self.environments.get(name) else { return };
        let mut variables: Vec<(&String, &Variable)> = environment.iter().collect();
        variables.stable_sort_by_key(|(_, variable)| variable.order);

        let unrecorded = unrecorded_service(self.request, name);
        let mut entries = Vec::new();
        for (variable_name, variable) in variables {
            let location = variable.location(name, variable_name);
            let value = variable.text.as_ref().map(|text| {
                let reference = self.secrets.convert_secret_variable(text, location);
                reference.unwrap_or_else(|| self.secrets.convert_variable(text, location))
            });

            if let Some(span) = variable.unset_reference
                && let Some(deployed) = unrecorded.and_then(|service| service.env.get(variable_name))
                && value != Some(deployed.to_string())
            {
                let setting = format!("value of {variable_name}");
                report_lost_setting(self.report, span, &setting, UNSET_VARIABLE);
            }

            if let Some(value) = value.filter(|_| !variable.is_in_env_file) {
                entries.push((variable_name.clone(), Item::text(value)));
            }
        }

        table.set_table("env", entries);
    }

    /// The files that service.toml refers to. The variables of the others are copied to `env`.
    fn env_files(&mut self, entry: &Entry, key: &str, service: &str) -> Vec<String> {
        let Value::List(items) = &entry.node.value else { return Vec::new() };
        let mut paths = Vec::new();
        for item in items {
            let (path, is_required) = match &item.value {
                Value::Text(text) => (Some(text.expanded()), true),
                _ => {
                    let mut fields = Fields::new(item, Section::EnvFile, key, self.report);
                    let path = fields.string("path", self.report);
                    let is_required = fields.bool("required", self.report).unwrap_or(true);
                    fields.finish(self.report);
                    (path, is_required)
                }
            };

            let Some(path) = path else { continue };
            let path = join(self.mounts.directory(item.span), &path);
            let display_path = printable(&path);
            if self.mounts.files.kind(&path) == PathKind::Missing {
                if recorded_env_file(self.request, &path).is_some() {
                    continue;
                }

                self.check_unrecorded_env_file(service, &display_path, item.span);
                if !is_required || self.request.drop_missing_inputs {
                    let reason = if is_required { "it does not exist" } else { "it is optional and does not exist" };
                    self.report.note(
                        NoteSeverity::Changed,
                        key,
                        item.span,
                        format!("{display_path} is skipped: {reason}"),
                    );
                    continue;
                }

                let text = format!("{display_path} does not exist yet; `orca deploy` reads it");
                self.report.note(NoteSeverity::ToDo, key, item.span, text);
            }

            // Read errors have already been reported.
            let source = self.mounts.files.read_decoded(&path).map(|source| source.text).unwrap_or_default();
            let pairs = assignments(&source, &|_| None, self.budget).unwrap_or_default();
            if can_keep_env_file(&source, &pairs) {
                paths.push(format_path(&path));
            } else {
                let text = format!(
                    "the variables of {display_path} are copied to `env`, because some look like secrets or \
                     use syntax that only Compose reads"
                );
                self.report.note(NoteSeverity::Changed, key, item.span, text);
            }
        }

        paths
    }

    /// Refuses to drop variables of a deployed service that this missing file may have provided.
    fn check_unrecorded_env_file(&mut self, service: &str, path: &str, span: SourceSpan) {
        let Some(deployed) = unrecorded_service(self.request, service) else { return };
        let empty = SortedMap::new();
        let environment = self.environments.get(service).unwrap_or(&empty);

        if let Some(name) = deployed.env.keys().find(|name| !environment.contains_key(*name)) {
            report_lost_setting(self.report, span, &format!("value of {name}"), &format!("{path} is missing"));
        }
    }
}
