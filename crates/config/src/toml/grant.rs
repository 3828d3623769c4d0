//! Reads the `[project.NAME]` tables of `cluster.toml`, which grant domains and ports to a project.

use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::spec::expose::PortMapping;
use orca_model::spec::grant::Grant;
use orca_model::spec::{ExposedPort, Host};
use orca_rules::check;

use super::table::{Item, Table};

const DOMAIN_HINT: Option<&str> = Some("for example \"blog.example.com\" or \"*.blog.example.com\"");
const PORT_HINT: Option<&str> = Some("for example \"5432/tcp\" or \"7000-7009/udp\"");

pub(super) fn read(projects: &mut Table<'_>) -> SortedMap<Label, Grant> {
    let mut grants = SortedMap::new();
    for (name, item) in projects.entries() {
        // `table` reports a value of another type.
        if item.table().is_none() {
            continue;
        }

        let grant = item.read_table(read_grant);
        match Label::new(name) {
            // An empty table is treated as absent.
            Ok(_) if grant == Grant::default() => {}
            Ok(project) => {
                if grants.insert(project, grant).is_some() {
                    item.report_conflict(format!("project `{name}` has two tables"), "merge them");
                }
            }
            Err(error) => item.report_invalid(error.to_string(), Some("write a project's name: [project.blog]")),
        }
    }
    grants
}

fn read_grant(table: &mut Table<'_>) -> Grant {
    let mut grant = Grant::default();
    for item in table.get("domains").iter().flat_map(Item::items) {
        grant.domains.extend(item.parse(str::parse::<Host>, DOMAIN_HINT).map(|host| host.to_string()));
    }
    for item in table.get("ports").iter().flat_map(Item::items) {
        grant.ports.extend(read_ports(&item));
    }
    grant
}

/// Reads one port or a range.
fn read_ports(item: &Item<'_>) -> Vec<ExposedPort> {
    let mappings = item.parse(|text| PortMapping::range(text, check::EXPOSED_MAX), PORT_HINT).unwrap_or_default();
    if mappings.iter().any(|mapping| mapping.to != mapping.port.number) {
        item.report_invalid("a grant names only the node's port, without the container's", PORT_HINT);
    }
    mappings.into_iter().map(|mapping| mapping.port).collect()
}

#[cfg(test)]
mod tests {
    use orca_model::spec::Settings;
    use orca_rules::settings_change;

    use crate::toml::{SourceFile, settings};

    fn file(text: &str) -> SourceFile {
        SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() }
    }

    #[test]
    fn grants_are_read_and_described() {
        let text = "[project.blog]\ndomains = ['Blog.test', '*.blog.test']\nports = ['70-71/udp']\n[project.shop]\n";

        let granted = settings(&file(text)).unwrap();

        assert_eq!(
            settings_change::describe(&Settings::default(), &granted),
            [
                "[project.blog] domain *.blog.test added",
                "[project.blog] domain blog.test added",
                "[project.blog] port 70/udp added",
                "[project.blog] port 71/udp added",
            ]
        );
        assert_eq!(granted.grants.len(), 1);
    }

    #[test]
    fn an_invalid_grant_is_reported_with_its_cause() {
        // These 50 ranges of 100 ports exceed the limit of 4096.
        let ranges: Vec<String> = (10..60).map(|hundreds| format!("'{hundreds}00-{hundreds}99/tcp'")).collect();
        let too_many = format!("[project.blog]\nports = [{}]", ranges.join(", "));
        for (text, cause) in [
            ("[project.blog]\ndomains = ['*']", "only as the first label"),
            ("[project.blog]\ndomains = ['https://blog.test']", "host name only"),
            ("[project.blog]\ndomain = ['blog.test']", "unknown key `domain`"),
            ("[project.blog]\nports = ['2222']", "TCP or UDP"),
            ("[project.blog]\nports = ['2222:22/tcp']", "only the node's port"),
            ("[project]\ndomains = ['blog.test']", "a table"),
            ("[cluster]\ndomain = 'o.test'\n[project.blog]\ndomains = ['o.test']", "this cluster's API"),
            (too_many.as_str(), "at most 4096"),
        ] {
            let problems = settings(&file(text)).unwrap_err();

            assert!(problems.iter().any(|problem| problem.message.contains(cause)), "{text}: {problems:?}");
        }
    }
}
