//! Limits a webhook to some authors, labels, CI workflows or projects.
//!
//! A preview has the secrets of its project. A bot such as Dependabot proposes code from third parties that no person
//! has reviewed, so its pull requests get a preview only if the filter names it.

use serde::{Deserialize, Serialize};

use super::{IgnoreReason, WebhookTarget};
use crate::id::Label;

/// The maximum number of names in each list of a filter.
const NAMES_MAX: usize = 50;
/// The maximum length of a name, in characters. GitLab allows labels of this length.
const NAME_LENGTH_MAX: usize = 255;
/// The author that stands for every account except bots.
const ANY_PERSON: &str = "*";

/// The events that a webhook accepts. An empty list does not restrict them, and case is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EventFilter {
    /// The accounts whose pull requests get a preview; `*` is every account except bots, which is the default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authors: Vec<String>,
    /// A pull request has a preview only while it has one of these labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// The CI workflows whose success triggers a deploy, each by its name or its file name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workflows: Vec<String>,
    /// The only projects that an infra webhook deploys. It then does not apply `cluster.toml`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Label>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("authors and labels apply only to a webhook that creates previews; remove them, or add `previews`")]
    NoPullRequests,
    #[error("an infra webhook accepts only pushes; remove the workflows")]
    NoWorkflows,
    #[error("only an infra webhook can be limited to projects; remove them, or set `infra`")]
    NoProjects,
    #[error("a webhook can have at most {NAMES_MAX} each of authors, labels, workflows and projects")]
    TooManyNames,
    #[error("an author, label or workflow must have 1 to {NAME_LENGTH_MAX} characters on one line")]
    InvalidName,
}

/// An account at a Git host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct Account {
    #[serde(default)]
    pub id: Option<i64>,
    /// Sent by GitHub and Gitea.
    login: Option<String>,
    /// Sent by GitLab.
    username: Option<String>,
    /// Sent by GitHub.
    r#type: Option<String>,
}

/// The part of a `workflow_run` event that identifies the workflow.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct WorkflowIdentity {
    workflow: Option<WorkflowNames>,
    workflow_run: WorkflowNames,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
struct WorkflowNames {
    name: Option<String>,
    /// Such as `.github/workflows/ci.yml` at GitHub, and `ci.yml@refs/heads/main` at Gitea.
    path: Option<String>,
}

impl EventFilter {
    pub fn is_empty(&self) -> bool {
        *self == EventFilter::default()
    }

    /// Checks that the filter is valid for a webhook with this target.
    pub fn validate(&self, target: &WebhookTarget) -> Result<(), FilterError> {
        let selects_pull_requests = !self.authors.is_empty() || !self.labels.is_empty();
        if selects_pull_requests && !target.targets_previews() {
            return Err(FilterError::NoPullRequests);
        }
        if !self.workflows.is_empty() && matches!(target, WebhookTarget::Infra { .. }) {
            return Err(FilterError::NoWorkflows);
        }
        if !self.projects.is_empty() && !matches!(target, WebhookTarget::Infra { .. }) {
            return Err(FilterError::NoProjects);
        }

        let lists = [&self.authors, &self.labels, &self.workflows];
        if lists.iter().any(|names| names.len() > NAMES_MAX) || self.projects.len() > NAMES_MAX {
            return Err(FilterError::TooManyNames);
        }
        if lists.into_iter().flatten().all(|name| is_valid_name(name)) { Ok(()) } else { Err(FilterError::InvalidName) }
    }

    pub fn check_author(&self, author: &Account) -> Result<(), IgnoreReason> {
        if author.name() != ANY_PERSON && contains_name(&self.authors, author.name()) {
            return Ok(());
        }
        if author.is_bot() {
            return Err(IgnoreReason::Bot);
        }

        let accepts_any_person = self.authors.is_empty() || contains_name(&self.authors, ANY_PERSON);
        if accepts_any_person { Ok(()) } else { Err(IgnoreReason::OtherAuthor) }
    }

    pub fn accepts_project(&self, project: &Label) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }

    pub fn accepts_labels(&self, labels: &[String]) -> bool {
        self.labels.is_empty() || labels.iter().any(|label| contains_name(&self.labels, label))
    }

    pub fn check_workflow(&self, identity: &WorkflowIdentity) -> Result<(), IgnoreReason> {
        // The run's own name can be a template with a commit message, so the workflow's name is preferred.
        let names = identity.workflow.as_ref().unwrap_or(&identity.workflow_run);
        let mut candidates =
            [names.name.as_deref(), names.file_name(), identity.workflow_run.file_name()].into_iter().flatten();

        let is_accepted = self.workflows.is_empty() || candidates.any(|name| contains_name(&self.workflows, name));
        if is_accepted { Ok(()) } else { Err(IgnoreReason::OtherWorkflow) }
    }

    /// The restrictions as a clause that follows the description of a webhook's action.
    pub fn describe(&self) -> String {
        let projects = Vec::from_iter(self.projects.iter().map(ToString::to_string));
        let clauses = [
            ("by", &self.authors, " or "),
            ("labelled", &self.labels, " or "),
            ("after workflow", &self.workflows, " or "),
            ("only", &projects, " and "),
        ];
        let used_clauses = clauses.into_iter().filter(|(_, names, _)| !names.is_empty());
        used_clauses
            .fold(String::new(), |text, (word, names, separator)| format!("{text}, {word} {}", names.join(separator)))
    }
}

impl Account {
    pub fn name(&self) -> &str {
        self.login.as_deref().or(self.username.as_deref()).unwrap_or_default()
    }

    /// Only GitHub marks its apps. Elsewhere, and for bots that use an ordinary account, the name has to show it.
    fn is_bot(&self) -> bool {
        let name = self.name().to_lowercase();
        let has_bot_word = name
            .split(|c: char| !c.is_alphabetic())
            .any(|word| matches!(word, "bot" | "dependabot" | "renovate" | "renovatebot"));
        let is_system_account =
            name.starts_with("service_account_") || matches!(name.as_str(), "gitea-actions" | "forgejo-actions");

        self.r#type.as_deref() == Some("Bot") || has_bot_word || is_system_account
    }
}

impl WorkflowIdentity {
    /// The identity of a workflow without a file of its own, such as a pipeline at GitLab.
    pub fn named(name: Option<String>) -> WorkflowIdentity {
        WorkflowIdentity { workflow: None, workflow_run: WorkflowNames { name, path: None } }
    }

    /// The identity of a workflow that is known only by its file.
    pub fn of_file(path: String) -> WorkflowIdentity {
        WorkflowIdentity { workflow: None, workflow_run: WorkflowNames { name: None, path: Some(path) } }
    }
}

impl WorkflowNames {
    fn file_name(&self) -> Option<&str> {
        self.path.as_deref()?.split('@').next()?.rsplit('/').next()
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_LENGTH_MAX).contains(&name.chars().count()) && !name.contains(char::is_control)
}

fn contains_name(names: &[String], name: &str) -> bool {
    let name = name.to_lowercase();
    names.iter().any(|listed| listed.to_lowercase() == name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn check_author(authors: &[&str], account: Value) -> Result<(), IgnoreReason> {
        parse::<EventFilter>(json!({ "authors": authors })).check_author(&parse(account))
    }

    #[test]
    fn a_bot_is_accepted_only_by_its_name() {
        for name in
            ["dependabot[bot]", "renovate", "Renovate-Bot", "project_12_bot_5f3a", "group_3_bot1", "gitea-actions"]
        {
            assert_eq!(check_author(&[], json!({ "login": name })), Err(IgnoreReason::Bot), "{name}");
            assert_eq!(check_author(&["*"], json!({ "username": name })), Err(IgnoreReason::Bot), "{name}");
            assert_eq!(check_author(&["*", name], json!({ "login": name })), Ok(()), "{name}");
        }

        assert_eq!(check_author(&[], json!({ "login": "Copilot", "type": "Bot" })), Err(IgnoreReason::Bot));
        assert_eq!(check_author(&[], json!({ "login": "talbot", "type": "User" })), Ok(()));
        assert_eq!(check_author(&["Anna"], json!({ "login": "anna" })), Ok(()));
        assert_eq!(check_author(&["anna"], json!({ "login": "talbot" })), Err(IgnoreReason::OtherAuthor));
        assert_eq!(check_author(&["anna"], json!({})), Err(IgnoreReason::OtherAuthor));
    }

    #[test]
    fn a_workflow_is_selected_by_its_name_or_file() {
        let github = parse(json!({
            "workflow": { "name": "Publish image", "path": ".github/workflows/publish.yml" },
            "workflow_run": { "name": "lint" },
        }));
        let gitea = parse(json!({ "workflow_run": { "path": "publish.yml@refs/heads/main" } }));

        for (identity, name, expected) in [
            (&github, "publish image", Ok(())),
            (&github, "publish.yml", Ok(())),
            (&github, "lint", Err(IgnoreReason::OtherWorkflow)),
            (&gitea, "publish.yml", Ok(())),
            (&gitea, "main", Err(IgnoreReason::OtherWorkflow)),
        ] {
            assert_eq!(
                parse::<EventFilter>(json!({ "workflows": [name] })).check_workflow(identity),
                expected,
                "{name}"
            );
        }
        assert_eq!(EventFilter::default().check_workflow(&github), Ok(()));
    }

    #[test]
    fn a_filter_that_would_have_no_effect_is_refused() {
        let service = WebhookTarget::Redeploy("shop/web".parse().unwrap());
        let infra = WebhookTarget::Infra { path: None };

        for (filter, target, expected) in [
            (json!({ "workflows": ["ci"] }), &service, Ok(())),
            (json!({ "workflows": ["ci"] }), &infra, Err(FilterError::NoWorkflows)),
            (json!({ "labels": ["preview"] }), &service, Err(FilterError::NoPullRequests)),
            (json!({ "workflows": [""] }), &service, Err(FilterError::InvalidName)),
            (json!({ "workflows": vec!["ci"; NAMES_MAX + 1] }), &service, Err(FilterError::TooManyNames)),
        ] {
            assert_eq!(parse::<EventFilter>(filter).validate(target), expected);
        }
    }
}
