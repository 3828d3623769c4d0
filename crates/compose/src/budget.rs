//! The size limit of a project while it [expands](orca_model::expansion). Variables, aliases, `extends` and files that
//! several services refer to all multiply their input, and they share one budget.

use std::cell::RefCell;

use orca_config::toml::{EXPANDED_BYTES_MAX, Kind, SourceFile};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::expansion::{Budget, BudgetExceeded};
use orca_model::project::mounts::FilePermissions;

use crate::problem::{ImportError, SourceSpan};
use crate::{EntryFilter, FileDigest, Files, PathKind, WorkingDirectory};

/// Charges every file that is read, each time it is read.
pub struct ChargedFiles<'a> {
    pub files: &'a dyn Files,
    pub budget: Budget,
    /// The display names of the files that were read.
    pub names: RefCell<SortedSet<String>>,
}

impl ChargedFiles<'_> {
    fn charge(&self, read: &dyn Fn() -> Result<SourceFile, String>) -> Result<SourceFile, String> {
        self.budget.check().map_err(|exceeded| exceeded.to_string())?;
        let source = read()?;
        self.budget.charge(source.text.len()).map_err(|exceeded| exceeded.to_string())?;
        self.names.borrow_mut().insert(source.name.clone());
        Ok(source)
    }
}

impl Files for ChargedFiles<'_> {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        self.charge(&|| self.files.read(path))
    }

    fn read_decoded(&self, path: &str) -> Result<SourceFile, String> {
        self.charge(&|| self.files.read_decoded(path))
    }

    fn kind(&self, path: &str) -> PathKind {
        self.files.kind(path)
    }

    fn permissions(&self, path: &str) -> Option<FilePermissions> {
        self.files.permissions(path)
    }

    fn list(&self, path: &str) -> Option<Vec<String>> {
        self.files.list(path)
    }

    fn fingerprint(&self, path: &str) -> Option<String> {
        self.files.fingerprint(path)
    }

    fn digest_files(
        &self,
        path: &str,
        bytes_max: u64,
        filter: EntryFilter<'_>,
    ) -> Option<SortedMap<String, FileDigest>> {
        self.files.digest_files(path, bytes_max, filter)
    }

    fn working_directory(&self, path: &str) -> Option<WorkingDirectory> {
        self.files.working_directory(path)
    }

    fn absolute(&self, path: &str) -> String {
        self.files.absolute(path)
    }

    fn directory_name(&self) -> Option<String> {
        self.files.directory_name()
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.files.variable(name)
    }
}

pub fn new_budget() -> Budget {
    Budget::new(EXPANDED_BYTES_MAX)
}

pub fn limit_error(exceeded: BudgetExceeded, span: SourceSpan) -> ImportError {
    let hint = "every use of a variable, alias, extended service or referenced file counts; move large values into the \
                image or a volume";
    ImportError::new(span, Kind::Size, format!("the project {exceeded}"), Some(hint))
}
