//! Converts the `build` of a service to `[service.build]`.

use orca_config::toml::Kind;

use super::Converter;
use crate::keys::Section;
use crate::load::{format_path, join};
use crate::problem::printable;
use crate::reader::{Fields, NoteSeverity};
use crate::secret::{is_secret, is_secret_part};
use crate::volumes::Source;
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Text, Value};

impl Converter<'_> {
    pub(super) fn convert_build(&mut self, entry: &Entry, key: &str, service: &str) -> Table {
        let mut fields = Fields::new(&entry.node, Section::Build, key, self.report);
        let mut table = Table::default();
        let context = fields.string("context", self.report).unwrap_or_default();
        if context.contains("://") || context.starts_with("git@") {
            // A Git context has the form `URL#BRANCH:DIRECTORY`.
            let (url, fragment) = context.split_once('#').unwrap_or((&context, ""));
            let (branch, path) = fragment.split_once(':').unwrap_or((fragment, ""));
            for (name, value) in [("repo", url), ("branch", branch), ("path", path)] {
                if !value.is_empty() {
                    table.set(name, Item::text(value));
                }
            }
            if branch.is_empty() {
                let text = "the branch `main` is built: for another, append `#BRANCH` to the URL";
                self.report.note(NoteSeverity::Changed, &fields.key("context"), entry.key_span, text);
            }
        } else {
            // The context is relative to the file that specifies it.
            let span = entry.node.get("context").map_or(entry.node.span, |node| node.span);
            let path = match join(self.mounts.directory(span), &context) {
                path if path.is_empty() => ".".to_owned(),
                path if path.starts_with('~') => self.mounts.files.absolute(&path),
                path => format_path(&path),
            };
            table.set("path", Item::text(path));
        }

        for name in ["dockerfile", "target"] {
            if let Some(value) = fields.string(name, self.report) {
                table.set(name, Item::text(value));
            }
        }

        if let Some(inline) = fields.take("dockerfile_inline") {
            // This is an error and not a note, because omitting the key would build another Dockerfile.
            let hint = "save it as a file, and name that in `dockerfile`";
            self.report.error(inline.key_span, Kind::Value, "`dockerfile_inline` is not supported", Some(hint));
        }

        let args = fields.take("args").map(|args| self.build_args(&args.node, &fields.key("args")));
        let secrets =
            fields.take("secrets").map(|entry| self.build_secrets(&entry.node, &fields.key("secrets"), service));
        for (name, entries) in [("args", args), ("secrets", secrets)] {
            if let Some(entries) = entries.filter(|entries| !entries.is_empty()) {
                table.set(name, Item::Table(entries));
            }
        }

        fields.finish(self.report);
        table
    }

    fn build_args(&mut self, args: &Node, key: &str) -> Vec<(String, Item)> {
        let Some(entries) = args.map() else {
            self.report.expected(args, "a mapping or a list of strings");
            return Vec::new();
        };

        let mut converted = Vec::new();
        for Entry { key: name, key_span, node } in entries {
            let value = match &node.value {
                Value::Text(text) => Some(text.expanded()),
                // As in Compose, the Dockerfile's default applies if the variable is not set.
                Value::Null => (self.variable)(name),
                Value::List(_) | Value::Map(_) => {
                    self.report.expected(node, "a string");
                    None
                }
            };

            let Some(value) = value else { continue };
            let has_secret = is_secret(name) || node.text().is_some_and(|text| text.parts.iter().any(is_secret_part));
            if has_secret && !value.is_empty() {
                let text = format!(
                    "`{}` is stored in plain text, in the service and in its image: use the build's `secrets` for a secret",
                    printable(name)
                );
                self.report.note(NoteSeverity::ToDo, key, *key_span, text);
            }

            converted.push((name.clone(), Item::text(value)));
        }

        converted
    }

    fn build_secrets(&mut self, secrets: &Node, key: &str, service: &str) -> Vec<(String, Item)> {
        let Value::List(items) = &secrets.value else {
            self.report.expected(secrets, "a list");
            return Vec::new();
        };

        let mut converted = Vec::new();
        for item in items {
            let source = item.text().map(Text::expanded).or_else(|| item.get_string("source")).unwrap_or_default();
            let Some(Source::Secret(name, value)) = self.mounts.secrets.get(&source) else {
                let message = "this name is not defined in the top-level `secrets`";
                self.report.error(item.span, Kind::Missing, message, Some("define it there"));
                continue;
            };
            let reference = self.secrets.reference(name, value.as_deref(), service);
            self.mounts.unused_declarations.remove(&format!("secrets.{source}"));
            for option in
                item.map().unwrap_or_default().iter().filter(|entry| entry.key != "source" && entry.key != "target")
            {
                let text = format!("`{}` is ignored: set it in the Dockerfile's `--mount`", printable(&option.key));
                self.report.note(NoteSeverity::Changed, key, option.key_span, text);
            }
            converted.push((item.get_string("target").unwrap_or(source), Item::text(reference)));
        }

        converted
    }
}
