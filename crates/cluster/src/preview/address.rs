//! Finds the addresses of a project's services in text, and replaces them with those of its preview.
//!
//! A service's plain name (`db`) resolves within the caller's project, so it needs no change. Every other address would
//! connect the preview to the original: `db.shop`, a virtual address, a domain, or an exposed port on a node.

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::network;
use orca_model::spec::{Host, Service};
use orca_model::state::State;
use orca_model::template::{Template, argument_secrets};
use orca_rules::database::{self, Connection, is_host_character};

/// The search domain of containers.
pub(crate) const INTERNAL_DOMAIN: &str = ".orca.internal";

#[derive(Debug, Clone, Default)]
pub struct Addresses {
    /// The preview's host for each host of the original.
    hosts: SortedMap<String, String>,
    /// The preview's `host:port` for each port that the original exposes.
    ports: SortedMap<u16, String>,
    /// Hosts at which exposed ports are reached.
    nodes: SortedSet<String>,
    /// Hosts that stay within the preview.
    local_hosts: SortedSet<String>,
}

impl Addresses {
    /// `name` is the preview's name, and `project` its project.
    pub fn new(state: &State, from: &Label, name: &Label, project: &Label) -> Addresses {
        let mut addresses = Addresses::default();
        addresses.local_hosts.extend(["localhost", "127.0.0.1", "0.0.0.0", ""].map(str::to_owned));
        for (original, deployed) in state.services.iter().filter(|(original, _)| original.project == *from) {
            let service = &original.service;
            let copy = format!("{service}.{project}");
            addresses.local_hosts.extend([service.to_string(), copy.clone()]);
            addresses.hosts.insert(format!("{service}.{from}"), copy.clone());
            let address =
                deployed.address_index.and_then(|index| network::address(state.settings.service_cidr(), index));
            addresses.hosts.extend(address.map(|address| (address.to_string(), copy.clone())));
            for (port, exposure) in &deployed.spec().expose {
                addresses.ports.insert(port.number.get(), format!("{copy}:{}", exposure.to));
            }
            for route in &deployed.spec().routes {
                if let Host::Exact(host) = &route.host {
                    addresses.hosts.insert(host.clone(), format!("{}.{host}", name.hyphenated()));
                    addresses.nodes.insert(host.clone());
                }
            }
        }

        for node in state.nodes.values() {
            let host = node.address.rsplit_once(':').map_or(node.address.as_str(), |(host, _)| host);
            addresses.nodes.extend([host.to_lowercase(), node.name.to_lowercase()]);
        }

        addresses.nodes.extend(state.settings.domain.clone());
        addresses.nodes.extend(["host.docker.internal", "172.17.0.1"].map(str::to_owned));
        // In a container, these are the container itself.
        addresses.nodes.retain(|host| !addresses.local_hosts.contains(host));
        addresses
    }

    /// The text with the preview's addresses in place of the original's.
    pub fn rewrite(&self, text: &str) -> String {
        let mut rewritten = String::new();
        let mut position = 0;
        while let Some(start) = text[position..].find(is_host_character).map(|offset| position + offset) {
            let end = text[start..].find(|c| !is_host_character(c)).map_or(text.len(), |offset| start + offset);
            let before = &text[..start];
            let word = &text[start..end];
            let after = &text[end..];
            rewritten.push_str(&text[position..start]);
            let (replacement, consumed) = self.replace(before, word, after).unwrap_or((word, 0));
            rewritten.push_str(replacement);
            position = end + consumed;
        }

        rewritten + &text[position..]
    }

    /// The replacement of a word, and the number of bytes after the word that it replaces too.
    fn replace(&self, before: &str, word: &str, after: &str) -> Option<(&str, usize)> {
        let word = word.trim_end_matches('.').to_ascii_lowercase();
        let host = word.strip_suffix(INTERNAL_DOMAIN).unwrap_or(&word);
        let is_path = before.ends_with('/') && !before.ends_with("//");
        if is_path || before.ends_with("${") {
            return None;
        }

        let digits = after.strip_prefix(':').and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
        let exposed = digits.and_then(|digits| Some((self.ports.get(&digits.parse::<u16>().ok()?)?, digits.len() + 1)));
        if let Some((copy, consumed)) = exposed.filter(|_| self.nodes.contains(host)) {
            return Some((copy.as_str(), consumed));
        }

        let copy = self.hosts.get(host)?;
        // Email addresses are not rewritten. A URL is recognized by the colon of its scheme or password before the `@`.
        let is_mailbox = before.ends_with('@') && self.nodes.contains(host) && !last_word_has_colon(before);
        (!is_mailbox).then_some((copy.as_str(), 0))
    }

    /// Whether the text names a database that is not a service of the preview.
    pub fn has_external_database(&self, text: &str) -> bool {
        database::hosts(text).iter().any(|host| self.is_external(host))
    }

    /// Whether the host of an address is outside the preview.
    pub fn is_external(&self, address: &str) -> bool {
        !self.local_hosts.contains(database::host(address).trim_end_matches(INTERNAL_DOMAIN))
    }

    /// Rewrites the variables, commands and files of a service. Returns the names of those that changed.
    pub fn rewrite_service(&self, spec: &mut Service) -> SortedSet<String> {
        let mut changed = SortedSet::new();
        // An exposed port is recognized only together with its host.
        for Connection { host_variable, port_variable, address, .. } in database::connections(spec) {
            let rewritten = self.rewrite(&address.to_string());
            let is_exposed = rewritten != address.to_string() && self.ports.values().any(|copy| *copy == rewritten);
            if is_exposed
                && spec.env.contains_key(&port_variable)
                && let Some((host, port)) = rewritten.rsplit_once(':')
                && let (Ok(host), Ok(port)) = (host.parse::<Template>(), port.parse::<Template>())
            {
                changed.extend([host_variable.clone(), port_variable.clone()]);
                spec.env.extend([(host_variable, host), (port_variable, port)]);
            }
        }

        for (variable, value) in &mut spec.env {
            let rewritten = self.rewrite(&value.to_string()).parse::<Template>().ok();
            if let Some(rewritten) = rewritten.filter(|rewritten| rewritten != value) {
                *value = rewritten;
                changed.insert(variable.clone());
            }
        }

        let release = spec.release.iter_mut().flat_map(|release| &mut release.command);
        let commands = spec.command.iter_mut().chain(spec.container.entrypoint.iter_mut().flatten()).chain(release);
        let files = spec.container.files.iter_mut().map(|file| (file.path.clone(), &mut file.content));
        for (location, text) in commands.map(|argument| ("its command".to_owned(), argument)).chain(files) {
            let rewritten = self.rewrite(text);
            if rewritten != *text {
                *text = rewritten;
                changed.insert(location);
            }
        }

        changed
    }
}

fn last_word_has_colon(text: &str) -> bool {
    text.rsplit(char::is_whitespace).next().is_some_and(|word| word.contains(':'))
}

/// The variables, arguments and files of a service that contain a secret.
pub fn texts_with_secrets(spec: &Service) -> Vec<Template> {
    let release = spec.release.iter().flat_map(|release| &release.command);
    let files = spec.container.files.iter().map(|file| &file.content);
    let texts = spec.command.iter().chain(spec.container.entrypoint.iter().flatten()).chain(release).chain(files);
    let texts = texts.filter(|text| argument_secrets(text).next().is_some());
    let variables = spec.env.values().filter(|value| value.secrets().next().is_some()).cloned();
    variables.chain(texts.map(|text| Template::parse_stored_argument(text))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::deploy;

    fn addresses() -> Addresses {
        let mut state = State::default();
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 80\ndomains = [\"shop.test\"]\n\
            [[service]]\nname = \"db\"\nimage = \"b\"\nexpose = [\"5433:5432/tcp\"]\n";
        deploy(&mut state, "shop", text);
        let [from, name, project] = ["shop", "pr", "shop-pr"].map(|text| Label::new(text).unwrap());
        Addresses::new(&state, &from, &name, &project)
    }

    #[test]
    fn addresses_of_the_original_are_replaced_and_similar_text_is_not() {
        let addresses = addresses();
        for (text, expected) in [
            ("postgres://u:${secrets.PW}@db.shop:5432/x", "postgres://u:${secrets.PW}@db.shop-pr:5432/x"),
            ("host=DB.Shop.orca.internal. port=5432", "host=db.shop-pr port=5432"),
            ("https://shop.test/a,api.shop", "https://pr.shop.test/a,api.shop-pr"),
            ("u:p@shop.test:5433/x host.docker.internal:5433", "u:p@db.shop-pr:5432/x db.shop-pr:5432"),
        ] {
            assert_eq!(addresses.rewrite(text), expected);
        }

        for text in ["db:5432", "db.shop2", "mydb.shop", "db.shop.example", "/etc/db.shop", "ops@shop.test", "x:5433"] {
            assert_eq!(addresses.rewrite(text), text);
        }
    }

    #[test]
    fn only_database_urls_that_leave_the_preview_are_external() {
        let addresses = addresses();
        for text in ["postgres://u:a/b@rds.example/x", "jdbc:mysql://10.0.0.9:3306/x", "mongodb+srv://a.example"] {
            assert!(addresses.has_external_database(text), "{text}");
        }
        for text in ["postgres://u:p@db/x", "redis://db.shop-pr:1", "postgres:///x", "https://rds.example", "word"] {
            assert!(!addresses.has_external_database(text), "{text}");
        }
    }

    #[test]
    fn a_database_is_recognized_without_a_url() {
        let addresses = addresses();
        for text in [
            "rds.example:5432",
            "app:pw@tcp(10.0.0.9:3306)/app",
            "host=rds.example dbname=app",
            "Server=tcp:sql.example,1433;Database=app",
            "export PGHOST='rds.example'",
        ] {
            assert!(addresses.has_external_database(text), "{text}");
        }

        for text in ["db:5432", "0.0.0.0:6379", "u:5432@db", "host=db dbname=x", "host=a.test", "SMTP_HOST=a.test"] {
            assert!(!addresses.has_external_database(text), "{text}");
        }
    }

    #[test]
    fn variables_with_a_common_prefix_are_one_connection() {
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\n[service.env]\nPGHOST = \"shop.test\"\n\
            PGPORT = \"5433\"\nPGPASSWORD = \"${secrets.PW}\"\nSMTP_HOST = \"${secrets.MAIL}\"\n";
        let mut spec = put("shop", text).services.into_values().next().unwrap();
        assert_eq!(Vec::from_iter(addresses().rewrite_service(&mut spec)), ["PGHOST", "PGPORT"]);
        let connections = database::connections(&spec);
        assert_eq!(connections.len(), 1);
        assert_eq!(connections[0].address.to_string(), "db.shop-pr:5432");
        assert_eq!(connections[0].secrets, SortedSet::from(["PW".to_owned()]));
    }

    proptest! {
        #[test]
        fn a_database_of_the_preview_is_never_external(user in "[a-zé=;/]{0,8}", port in any::<u16>()) {
            let text = format!("postgres://x{user}:pw@db:{port}/app");
            prop_assert!(!addresses().has_external_database(&text));
        }

        #[test]
        fn a_rewritten_text_has_no_address_of_the_original(text in "(db\\.shop|shop\\.test|5433|[:/@. é]|redis://){0,12}") {
            let addresses = addresses();
            let rewritten = addresses.rewrite(&text);
            prop_assert_eq!(addresses.rewrite(&rewritten), rewritten);
            prop_assert!(text.contains("redis") || !addresses.has_external_database(&text));
        }
    }
}
