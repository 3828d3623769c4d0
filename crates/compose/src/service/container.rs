//! Converts the process settings, container options and host privileges of a service.

use orca_config::toml::Kind;
use orca_model::spec::Service;
use orca_model::spec::container::is_non_default_capability;
use orca_model::spec::device::Device;

use super::Converter;
use crate::keys::Section;
use crate::ports::{HTTP_PORT, image_port};
use crate::problem::printable;
use crate::reader::{Fields, NoteSeverity};
use crate::secret::is_secret_part;
use crate::units::{bytes, memory};
use crate::write::{Item, Table};
use crate::yaml::{Entry, Node, Text, Value};

impl Converter<'_> {
    /// Leaves `${NAME}` in a shell command, except where a service file would substitute it from `.env`, and where it is
    /// deployed as `$NAME`. `deployed_form` selects the same command of a deployed service.
    pub(super) fn keep_shell_variables(
        &mut self,
        name: &str,
        arguments: &mut Vec<String>,
        deployed_form: impl Fn(&Service) -> Option<&Vec<String>>,
    ) {
        if self.request.is_for_service_file {
            return unbrace_shell_variables(arguments, &|variable| (self.variable)(variable).is_some());
        }

        let name = crate::label(name);
        let deployed = &self.request.deployed;
        let mut unbraced = arguments.clone();
        unbrace_shell_variables(&mut unbraced, &|_| true);
        if unbraced != *arguments
            && deployed.has_earlier_conversion(&name)
            && deployed.service(&name).and_then(deployed_form) == Some(&unbraced)
        {
            *arguments = unbraced;
            self.service_record(&name).runtime.is_converted_as_new = false;
        }
    }

    /// Converts the settings for starting and stopping the process.
    pub(super) fn convert_process(&mut self, fields: &mut Fields<'_>, name: &str, table: &mut Table) {
        for key in ["entrypoint", "command"] {
            if let Some(mut arguments) = self.arguments(fields, key, name) {
                self.keep_shell_variables(name, &mut arguments, |spec| match key {
                    "command" => Some(&spec.command),
                    _ => spec.container.entrypoint.as_ref(),
                });
                table.set(key, Item::texts(arguments));
            }
        }

        // The kernel accepts an underscore, but Orca does not. Other services resolve both spellings.
        if let Some(hostname) = fields.string("hostname", self.report) {
            table.set("hostname", Item::text(hostname.replace('_', "-")));
        }

        for key in ["user", "working_dir", "stop_signal"] {
            if let Some(value) = fields.string(key, self.report) {
                table.set(key, Item::text(value));
            }
        }

        for key in ["init", "read_only"] {
            if let Some(enabled) = fields.bool(key, self.report) {
                table.set(key, Item::Bool(enabled));
            }
        }

        self.convert_input(fields, name, table);

        let Some(entry) = fields.take("pull_policy") else { return };
        let policy = entry.node.text().map(Text::expanded).unwrap_or_default();
        match policy.as_str() {
            "missing" | "if_not_present" => table.set("pull_policy", Item::text("missing")),
            "always" | "never" => table.set("pull_policy", Item::text(policy)),
            other => {
                let text =
                    format!("`{}` is not supported: use `orca redeploy` to pull the image again", printable(other));
                self.report.note(NoteSeverity::ToDo, &fields.key("pull_policy"), entry.key_span, text);
            }
        }
    }

    /// Under Compose, either key keeps a shell from exiting. A deployed service that runs without them stays unchanged.
    fn convert_input(&mut self, fields: &mut Fields<'_>, name: &str, table: &mut Table) {
        let flags = ["stdin_open", "tty"].map(|key| fields.bool(key, self.report));
        let deployed = &self.request.deployed;
        let applies = deployed.service(&crate::label(name)).is_none_or(|service| service.container.stdin_open);

        if flags.contains(&Some(true)) && applies {
            table.set("stdin_open", Item::Bool(true));
        }
    }

    /// Reads a command. A list is used unchanged, and a string is split by shell rules.
    fn arguments(&mut self, fields: &mut Fields<'_>, key: &str, name: &str) -> Option<Vec<String>> {
        let entry = fields.take(key)?;
        match &entry.node.value {
            Value::Text(text) => {
                let line = self.secrets.convert_argument(text, name);
                let words = split_words(&line);
                if words.is_none() {
                    let hint = "write it as a list: [\"sh\", \"-c\", \"...\"]";
                    self.report.error(
                        entry.node.span,
                        Kind::Value,
                        "a quote in this command is never closed",
                        Some(hint),
                    );
                }

                let (words, rest) = words?;
                if !rest.is_empty() {
                    let text = "as in Compose, the command ends at the first `;`, `&`, `|`, `<` or `>`: to use them, \
                         run it with `sh -c`";
                    self.report.note(NoteSeverity::ToDo, &fields.key(key), entry.node.span, text);
                }
                Some(words)
            }
            _ => {
                let texts = fields.texts(key, self.report);
                Some(texts.into_iter().map(|(text, _)| self.secrets.convert_argument(text, name)).collect())
            }
        }
    }

    /// Converts the container options other than the process settings.
    pub(super) fn convert_container(&mut self, fields: &mut Fields<'_>, table: &mut Table) {
        let tmpfs = fields.texts("tmpfs", self.report);
        if !tmpfs.is_empty() {
            table.set("tmpfs", Item::texts(tmpfs.iter().map(|(text, _)| text.expanded())));
        }

        if let Some(size) = fields.parse("shm_size", self.report, "a size such as 64m", bytes) {
            table.set("shm_size", memory(size));
        }

        if let Some(entry) = fields.take("ulimits") {
            let limits = self.convert_ulimits(entry);
            table.set("ulimits", Item::Table(limits));
        }

        for (key, value_kind) in [("extra_hosts", "address"), ("labels", "value")] {
            let Some(entry) = fields.take(key) else { continue };
            let path = fields.key(key);
            let mut pairs = self.convert_mapping(entry, &path, value_kind);
            let original_count = pairs.len();
            pairs.retain(|(name, _)| !name.starts_with("traefik."));
            if pairs.len() < original_count {
                let text = "Orca's proxy replaces Traefik: HTTP routers become `domain` and `routes`, and the labels \
                     are removed";
                self.report.note(NoteSeverity::Changed, &path, entry.key_span, text);
            }
            if !pairs.is_empty() {
                table.set_table(if key == "labels" { "labels" } else { "extra_hosts" }, pairs);
            }
        }

        self.convert_logging(fields, table);
    }

    /// Converts a mapping of strings. `value_kind` names the values in an error message.
    fn convert_mapping(&mut self, entry: &Entry, path: &str, value_kind: &str) -> Vec<(String, Item)> {
        let Some(entries) = entry.node.map() else {
            self.report.expected(&entry.node, "a mapping");
            return Vec::new();
        };

        let mut pairs = Vec::new();
        for Entry { key, node, .. } in entries {
            let text = match &node.value {
                Value::Text(text) => text.expanded(),
                Value::Null => String::new(),
                Value::List(_) | Value::Map(_) => {
                    self.report.expected(node, &format!("a {value_kind}"));
                    continue;
                }
            };
            if node.text().is_some_and(|text| text.parts.iter().any(is_secret_part)) {
                let text = "a secret appears here in plain text: service.toml does not support secret \
                         references in this key";
                self.report.note(NoteSeverity::ToDo, path, node.span, text);
            }
            pairs.push((key.clone(), Item::text(text)));
        }

        pairs
    }

    fn convert_ulimits(&mut self, entry: &Entry) -> Vec<(String, Item)> {
        let Some(entries) = entry.node.map() else {
            self.report.expected(&entry.node, "a mapping");
            return Vec::new();
        };

        let mut limits = Vec::new();
        for Entry { key, node, .. } in entries {
            let item = match node.map() {
                None => self.parse_ulimit(key, node),
                Some(soft_and_hard) => {
                    let soft_and_hard: Vec<(String, Item)> = soft_and_hard
                        .iter()
                        .filter_map(|entry| Some((entry.key.clone(), self.parse_ulimit(key, &entry.node)?)))
                        .collect();
                    Some(Item::Table(soft_and_hard))
                }
            };
            limits.extend(item.map(|item| (key.clone(), item)));
        }

        limits
    }

    fn parse_ulimit(&mut self, name: &str, node: &Node) -> Option<Item> {
        let text = node.text().map(Text::expanded).unwrap_or_default();
        let item = match text.trim() {
            // This is the maximum number of open files that both the kernel and Orca allow.
            "-1" | "unlimited" if name == "nofile" => Some(Item::Integer(1 << 20)),
            "-1" | "unlimited" => Some(Item::Integer(u32::MAX.into())),
            number => number.parse().ok().map(Item::Integer),
        };

        if item.is_none() {
            self.report.error(node.span, Kind::Value, "expected a number for this limit", None);
        }
        item
    }

    fn convert_logging(&mut self, fields: &mut Fields<'_>, table: &mut Table) {
        let Some(entry) = fields.take("logging") else { return };
        let mut logging = Fields::new(&entry.node, Section::Logging, &fields.key("logging"), self.report);
        let driver = logging.string("driver", self.report);
        if let Some(driver) = driver.filter(|driver| !matches!(driver.as_str(), "json-file" | "local")) {
            let remark = Section::Logging.key("driver").map_or("", |key| key.remark);
            let text = format!("`{}`: {remark}", printable(&driver));
            self.report.note(NoteSeverity::ToDo, &logging.key("driver"), entry.key_span, text);
        }

        let mut log = Vec::new();
        if let Some(options) = logging.take("options") {
            for Entry { key, key_span, node } in options.node.map().unwrap_or_default() {
                let text = node.text().map(Text::expanded).unwrap_or_default();
                let item = match key.as_str() {
                    "max-size" => bytes(&text).map(|size| ("max_size", memory(size))),
                    "max-file" => text.parse().ok().map(|count| ("max_files", Item::Integer(count))),
                    _ => None,
                };
                match item {
                    Some((name, item)) => log.push((name.to_owned(), item)),
                    None => {
                        let text = "not imported: only the size and number of log files can be set";
                        self.report.note(
                            NoteSeverity::ToDo,
                            &format!("{}.{key}", logging.key("options")),
                            *key_span,
                            text,
                        );
                    }
                }
            }
        }

        logging.finish(self.report);
        if !log.is_empty() {
            table.set("log", Item::Table(log));
        }
    }

    /// Converts the privileges that only an admin can grant.
    pub(super) fn convert_privileges(&mut self, fields: &mut Fields<'_>, table: &mut Table) {
        for key in ["cap_add", "cap_drop"] {
            let names = fields.texts(key, self.report);
            if !names.is_empty() {
                let names: Vec<String> = names.iter().map(|(text, _)| capability_name(text)).collect();
                if key == "cap_add" {
                    let special = names.iter().filter(|name| is_non_default_capability(name));
                    self.mounts.required_host_access.extend(special.map(|name| format!("cap:{name}")));
                }
                table.set(key, Item::texts(names));
            }
        }

        if fields.bool("privileged", self.report) == Some(true) {
            table.set("privileged", Item::Bool(true));
            self.mounts.required_host_access.insert("privileged".to_owned());
        }

        let Some(entry) = fields.take("network_mode") else { return };
        let key = fields.key("network_mode");
        match entry.node.text().map(Text::expanded).as_deref() {
            Some("host") => {
                table.set("network", Item::text("host"));
                self.mounts.required_host_access.insert("network".to_owned());

                let image = table.lines.iter().find(|line| line.key == "image").map(|line| &line.item);
                if matches!(image, Some(Item::Text(image)) if image_port(image) == Some((HTTP_PORT, true))) {
                    let text = "this server cannot listen on ports 80 and 443 of the host, because Orca's proxy has \
                                them, and ports on 127.0.0.1 are not opened; if it is a reverse proxy, remove it and \
                                run `orca deploy --domain SERVICE=DOMAIN`";
                    self.report.note(NoteSeverity::ToDo, &key, entry.key_span, text);
                }
            }
            Some("bridge" | "default") => {
                let remark = Section::Service.key("networks").map_or("", |key| key.remark);
                self.report.note(NoteSeverity::NotNeeded, &key, entry.key_span, remark);
            }
            // `networks` converts `none`, and `dropped` reports the other modes.
            Some(_) => {}
            None => self.report.expected(&entry.node, "a string"),
        }
    }

    /// Writes the service's aliases, marks the keys that declare them as consumed, and reports other network settings.
    pub(super) fn convert_networks(&mut self, fields: &mut Fields<'_>, service: &str, table: &mut Table) {
        if let Some(aliases) = self.aliases.remove(service) {
            table.set("aliases", Item::texts(aliases));
        }

        fields.string("container_name", self.report);
        let Some(entry) = fields.take("networks") else { return };
        let key = fields.key("networks");
        let Some(networks) = entry.node.map() else { return self.report.expected(&entry.node, "a list or a mapping") };
        let remark = Section::Service.key("networks").map_or("", |key| key.remark);
        self.report.note(NoteSeverity::NotNeeded, &key, entry.key_span, remark);

        for Entry { key: name, node, .. } in networks {
            let mut network = Fields::new(node, Section::ServiceNetwork, &format!("{key}.{name}"), self.report);
            network.texts("aliases", self.report);
            network.finish(self.report);
        }
    }

    /// Converts `devices` and `sysctls`.
    pub(super) fn convert_devices_and_sysctls(&mut self, fields: &mut Fields<'_>, table: &mut Table) {
        if let Some(entry) = fields.take("devices") {
            let Value::List(items) = &entry.node.value else { return self.report.expected(&entry.node, "a list") };
            let mut devices = Vec::new();
            for item in items {
                let parts = ["source", "target", "permissions"].map(|key| item.get_string(key));
                let text = item
                    .text()
                    .map_or_else(|| parts.into_iter().flatten().collect::<Vec<_>>().join(":"), Text::expanded);
                let text = text.replace("/:", ":").trim_end_matches('/').to_owned();
                if Device::of(&text).is_valid() {
                    self.mounts.required_host_access.insert(format!("device:{}", Device::of(&text).host));
                    devices.push(text);
                } else {
                    let note = format!("`{}` is omitted: only paths below /dev can be mapped", printable(&text));
                    self.report.note(NoteSeverity::ToDo, &fields.key("devices"), item.span, note);
                }
            }

            if !devices.is_empty() {
                table.set("devices", Item::texts(devices));
            }
        }

        if let Some(entry) = fields.take("sysctls") {
            let pairs = self.convert_mapping(entry, &fields.key("sysctls"), "value");
            self.mounts.required_host_access.extend(pairs.iter().map(|(name, _)| format!("sysctl:{name}")));
            table.set_table("sysctls", pairs);
        }
    }
}

fn capability_name(text: &Text) -> String {
    text.expanded().to_uppercase().trim_start_matches("CAP_").to_owned()
}

/// Splits a command as Compose does, and returns the text from the first unquoted operator on. Unlike in a shell, `#`
/// starts no comment, and `\n` and `\t` are control characters.
fn split_words(line: &str) -> Option<(Vec<String>, &str)> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.char_indices();
    let mut rest = "";
    while let Some((position, c)) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => word.get_or_insert_default().push(match chars.next()?.1 {
                'n' => '\n',
                't' => '\t',
                other => other,
            }),
            _ if Some(c) == quote => quote = None,
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                quote = Some(c);
            }
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                // In `2>`, the number is part of the operator.
                word = word.filter(|word| c != '>' || !word.starts_with(|c: char| c.is_ascii_digit()));
                rest = &line[position..];
                break;
            }
            _ => word.get_or_insert_default().push(c),
        }
    }

    words.extend(word);
    quote.is_none().then_some((words, rest))
}

/// Rewrites `${NAME}` as `$NAME` in shell commands, for the selected names.
fn unbrace_shell_variables(arguments: &mut [String], is_selected: &dyn Fn(&str) -> bool) {
    let Some(position) = arguments.iter().position(|argument| argument == "-c") else { return };

    for argument in &mut arguments[position + 1..] {
        let mut text = String::new();
        let mut rest = argument.as_str();
        while let Some(position) = rest.find("${") {
            let inner = &rest[position + 2..];
            let length = inner.find(|c| !is_variable_name_char(c)).unwrap_or(inner.len());
            let can_drop_braces =
                inner[length..].strip_prefix('}').is_some_and(|after| !after.starts_with(is_variable_name_char));
            text.push_str(&rest[..position]);
            if length > 0 && can_drop_braces && is_selected(&inner[..length]) {
                text.push('$');
                text.push_str(&inner[..length]);
                rest = &inner[length + 1..];
            } else {
                text.push_str("${");
                rest = inner;
            }
        }

        text.push_str(rest);
        *argument = text;
    }
}

fn is_variable_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
