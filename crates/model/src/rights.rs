//! The rights of a caller: a role, and optionally the only projects that it applies to. Every permission check receives
//! both, because neither implies the other: a deployer may have no limit, and an admin may be limited to some projects.

use std::fmt;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::SortedSet;
use crate::id::Label;
use crate::secret::Role;

/// The maximum number of projects of a new token. They are copied for each request.
pub const TOKEN_PROJECTS_MAX: usize = 100;

/// The role and projects of a token, or of a webhook that acts for one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    pub role: Role,
    /// The only projects that the caller may access.
    pub projects: Option<Projects>,
}

/// The projects to which a token is limited. There is at least one, because an empty list could be mistaken for no limit.
///
/// One project is encoded as its name, and several as a list under the same key. A release that knows only one project
/// therefore refuses the value, whereas it would drop a new key and create a token without a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Projects(SortedSet<Label>);

struct ProjectsVisitor;

impl Rights {
    /// All permissions.
    pub const CLUSTER_ADMIN: Rights = Rights { role: Role::Admin, projects: None };

    /// Whether the caller may change what projects share, such as hosts, nodes and settings.
    pub fn is_cluster_admin(&self) -> bool {
        *self == Rights::CLUSTER_ADMIN
    }

    /// Whether the caller is limited to some projects.
    pub fn is_limited(&self) -> bool {
        self.projects.is_some()
    }

    /// Whether this project is visible to the caller.
    pub fn can_see(&self, project: &Label) -> bool {
        self.projects.as_ref().is_none_or(|own| own.contains(project))
    }
}

impl Projects {
    /// `None` if there are no names.
    pub fn new(names: Vec<Label>) -> Option<Projects> {
        (!names.is_empty()).then(|| Projects(names.into_iter().collect()))
    }

    /// The names in order, without duplicates.
    pub fn names(&self) -> &SortedSet<Label> {
        &self.0
    }

    pub fn contains(&self, project: &Label) -> bool {
        self.0.contains(project)
    }

    /// The project, unless there are several.
    pub fn single(&self) -> Option<&Label> {
        self.0.first().filter(|_| self.0.len() == 1)
    }

    /// The names with a noun, as in `projects blog, shop`.
    pub fn describe(&self) -> String {
        let noun = if self.single().is_some() { "project" } else { "projects" };
        format!("{noun} {self}")
    }
}

impl From<Label> for Projects {
    fn from(project: Label) -> Projects {
        Projects([project].into())
    }
}

impl fmt::Display for Projects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Label::to_string)).join(", "))
    }
}

impl Serialize for Projects {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.single() {
            Some(project) => project.serialize(serializer),
            None => self.0.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Projects {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Projects, D::Error> {
        deserializer.deserialize_any(ProjectsVisitor)
    }
}

impl<'de> Visitor<'de> for ProjectsVisitor {
    type Value = Projects;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a project, or a list of at least one")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Projects, E> {
        Label::new(name).map(Projects::from).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Projects, A::Error> {
        let mut names = Vec::new();
        while let Some(name) = items.next_element()? {
            names.push(name);
        }
        Projects::new(names).ok_or_else(|| Error::invalid_length(0, &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_of_one_project_accepts_one_and_refuses_several() {
        let encode = |json| serde_json::to_string(&serde_json::from_str::<Projects>(json).unwrap()).unwrap();
        assert_eq!(encode(r#""shop""#), r#""shop""#);
        assert_eq!(encode(r#"["shop", "shop"]"#), r#""shop""#);

        let several = encode(r#"["shop", "blog"]"#);
        assert_eq!(several, r#"["blog","shop"]"#);
        assert!(serde_json::from_str::<Option<Label>>(&several).is_err());
        assert!(serde_json::from_str::<Option<Projects>>("[]").is_err());
    }
}
