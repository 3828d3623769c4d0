//! `[[registry]]` in cluster.toml.

use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_model::image::registry::{ClusterRegistry, RegistryLogin, RegistryProjects, canonical_host};
use orca_model::secret::SecretName;
use orca_model::template::Template;

use super::table::{Item, Table};

const LOGIN_HINT: &str = "set `username` and `password`, or `helper = \"ecr-login\"`, or `docker_login = true`";
const PASSWORD_HINT: &str =
    "write \"${secrets.REGISTRY_PASSWORD}\", and run `orca secrets set REGISTRY_PASSWORD --settings`";
const PROJECTS_HINT: &str = "for example `projects = [\"shop\"]`, or `projects = [\"*\"]` for all";

pub(super) fn read(root: &mut Table<'_>) -> Vec<ClusterRegistry> {
    // Validation identifies a table by its index, so none is validated unless all of them could be read.
    root.tables("registry", read_registry).into_iter().collect::<Option<_>>().unwrap_or_default()
}

fn read_registry(table: &mut Table<'_>) -> Option<ClusterRegistry> {
    let host = require(table, "host", "for example `host = \"ghcr.io\"`").and_then(|item| item.string());
    let login = read_login(table);
    let projects = require(table, "projects", PROJECTS_HINT).and_then(|item| read_projects(&item));

    Some(ClusterRegistry { host: canonical_host(host?), login: login?, projects: projects? })
}

fn require<'r>(table: &mut Table<'r>, key: &'static str, hint: &str) -> Option<Item<'r>> {
    let item = table.get(key);
    if item.is_none() {
        table.report_missing(key, &format!("this registry needs `{key}`"), hint);
    }
    item
}

fn read_login(table: &mut Table<'_>) -> Option<RegistryLogin> {
    let username = table.get("username");
    let password = table.get("password");
    let has_password = username.is_some() || password.is_some();
    let helper = table.get("helper");
    let docker_login = table.get("docker_login").filter(|item| item.flag() != Some(false));

    match (has_password, helper, docker_login) {
        (true, None, None) => {
            let username = require(table, "username", "add `username = \"…\"`").and_then(|item| item.string());
            let password = require(table, "password", PASSWORD_HINT).and_then(|item| read_password(&item));
            Some(RegistryLogin::Password { username: username?.to_owned(), password: password? })
        }
        (false, Some(helper), None) => Some(RegistryLogin::Helper(helper.string()?.to_owned())),
        (false, None, Some(_)) => Some(RegistryLogin::DockerLogin),
        (false, None, None) => {
            table.report_missing("username", "this registry has no credentials", LOGIN_HINT);
            None
        }
        (true, Some(item), _) | (true, None, Some(item)) | (false, Some(_), Some(item)) => {
            item.report_conflict("a registry can have only one kind of credentials", LOGIN_HINT);
            None
        }
    }
}

fn read_password(item: &Item<'_>) -> Option<SecretName> {
    let template = item.string()?.parse::<Template>().ok();
    let name = template.as_ref().and_then(Template::as_secret).and_then(|name| SecretName::new(None, name).ok());
    if name.is_none() {
        item.report_invalid("use a secret reference here, not the password itself", Some(PASSWORD_HINT));
    }

    name.map(|name| name.to_settings_scope())
}

fn read_projects(item: &Item<'_>) -> Option<RegistryProjects> {
    let entries = item.strings();
    let mut projects = SortedSet::new();
    for (entry, name) in &entries {
        if *name != RegistryProjects::WILDCARD {
            projects.insert(entry.parse(Label::new, Some(PROJECTS_HINT))?);
        } else if entries.len() == 1 {
            return Some(RegistryProjects::All);
        } else {
            entry.report_conflict("`*` includes every project", "remove either `*` or the other entries");
            return None;
        }
    }

    Some(RegistryProjects::Only(projects))
}

#[cfg(test)]
mod tests {
    use orca_model::image::registry::find_login;
    use orca_model::spec::Settings;

    use super::*;
    use crate::toml::{SourceFile, settings};

    const HOST: &str = "host = 'ghcr.io'";
    const HELPER: &str = "helper = 'pass'";
    const SHOP: &str = "projects = ['shop']";

    fn file(tables: &[[&str; 3]]) -> SourceFile {
        let text = tables.iter().map(|lines| format!("[[registry]]\n{}\n", lines.join("\n"))).collect();
        SourceFile { name: "cluster.toml".to_owned(), text }
    }

    fn login_of(settings: &Settings, project: &str, host: &str) -> Option<RegistryLogin> {
        find_login(&settings.registries, &Label::new(project).unwrap(), host).cloned()
    }

    #[test]
    fn a_table_that_names_a_project_takes_precedence_over_one_for_all() {
        let password = "username = 'robot$ci'\npassword = '${secrets.TOKEN}'";
        let tables = [
            [HOST, "docker_login = true", "projects = ['*']"],
            [HOST, HELPER, SHOP],
            ["host = 'Index.Docker.io'", password, SHOP],
        ];
        let settings = settings(&file(&tables)).unwrap();

        assert_eq!(login_of(&settings, "shop", "ghcr.io"), Some(RegistryLogin::Helper("pass".to_owned())));
        assert_eq!(login_of(&settings, "blog", "ghcr.io"), Some(RegistryLogin::DockerLogin));
        assert_eq!(login_of(&settings, "blog", "docker.io"), None);

        let password = "@settings/TOKEN".parse().unwrap();
        let expected = RegistryLogin::Password { username: "robot$ci".to_owned(), password };
        assert_eq!(login_of(&settings, "shop", "docker.io"), Some(expected));
        assert_eq!(settings.tables_using(&"TOKEN".parse().unwrap()), ["[[registry]]"]);
    }

    #[track_caller]
    fn assert_problem(tables: &[[&str; 3]], expected: &str) {
        let problems = settings(&file(tables)).unwrap_err();
        assert!(problems.len() == 1 && problems[0].message.contains(expected), "{problems:#?}");
    }

    #[test]
    fn each_mistake_is_reported_once() {
        for host in ["https://ghcr.io", "ghcr.io/acme", "*.example.com", "acme", ""] {
            assert_problem(&[[&format!("host = '{host}'"), HELPER, SHOP]], "not the host of a registry");
        }
        for helper in ["../../bin/sh", "a b", "", "docker-credential-pass"] {
            assert_problem(&[[HOST, &format!("helper = '{helper}'"), SHOP]], "not the name of a credential helper");
        }

        assert_problem(&[["", HELPER, SHOP]], "needs `host`");
        assert_problem(&[[HOST, "docker_login = false", SHOP]], "no credentials");
        assert_problem(&[[HOST, "helper = 'pass'\ndocker_login = true", SHOP]], "only one kind");
        assert_problem(&[[HOST, "username = 'ci'", SHOP]], "needs `password`");
        assert_problem(&[[HOST, "username = 'ci'\npassword = 'hunter2'", SHOP]], "use a secret reference");
        assert_problem(&[[HOST, "username = 'a:b'\npassword = '${secrets.A}'", SHOP]], "no colon");
        assert_problem(&[[HOST, HELPER, ""]], "needs `projects`");
        assert_problem(&[[HOST, HELPER, "projects = []"]], "between 1 and");
        assert_problem(&[[HOST, HELPER, "projects = ['*', 'shop']"]], "includes every project");
        assert_problem(&[[HOST, HELPER, SHOP], [HOST, HELPER, "projects = ['blog', 'shop']"]], "`shop` already has");
    }
}
