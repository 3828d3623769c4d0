//! Merges the tree of a file into that of its base. Services and jobs merge by name, and tables by key. Any other value
//! replaces that of the base. `omit` removes services and keys from the base first.

use ::toml::Spanned;
use ::toml::de::{DeArray, DeTable, DeValue};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;

use crate::toml::position::Positions;
use crate::toml::problem::{Kind, Problem};
use crate::toml::tree::{Value, as_table_mut, get_strings, get_table, new_table};
use crate::toml::{PROBLEMS_MAX, suggestion};

const OMIT: &str = "omit";
const OMIT_EXAMPLE: &str = "list services, jobs or their keys: `omit = [\"worker\", \"web.env.SENTRY_DSN\"]`";

/// The arrays whose tables merge by name.
const NAMED_LISTS: [&str; 2] = ["service", "job"];
/// The lists of a service that can be written as a single table. They are replaced like any other list.
const TABLE_LISTS: [&str; 5] = ["file", "merge", "port_routes", "redirects", "volume"];
/// Keys of a service that exclude each other: the first replaces the second in the base.
const ALTERNATIVES: [(&str, &str); 6] = [
    ("image", "build"),
    ("image", "module"),
    ("build", "image"),
    ("module", "image"),
    ("replicas", "autoscale"),
    ("autoscale", "replicas"),
];
/// A probe has exactly one of these keys.
const PROBE_CHECKS: [&str; 4] = ["path", "tcp", "exec", "grpc"];

pub(super) fn files<'i>(
    base: &mut DeValue<'i>,
    file: DeValue<'i>,
    positions: &Positions<'_>,
    problems: &mut Vec<Problem>,
) {
    let (DeValue::Table(base), DeValue::Table(mut file)) = (base, file) else { return };
    base.remove("project");
    omit(base, &file, positions, problems);
    file.remove(OMIT);

    for key in NAMED_LISTS {
        let Some(inherited) = base.get_mut(key) else { continue };
        let Some(own) = file.remove(key) else { continue };

        // A value of another type is kept, so that the reader reports it.
        if !own.get_ref().is_array() {
            *inherited = own;
        } else if let (DeValue::Array(inherited), DeValue::Array(own)) = (inherited.get_mut(), own.into_inner()) {
            merge_named(inherited, own);
        }
    }
    merge_tables(base, file);
}

/// Reports and removes `omit` in a file that has no base.
pub(super) fn refuse_omit(root: &mut DeValue<'_>, positions: &Positions<'_>, problems: &mut Vec<Problem>) {
    if let DeValue::Table(root) = root
        && let Some((key, _)) = root.remove_entry(OMIT)
    {
        let hint = "remove it; it leaves out parts of the file that a service.toml extends";
        problems.push(positions.problem(key.span(), Kind::Conflict, "`omit` needs `extends`", Some(hint)));
    }
}

/// The tables of all services and jobs.
pub(super) fn services<'a, 'i>(root: &'a mut DeTable<'i>) -> Vec<&'a mut DeTable<'i>> {
    let mut services = Vec::new();
    for (key, list) in root.iter_mut() {
        if let DeValue::Array(list) = list.get_mut()
            && NAMED_LISTS.contains(&key.get_ref().as_ref())
        {
            services.extend(list.iter_mut().filter_map(as_table_mut));
        }
    }
    services
}

/// Removes the elements of a list that fail a test.
pub(super) fn retain<'i>(list: &mut DeArray<'i>, keep: &dyn Fn(&Value<'i>) -> bool) {
    *list = std::mem::replace(list, DeArray::new()).into_iter().filter(keep).collect();
}

fn omit(base: &mut DeTable<'_>, file: &DeTable<'_>, positions: &Positions<'_>, problems: &mut Vec<Problem>) {
    let Some(list) = file.get(OMIT) else { return };
    let Some(entries) = get_strings(file, OMIT) else {
        let message = "`omit` must be an array of strings";
        return problems.push(positions.problem(list.span(), Kind::Type, message, Some(OMIT_EXAMPLE)));
    };

    let named = services(base).into_iter().filter_map(|service| Some((label(service.get("name"))?, service)));
    let mut remaining: SortedMap<Label, &mut DeTable<'_>> = named.collect();
    let mut omitted = Vec::new();

    for entry in entries {
        let text = entry.get_ref();
        let (name, key) = text.split_once('.').map_or((text.as_str(), None), |(name, key)| (name, Some(key)));
        let found = Label::new(name).ok().and_then(|name| Some((remaining.get_mut(&name)?, name)));

        let (message, hint) = match (found, key) {
            (Some((_, name)), None) => {
                omitted.push(name);
                continue;
            }
            (Some((service, _)), Some(key)) => match key != "name" && remove_key(service, key) {
                true => continue,
                false => (format!("`{name}` has no key `{key}` in the base that can be omitted"), None),
            },
            (None, _) => {
                let hint = suggestion(name, remaining.keys().map(Label::as_str));
                (format!("the base has no service or job `{name}`"), hint)
            }
        };

        let hint = hint.as_deref().unwrap_or("correct or remove this entry");
        problems.push(positions.problem(entry.span(), Kind::Value, &message, Some(hint)));
        if problems.len() >= PROBLEMS_MAX {
            break;
        }
    }

    let omitted = SortedSet::from_iter(omitted);
    for key in NAMED_LISTS {
        if let Some(DeValue::Array(list)) = base.get_mut(key).map(Spanned::get_mut) {
            retain(list, &|service| name_of(service).is_none_or(|name| !omitted.contains(&name)));
        }
    }
}

/// Removes a key such as `env.DEBUG`, and returns whether it existed. The last key may contain dots, as a label does.
fn remove_key(table: &mut DeTable<'_>, path: &str) -> bool {
    table.remove(path).is_some()
        || path
            .split_once('.')
            .is_some_and(|(key, rest)| get_table(table, key).is_some_and(|inner| remove_key(inner, rest)))
}

fn name_of(service: &Value<'_>) -> Option<Label> {
    label(service.get_ref().get("name"))
}

fn label(name: Option<&Value<'_>>) -> Option<Label> {
    Label::new(name?.get_ref().as_str()?).ok()
}

fn merge_named<'i>(base: &mut DeArray<'i>, own: DeArray<'i>) {
    // An index is taken when it is used, so that the reader still sees a name that the file has twice.
    let mut indexes: SortedMap<Label, Option<usize>> =
        base.iter().enumerate().filter_map(|(index, service)| Some((name_of(service)?, Some(index)))).collect();

    for service in own {
        let Some(index) = name_of(&service).and_then(|name| indexes.get_mut(&name)?.take()) else {
            base.push(service);
            continue;
        };

        // An error about the whole service points at the file that changes it.
        let span = service.span();
        if let (Some(inherited), DeValue::Table(own)) = (as_table_mut(&mut base.as_mut()[index]), service.into_inner())
        {
            let mut merged = std::mem::take(inherited);
            merge_service(&mut merged, own);
            base.as_mut()[index] = Spanned::new(span, DeValue::Table(merged));
        }
    }
}

fn merge_service<'i>(base: &mut DeTable<'i>, own: DeTable<'i>) {
    for key in TABLE_LISTS.into_iter().filter(|key| own.contains_key(*key)) {
        base.remove(key);
    }

    for (key, replaced) in ALTERNATIVES {
        // `replicas = "auto"` needs `autoscale`.
        if own.get(key).is_some_and(|value| key != "replicas" || !value.get_ref().is_str()) {
            base.remove(replaced);
        }
    }

    for key in ["liveness", "readiness"] {
        if let (Some(inherited), Some(probe)) = (get_table(base, key), own.get(key))
            && PROBE_CHECKS.iter().any(|check| probe.get_ref().get(*check).is_some())
        {
            for check in PROBE_CHECKS {
                inherited.remove(check);
            }
        }
    }

    // A string is the short form of a table with `path`, which must survive if the file adds other keys.
    for key in ["build", "module"] {
        if let Some(inherited) = base.get_mut(key).filter(|inherited| inherited.get_ref().is_str())
            && own.get(key).is_some_and(|value| value.get_ref().is_table())
        {
            *inherited = new_table(inherited.span(), [("path", inherited.clone())]);
        }
    }

    merge_tables(base, own);
}

/// A table that both files have gets the span of the file for its key, and keeps that of the base for its value.
fn merge_tables<'i>(base: &mut DeTable<'i>, own: DeTable<'i>) {
    for (key, mut value) in own {
        if let Some(mut inherited) = base.remove(&key)
            && let (Some(table), Some(changes)) = (as_table_mut(&mut inherited), as_table_mut(&mut value))
        {
            merge_tables(table, std::mem::take(changes));
            value = inherited;
        }
        base.insert(key, value);
    }
}
