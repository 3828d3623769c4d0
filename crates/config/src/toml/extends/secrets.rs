//! Finds the secrets that a project refers to only through its bases. Such a reference must not resolve to a global
//! secret, which may be the credential of production. Only the cluster knows which secrets exist, so it does the check.

use ::toml::de::DeValue;
use orca_model::collections::SortedSet;
use orca_model::template::argument_secrets;
use orca_rules::check::KeyPath;

use super::references::locate;
use crate::toml::position::is_inherited;
use crate::toml::service::ServiceDraft;
use crate::toml::table::Report;

pub(in crate::toml) fn inherited(report: &Report<'_>, drafts: &[ServiceDraft]) -> SortedSet<String> {
    let mut stated = SortedSet::new();
    add_own_references(report.root, &mut stated);
    // The variables of an `env_file` are not in the tree.
    for draft in drafts {
        for (name, value) in &draft.service.env {
            if !report.is_inherited(&locate(report, draft, &KeyPath::of("env").key(name.clone()))) {
                stated.extend(value.secrets());
            }
        }
    }

    let services = drafts.iter().map(|draft| &draft.service);
    let used = services.flat_map(|service| service.secrets().into_iter().chain(service.build_secrets()));
    used.filter(|name| !stated.contains(name)).map(str::to_owned).collect()
}

/// Adds the secrets that the strings of the extending file refer to, below a value of the merged tree.
fn add_own_references<'a>(parent: &'a DeValue<'_>, names: &mut SortedSet<&'a str>) {
    let elements = parent.as_array().into_iter().flat_map(|array| array.iter());
    for value in elements.chain(parent.as_table().into_iter().flat_map(|table| table.values())) {
        match value.get_ref().as_str() {
            Some(text) if !is_inherited(&value.span()) => names.extend(argument_secrets(text)),
            Some(_) => {}
            None => add_own_references(value.get_ref(), names),
        }
    }
}
