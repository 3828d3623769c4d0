//! The test of the password with which Orca would log in to a new container of a database.
//!
//! If only one of a role's password and its secret has changed, Orca's open sessions keep working, but a new standby
//! would reject Orca. The primary's node therefore tries the current values, and a rollout waits for the result.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::Revision;
use crate::secret::SecretName;
use crate::spec::Service;
use crate::spec::container::File;
use crate::spec::template::Template;

/// The variables from which Orca takes the credentials of a superuser.
const LOGIN_VARIABLES: [&str; 6] = [
    "POSTGRES_USER",
    "POSTGRES_PASSWORD",
    "POSTGRESQL_PASSWORD",
    "POSTGRESQL_POSTGRES_PASSWORD",
    "PGUSER",
    "PGPASSWORD",
];

/// Identifies a test. The node repeats it in its report, so that the leader can recognize an outdated result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTest {
    /// Gives each rollout a test of its own, because the role's password may have changed a moment before it.
    pub template: Revision,
    pub secret_versions: SortedMap<SecretName, u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PasswordReport {
    /// The last test that has finished.
    pub test: Option<PasswordTest>,
    pub is_rejected: bool,
}

/// The credentials of a container. The content of a file counts as the variable `NAME` if `NAME_FILE` has its path.
pub fn login_variables(env: &SortedMap<String, Template>, files: &[File]) -> SortedMap<String, Template> {
    let mut variables = SortedMap::new();
    for name in LOGIN_VARIABLES {
        let path = env.get(&format!("{name}_FILE")).map(Template::to_string);
        let file = files.iter().find(|file| Some(&file.path) == path.as_ref());
        if let Some(value) = file.map(File::template).or_else(|| env.get(name).cloned()) {
            variables.insert(name.to_owned(), value);
        }
    }
    variables
}

/// Whether a test of one revision applies to the other, because they have the same credentials and access rules.
pub fn has_same_login(first: &Service, second: &Service) -> bool {
    let variables = |spec: &Service| {
        let is_relevant = |name: &str| {
            name == "POSTGRES_HOST_AUTH_METHOD" || LOGIN_VARIABLES.contains(&name.trim_end_matches("_FILE"))
        };
        let relevant = spec.env.iter().filter(|(name, _)| is_relevant(name));
        Vec::from_iter(relevant.map(|(name, value)| (name.clone(), value.clone())))
    };
    let arguments = |spec: &Service| {
        let options = ["hba_file", "hba-file", "config_file", "config-file"];
        let relevant = spec.command.iter().filter(|argument| options.iter().any(|option| argument.contains(option)));
        Vec::from_iter(relevant.cloned())
    };

    variables(first) == variables(second)
        && arguments(first) == arguments(second)
        && first.container.files == second.container.files
}
