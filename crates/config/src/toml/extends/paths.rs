//! Makes the paths that a service inherits relative to the extending file. A path is relative to the file that has it,
//! but the readers, the builds and the export know only one directory for each project.

use std::borrow::Cow;
use std::path::{Component, Path, PathBuf};

use ::toml::de::{DeTable, DeValue};
use orca_model::spec::module::REGISTRY_PREFIX;

use super::Layer;
use crate::toml::position::depth;
use crate::toml::tree::{Value, as_table_mut, get_table, new_string, set};

pub(super) fn rebase(service: &mut DeTable<'_>, layers: &[Layer<'_>]) {
    if let Some(build) = service.get_mut("build") {
        let span = build.span();
        // The default context is the directory of the file that introduces the build.
        if let Some(table) = as_table_mut(build).filter(|table| !table.contains_key("path")) {
            set(table, "path", new_string(span, "."));
        }
        // With `repo`, the path is in that repository.
        if build.get_ref().get("repo").is_none() {
            rebase_key(build, "path", layers);
        }
    } else if let Some(module) = service.get_mut("module") {
        // With `build`, the path of a module is in the result of the build.
        rebase_key(module, "path", layers);
    }

    for path in service.get_mut("env_file").map(elements).unwrap_or_default() {
        rebase_path(path, layers);
    }
    for file in service.get_mut("file").map(elements).unwrap_or_default() {
        rebase_key(file, "source", layers);
    }
    for (_, page) in get_table(service, "error_pages").into_iter().flat_map(DeTable::iter_mut) {
        rebase_path(page, layers);
    }
}

/// The elements of an array, or else the value itself.
fn elements<'a, 'i>(value: &'a mut Value<'i>) -> &'a mut [Value<'i>] {
    if !value.get_ref().is_array() {
        return std::slice::from_mut(value);
    }
    let DeValue::Array(array) = value.get_mut() else { return &mut [] };
    array
}

/// Rebases a key of a table, or the string that is its short form.
fn rebase_key(value: &mut Value<'_>, key: &str, layers: &[Layer<'_>]) {
    rebase_path(value, layers);
    if let Some(path) = as_table_mut(value).and_then(|table| table.get_mut(key)) {
        rebase_path(path, layers);
    }
}

fn rebase_path(value: &mut Value<'_>, layers: &[Layer<'_>]) {
    let directory = &layers[depth(&value.span())].directory;
    let DeValue::String(path) = value.get_mut() else { return };
    if directory.as_os_str().is_empty() || path.is_empty() || path.starts_with(REGISTRY_PREFIX) {
        return;
    }

    // `..` is not resolved, because the directory before it may be a symbolic link.
    let joined: PathBuf = directory.join(path.as_ref()).components().collect();
    let needs_prefix = matches!(joined.components().next(), Some(Component::Normal(_)));
    let joined = if needs_prefix { Path::new(".").join(joined) } else { joined };
    *path = Cow::Owned(joined.display().to_string());
}
