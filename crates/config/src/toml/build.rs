//! Reads `[service.build]`, or its short form `build = "DIRECTORY"`.

use orca_model::collections::SortedMap;
use orca_model::git::repo::{Branch, Repo};
use orca_model::image::build::spec::{BuildRepo, BuildSpec};
use orca_model::template::Template;

use super::table::{Item, Table};

pub(super) fn read(table: &mut Table<'_>) -> Option<Box<BuildSpec>> {
    if let Some(path) = table.get("build")?.value.as_str() {
        return Some(Box::new(BuildSpec { path: path.to_owned(), ..BuildSpec::default() }));
    }
    table.table("build", |build| {
        let spec = BuildSpec {
            path: build.string("path").unwrap_or(".").to_owned(),
            repo: repo(build),
            dockerfile: build.string("dockerfile").map(str::to_owned),
            dockerfile_inline: build.string("dockerfile_inline").map(str::to_owned),
            target: build.string("target").map(str::to_owned),
            args: string_map(build, "args", |item| item.free_form_string().map(str::to_owned)),
            secrets: string_map(build, "secrets", secret_name),
            timeout: build.seconds("timeout_secs").unwrap_or(BuildSpec::TIMEOUT),
        };
        build.is_present().then(|| Box::new(spec))
    })
}

fn repo(build: &mut Table<'_>) -> Option<BuildRepo> {
    let [url, branch, credential] = ["repo", "branch", "credential"].map(|key| build.get(key));
    let Some(url) = url else {
        for (key, item) in [("branch", branch), ("credential", credential)] {
            if let Some(item) = item {
                item.report_conflict(format!("`{key}` requires `repo`"), "remove it");
            }
        }
        return None;
    };

    let branch = branch.and_then(|item| item.parse(str::parse::<Branch>, None)).unwrap_or_default();
    let credential = credential.as_ref().and_then(secret_name);
    Some(BuildRepo { url: url.parse(str::parse::<Repo>, None)?, branch, credential })
}

fn string_map(
    build: &mut Table<'_>,
    key: &'static str,
    read: impl Fn(&Item<'_>) -> Option<String>,
) -> SortedMap<String, String> {
    build.table(key, |table| {
        table.entries().into_iter().filter_map(|(name, item)| Some((name.to_owned(), read(&item)?))).collect()
    })
}

/// Reads a secret reference and returns the secret's name. The error message omits the text,
/// which may be the value of the secret.
fn secret_name(item: &Item<'_>) -> Option<String> {
    let template = item.parse(str::parse::<Template>, None)?;
    let name = template.as_secret().map(str::to_owned);
    if name.is_none() {
        let hint = "store the value with `orca secrets set NAME`, and write \"${secrets.NAME}\"";
        item.report_invalid("this must be exactly one reference to a secret", Some(hint));
    }
    name
}
