//! Users who know Compose may write its keys into a service.toml, such as `environment` for `env`. This module looks up
//! such an unknown key in the [list of Compose keys](crate::compose_keys), which has a hint for it. That hint takes
//! precedence over a spelling suggestion, because an Orca key with a similar name may mean something else.

use orca_rules::check::KeySegment;

use crate::compose_keys::{EXTENSION, Key, LEGACY_SERVICE, Section, UPDATE_CONFIG};

/// A table of service.toml that corresponds to one or more Compose mappings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ComposeEquivalentTable {
    /// The top level.
    File,
    Service,
    Build,
    Deploy,
    Resources,
    Placement,
    /// `liveness` or `readiness`.
    Probe,
    Volume,
}

impl ComposeEquivalentTable {
    /// The table at this key path, if it corresponds to a Compose mapping.
    pub fn at(key_path: &[KeySegment]) -> Option<ComposeEquivalentTable> {
        let rest = match key_path {
            [] => return Some(ComposeEquivalentTable::File),
            [KeySegment::Key(root_key), KeySegment::Index(_), rest @ ..]
                if root_key == "service" || root_key == "job" =>
            {
                rest
            }
            _ => return None,
        };
        match rest {
            [] => Some(ComposeEquivalentTable::Service),
            [KeySegment::Key(table)] => match table.as_ref() {
                "build" => Some(ComposeEquivalentTable::Build),
                "deploy" => Some(ComposeEquivalentTable::Deploy),
                "resources" => Some(ComposeEquivalentTable::Resources),
                "placement" => Some(ComposeEquivalentTable::Placement),
                "liveness" | "readiness" => Some(ComposeEquivalentTable::Probe),
                _ => None,
            },
            [KeySegment::Key(table), KeySegment::Index(_)] if table == "volume" => Some(ComposeEquivalentTable::Volume),
            _ => None,
        }
    }

    /// The entry for a Compose key in this table.
    pub fn key(self, name: &str) -> Option<&'static Key> {
        if matches!(self, ComposeEquivalentTable::File | ComposeEquivalentTable::Service)
            && name.starts_with(EXTENSION.name)
        {
            return Some(&EXTENSION);
        }
        self.keys().find(|key| key.name == name)
    }

    /// The keys of all Compose mappings that correspond to this table.
    fn keys(self) -> impl Iterator<Item = &'static Key> {
        let (sections, extra_keys): (&'static [Section], &'static [Key]) = match self {
            ComposeEquivalentTable::File => (&[Section::File], &[]),
            ComposeEquivalentTable::Service => (&[Section::Service], LEGACY_SERVICE),
            ComposeEquivalentTable::Build => (&[Section::Build], &[]),
            ComposeEquivalentTable::Deploy => (&[Section::Deploy], UPDATE_CONFIG),
            ComposeEquivalentTable::Resources => (&[Section::Resources, Section::Limits, Section::Reservations], &[]),
            ComposeEquivalentTable::Placement => (&[Section::Placement], &[]),
            ComposeEquivalentTable::Probe => (&[Section::Probe], &[]),
            ComposeEquivalentTable::Volume => (&[Section::Mount, Section::Volume], &[]),
        };
        sections.iter().copied().flat_map(Section::keys).chain(extra_keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose_keys::KeySupport;
    use crate::toml::{Kind, Problem, SourceFile, project};

    const ALL: [ComposeEquivalentTable; 8] = [
        ComposeEquivalentTable::File,
        ComposeEquivalentTable::Service,
        ComposeEquivalentTable::Build,
        ComposeEquivalentTable::Deploy,
        ComposeEquivalentTable::Resources,
        ComposeEquivalentTable::Placement,
        ComposeEquivalentTable::Probe,
        ComposeEquivalentTable::Volume,
    ];

    /// A service file that has `key = {}` in this table. The value is irrelevant, because only the key is examined.
    fn file_with_key(table: ComposeEquivalentTable, key: &str) -> String {
        let service = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n";
        match table {
            ComposeEquivalentTable::File => format!("{key} = {{}}\n{service}"),
            ComposeEquivalentTable::Service => format!("{service}{key} = {{}}\n"),
            ComposeEquivalentTable::Build => format!("{service}[service.build]\npath = \".\"\n{key} = {{}}\n"),
            ComposeEquivalentTable::Deploy => format!("{service}[service.deploy]\n{key} = {{}}\n"),
            ComposeEquivalentTable::Resources => format!("{service}[service.resources]\n{key} = {{}}\n"),
            ComposeEquivalentTable::Placement => format!("{service}[service.placement]\n{key} = {{}}\n"),
            ComposeEquivalentTable::Probe => format!("{service}[service.readiness]\nexec = [\"true\"]\n{key} = {{}}\n"),
            ComposeEquivalentTable::Volume => {
                format!("{service}[[service.volume]]\nhost = \"/a\"\npath = \"/b\"\n{key} = {{}}\n")
            }
        }
    }

    /// The error for `key` in `table` if the reader does not know that key.
    fn rejection(table: ComposeEquivalentTable, key: &str) -> Option<Problem> {
        let file = SourceFile { name: "service.toml".to_owned(), text: file_with_key(table, key) };
        let offset = file.text.find(&format!("{key} = {{}}")).unwrap();
        let problems = project(&file, &"p".parse().unwrap()).err()?;
        problems.into_iter().find(|problem| {
            problem.span == (offset..offset + key.len())
                && (problem.kind == Kind::UnknownKey || problem.message == format!("not supported yet: `{key}`"))
        })
    }

    #[test]
    fn every_compose_key_is_accepted_or_rejected_with_the_hint_from_the_table() {
        for table in ALL {
            // The reader parses `build` itself, and has its own message for it.
            for name in table.keys().map(|key| key.name).filter(|name| *name != "build") {
                let Some(problem) = rejection(table, name) else { continue };
                let key = table.key(name).unwrap();
                assert!(key.hint().is_some(), "{table:?} {name} has no hint");
                assert_eq!(problem.hint, key.hint(), "{table:?} {problem}");
                assert_eq!(problem.kind == Kind::Unsupported, key.support == KeySupport::Absent, "{table:?} {problem}");
            }
        }
    }

    #[test]
    fn the_reader_accepts_the_equivalent_of_every_service_key() {
        for key in ComposeEquivalentTable::Service.keys().filter(|key| !key.equivalent.is_empty()) {
            // `[[service.file]]` is the key `file`, and `resources.cpu` is in the table `resources`.
            let path = key.equivalent.trim_start_matches("[[service.").trim_end_matches("]]");
            let orca_key = path.split('.').next().unwrap();
            assert!(
                rejection(ComposeEquivalentTable::Service, orca_key).is_none(),
                "{} refers to `{orca_key}`",
                key.name
            );
        }
    }

    #[test]
    fn extension_fields_have_a_hint() {
        assert_eq!(rejection(ComposeEquivalentTable::File, "x-common").unwrap().hint, EXTENSION.hint());
    }
}
