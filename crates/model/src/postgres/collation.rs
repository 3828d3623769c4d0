//! The libraries with which PostgreSQL sorts text. An index is in the order of the library that built it, and returns
//! wrong results with another one.
//!
//! A node examines each running server, and the server writes the result into its data directory. That [`Record`] follows
//! the data into copies and backups, so an image can be compared with data whose server does not run.

use serde::{Deserialize, Serialize};

/// The name of the [`Record`] in a data directory.
pub const RECORD_FILE: &str = ".orca-collations";

/// Names with versions, such as `glibc 2.36`, `musl` and `ICU 72`. An absent one is unknown, or is not used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Libraries {
    pub libc: Option<String>,
    pub icu: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Record {
    /// The ID of the server's image.
    pub image: String,
    /// The libraries that the databases use.
    #[serde(flatten)]
    pub used: Libraries,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LibraryChange {
    pub from: String,
    pub to: String,
}

/// A database whose recorded collation versions differ from those of its server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    pub database: String,
    /// A superuser.
    pub user: String,
    /// The SQL statements that repair it.
    pub repair: Vec<String>,
}

impl Libraries {
    /// The first of these libraries that differs in an image.
    pub fn find_change(&self, image: &Libraries) -> Option<LibraryChange> {
        [(&self.libc, &image.libc), (&self.icu, &image.icu)].into_iter().find_map(|(used, provided)| {
            let (from, to) = used.clone().zip(provided.clone())?;
            (from != to).then_some(LibraryChange { from, to })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_library_that_is_used_and_known_can_differ() {
        let libraries = |libc: &str, icu: &str| {
            let [libc, icu] = [libc, icu].map(|name| (!name.is_empty()).then(|| name.to_owned()));
            Libraries { libc, icu }
        };
        let image = libraries("glibc 2.41", "ICU 76");

        for (used, expected) in [
            (libraries("glibc 2.36", ""), Some("glibc 2.36")),
            (libraries("musl", "ICU 76"), Some("musl")),
            (libraries("", "ICU 72"), Some("ICU 72")),
            (libraries("glibc 2.41", "ICU 76"), None),
            (libraries("", ""), None),
        ] {
            assert_eq!(used.find_change(&image).map(|change| change.from).as_deref(), expected);
            assert_eq!(used.find_change(&Libraries::default()), None);
        }
    }
}
