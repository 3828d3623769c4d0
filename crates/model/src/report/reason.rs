//! The formats of the `reason` texts in a [`Cause`](super::replica::Cause).
//!
//! A reason is one string on the wire, and nodes of earlier releases send the same strings, so the formats cannot change.
//! A node builds one of these types and sends its `Display` text, which the leader decodes. Decoding never fails: a text
//! in no known format is a problem without further fields.

use std::fmt;

const CLAUSE_SEPARATOR: &str = "; ";
/// The space is significant, because the names of Wasm interfaces contain a colon.
const DETAILS_SEPARATOR: &str = ": ";
const HOST_PATH_PREFIX: &str = "the host path ";
const NFS_EXPORT_PREFIX: &str = "the NFS export ";
const SERVICE_PREFIX: &str = "the service ";

/// Why a container's command cannot be run: `PROBLEM[; DETAILS]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandReason {
    pub problem: String,
    pub details: Option<String>,
}

/// Why a container was refused: `PROBLEM`, `the host path PATH PROBLEM[; FIX]`,
/// `the NFS export ADDRESS PROBLEM; FIX` or `the service NAME PROBLEM; FIX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusalReason {
    problem: String,
    /// `PROBLEM` alone has no fix. Such a text may come from the engine, where a semicolon has no defined meaning.
    fix: Option<String>,
}

/// Why a module cannot be run: `PROBLEM[: DETAILS][; FIX]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleReason {
    pub problem: String,
    pub details: Option<String>,
    pub fix: Option<String>,
}

/// The category of a [`ModuleReason`], which selects a fix if the node has sent none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleProblem {
    Import,
    Compilation,
    Other,
}

impl CommandReason {
    pub fn decode(text: &str) -> CommandReason {
        // A message of the engine may have a semicolon without a space, which also ends the problem.
        let problem = text.split_once(';').map_or(text, |(problem, _)| problem);
        let (_, details) = split(text, CLAUSE_SEPARATOR);
        CommandReason { problem: problem.to_owned(), details }
    }
}

impl fmt::Display for CommandReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        write_optional(f, CLAUSE_SEPARATOR, self.details.as_deref())
    }
}

impl RefusalReason {
    /// `problem` continues the sentence that starts with the path, as in "cannot be mounted".
    pub fn host_path(path: &str, problem: &str, fix: Option<String>) -> RefusalReason {
        RefusalReason { problem: format!("{HOST_PATH_PREFIX}{path} {problem}"), fix }
    }

    /// `problem` is the reason why the export cannot be mounted.
    pub fn nfs_export(address: &str, problem: &str, fix: String) -> RefusalReason {
        RefusalReason { problem: format!("{NFS_EXPORT_PREFIX}{address} cannot be mounted: {problem}"), fix: Some(fix) }
    }

    /// `problem` starts with the name of the service.
    pub fn service(problem: &str, fix: String) -> RefusalReason {
        RefusalReason { problem: format!("{SERVICE_PREFIX}{problem}"), fix: Some(fix) }
    }

    pub fn decode(text: &str) -> RefusalReason {
        let prefixes = [HOST_PATH_PREFIX, NFS_EXPORT_PREFIX, SERVICE_PREFIX];
        let (problem, fix) = match prefixes.into_iter().any(|prefix| text.starts_with(prefix)) {
            true => split(text, CLAUSE_SEPARATOR),
            false => (text, None),
        };
        RefusalReason { problem: problem.to_owned(), fix }
    }

    pub fn problem(&self) -> &str {
        &self.problem
    }

    pub fn fix(&self) -> Option<&str> {
        self.fix.as_deref()
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        write_optional(f, CLAUSE_SEPARATOR, self.fix())
    }
}

impl ModuleReason {
    pub fn new(problem: impl Into<String>) -> ModuleReason {
        ModuleReason { problem: problem.into(), details: None, fix: None }
    }

    pub fn with_details(self, details: impl Into<String>) -> ModuleReason {
        ModuleReason { details: Some(details.into()), ..self }
    }

    pub fn with_fix(self, fix: impl Into<String>) -> ModuleReason {
        ModuleReason { fix: Some(fix.into()), ..self }
    }

    /// The sources of an error follow its text after a colon, so they are decoded as a part of the last field.
    pub fn decode(text: &str) -> ModuleReason {
        let (description, fix) = split(text, CLAUSE_SEPARATOR);
        let (problem, details) = split(description, DETAILS_SEPARATOR);
        ModuleReason { problem: problem.to_owned(), details, fix }
    }

    /// The wire format has no field for the category, so it is inferred from the words that all releases use.
    pub fn category(&self) -> ModuleProblem {
        if self.mentions("imports") {
            ModuleProblem::Import
        } else if self.mentions("compile") {
            ModuleProblem::Compilation
        } else {
            ModuleProblem::Other
        }
    }

    fn mentions(&self, word: &str) -> bool {
        self.problem.contains(word) || self.details.as_ref().is_some_and(|details| details.contains(word))
    }
}

impl fmt::Display for ModuleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        write_optional(f, DETAILS_SEPARATOR, self.details.as_deref())?;
        write_optional(f, CLAUSE_SEPARATOR, self.fix.as_deref())
    }
}

/// The text before the first separator, and the text after it if there is one.
fn split<'a>(text: &'a str, separator: &str) -> (&'a str, Option<String>) {
    text.split_once(separator).map_or((text, None), |(before, after)| (before, Some(after.to_owned())))
}

fn write_optional(f: &mut fmt::Formatter<'_>, separator: &str, field: Option<&str>) -> fmt::Result {
    field.map_or(Ok(()), |field| write!(f, "{separator}{field}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_reason_round_trips() {
        for (details, text) in [(None, "no such file"), (Some("looked in /a, /b"), "no such file; looked in /a, /b")] {
            let reason = CommandReason { problem: "no such file".to_owned(), details: details.map(str::to_owned) };
            assert_eq!(reason.to_string(), text);
            assert_eq!(CommandReason::decode(text), reason);
        }
    }

    #[test]
    fn a_host_path_reason_round_trips() {
        for (fix, text) in [
            (None, "the host path /a cannot be mounted: denied"),
            (Some("create it; retry"), "the host path /a cannot be mounted: denied; create it; retry"),
        ] {
            let reason = RefusalReason::host_path("/a", "cannot be mounted: denied", fix.map(str::to_owned));
            assert_eq!(reason.to_string(), text);
            assert_eq!(RefusalReason::decode(text), reason);
        }
    }

    #[test]
    fn a_reason_about_a_service_keeps_its_fix() {
        let reason = RefusalReason::service("shop/db has older data", "convert it; retry".to_owned());
        assert_eq!(RefusalReason::decode(&reason.to_string()), reason);
    }

    #[test]
    fn a_refusal_by_the_engine_has_no_fix() {
        let reason = RefusalReason::decode("invalid mount; see the log");
        assert_eq!((reason.problem(), reason.fix()), ("invalid mount; see the log", None));
    }

    #[test]
    fn a_module_reason_round_trips() {
        let bare = ModuleReason::new("it lacks `wasi:http`");
        for (reason, text) in [
            (bare.clone(), "it lacks `wasi:http`"),
            (bare.clone().with_details("a: b"), "it lacks `wasi:http`: a: b"),
            (bare.clone().with_fix("run: c; d"), "it lacks `wasi:http`; run: c; d"),
            (bare.with_details("a").with_fix("c"), "it lacks `wasi:http`: a; c"),
        ] {
            assert_eq!(reason.to_string(), text);
            assert_eq!(ModuleReason::decode(text), reason);
        }
    }

    #[test]
    fn a_module_reason_without_a_fix_has_a_category() {
        for (text, category) in [
            ("the module cannot be linked: component imports instance", ModuleProblem::Import),
            ("the compiled module cannot be loaded", ModuleProblem::Compilation),
            ("the module file cannot be read", ModuleProblem::Other),
        ] {
            assert_eq!(ModuleReason::decode(text).category(), category);
        }
    }
}
