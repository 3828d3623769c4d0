//! Parses the pull request events of GitHub, Gitea and Forgejo, and the merge request events of GitLab.
//!
//! A *preview* is a temporary copy of a project that runs the code of a pull request. It has the secrets of its
//! project, so only code that was pushed to the repository itself may run in one. An event counts as a fork's unless it
//! shows that both branches are in one repository.
//!
//! The *head* of a pull request is its source branch with the newest commit. An event without a head means that the
//! pull request was closed. The *base* is its target branch.

use orca_model::git::repo::Branch;
use orca_model::git::webhook::IgnoreReason;
use orca_model::git::webhook::delivery::Commit;
use orca_model::git::webhook::filter::{Account, WorkflowIdentity};
use orca_model::git::webhook::pull_request::{Head, PullRequestChange, PullRequestEvent};
use orca_model::time::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::payload::{NotAPush, deserialize_present, event_type, parse_json, parse_time};
use super::selection::{ChangeKind, EventCause, PullRequestDelivery};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The delivery requires no action, and the sender gets a successful response.
    #[error(transparent)]
    Ignored(#[from] IgnoreReason),
    /// The body is malformed. The error type is shared with the parser of pushes.
    #[error(transparent)]
    Invalid(#[from] NotAPush),
}

#[derive(Deserialize)]
struct PullRequestPayload {
    action: String,
    changes: Option<PullRequestChanges>,
    pull_request: PullRequestFields,
}

/// Each field is present if the target branch has changed.
#[derive(Deserialize)]
struct PullRequestChanges {
    /// Sent by GitHub.
    base: Option<IgnoredAny>,
    /// Sent by Gitea.
    r#ref: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct PullRequestFields {
    number: u64,
    title: Option<String>,
    state: Option<String>,
    user: Option<Account>,
    labels: Option<Vec<LabelFields>>,
    updated_at: String,
    head: BranchRef,
    base: BranchRef,
}

#[derive(Deserialize)]
struct LabelFields {
    /// Sent by GitHub and Gitea.
    name: Option<String>,
    /// Sent by GitLab.
    title: Option<String>,
}

/// The source or the target branch of a pull request.
#[derive(Deserialize)]
struct BranchRef {
    r#ref: String,
    #[serde(default)]
    sha: String,
    /// Null if the repository was deleted.
    repo: Option<Repository>,
}

#[derive(Deserialize)]
struct Repository {
    id: u64,
    full_name: String,
}

#[derive(Deserialize)]
struct MergeRequestPayload {
    project: Project,
    /// The account that caused the event.
    user: Option<Account>,
    labels: Option<Vec<LabelFields>>,
    changes: Option<MergeRequestChanges>,
    object_attributes: MergeRequestFields,
}

#[derive(Deserialize)]
struct Project {
    path_with_namespace: String,
}

#[derive(Default, Deserialize)]
struct MergeRequestChanges {
    labels: Option<IgnoredAny>,
    target_branch: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct MergeRequestFields {
    /// The number of the merge request within its project.
    iid: u64,
    author_id: Option<i64>,
    title: Option<String>,
    action: Option<String>,
    state: String,
    /// Present if the update has changed the code.
    oldrev: Option<String>,
    updated_at: String,
    source_project_id: Option<u64>,
    target_project_id: u64,
    source_branch: String,
    target_branch: String,
    last_commit: Option<LastCommit>,
}

#[derive(Deserialize)]
struct LastCommit {
    id: String,
}

#[derive(Deserialize)]
struct WorkflowPayload {
    workflow_run: WorkflowRun,
    repository: Repository,
}

#[derive(Deserialize)]
struct WorkflowRun {
    conclusion: Option<String>,
    head_sha: String,
    /// Gitea omits this field. GitHub sends null for a fork that was deleted.
    #[serde(default, deserialize_with = "deserialize_present")]
    head_repository: Option<Option<Repository>>,
    /// Sent by GitHub.
    updated_at: Option<String>,
    /// Sent by Gitea.
    completed_at: Option<String>,
}

/// Forgejo's form of a completed workflow.
#[derive(Deserialize)]
struct ActionRunPayload {
    run: ActionRun,
}

#[derive(Deserialize)]
struct ActionRun {
    repository: Repository,
    /// The name of the workflow's file.
    workflow_id: String,
    /// For a pull request, this is its head, not a merge commit.
    commit_sha: String,
    status: String,
    /// Also set for the AGit workflow.
    is_fork_pull_request: bool,
    /// The end of the last attempt.
    stopped: Option<String>,
}

/// Parses the body of a delivery whose signature was verified.
pub fn parse<'a>(header: impl Fn(&str) -> Option<&'a str>, body: &[u8]) -> Result<PullRequestDelivery, PayloadError> {
    match event_type(header).to_ascii_lowercase().as_str() {
        "pull_request" => parse_pull_request(parse_json(body)?),
        "merge request hook" => parse_merge_request(parse_json(body)?),
        "workflow_run" => {
            let identity: WorkflowIdentity = parse_json(body)?;
            Ok(PullRequestDelivery { event: parse_workflow(parse_json(body)?)?, cause: EventCause::Workflow(identity) })
        }
        "action_run_success" => parse_action_run(parse_json(body)?),
        _ => Err(IgnoreReason::PullRequestsOnly.into()),
    }
}

fn parse_pull_request(payload: PullRequestPayload) -> Result<PullRequestDelivery, PayloadError> {
    let PullRequestFields { number, title, state, user, labels, updated_at, head: source, base } = payload.pull_request;
    let repo = match (source.repo, base.repo) {
        (Some(source_repo), Some(base_repo)) if source_repo.id == base_repo.id => base_repo.full_name,
        _ => return Err(IgnoreReason::Fork.into()),
    };

    let is_open = state.as_deref() == Some("open");
    let changes_target = payload.changes.is_some_and(|changes| changes.base.is_some() || changes.r#ref.is_some());
    // `kind` is `None` if the pull request was closed. GitHub and Gitea have different names for some actions.
    let kind = match payload.action.as_str() {
        "opened" | "reopened" | "synchronize" | "synchronized" => Some(ChangeKind::Code),
        "edited" if is_open && changes_target => Some(ChangeKind::Target),
        "labeled" | "unlabeled" | "label_updated" | "label_cleared" if is_open => Some(ChangeKind::Labels),
        "closed" => None,
        _ => return Err(IgnoreReason::NoChange.into()),
    };

    let account = user.unwrap_or_default();
    let is_closed = kind.is_none();
    let head = if is_closed { None } else { Some(parse_head(&source.r#ref, &source.sha, &account, title)?) };
    let change = PullRequestChange::Updated { number, base: parse_branch(&base.r#ref)?, head };
    let event = PullRequestEvent { repo, at: parse_host_time(&updated_at)?, change };

    // After `label_cleared`, the pull request has no labels, even if the event still lists some.
    let labels = if payload.action == "label_cleared" { None } else { labels };
    Ok(PullRequestDelivery { event, cause: event_cause(kind, account, labels) })
}

fn parse_merge_request(payload: MergeRequestPayload) -> Result<PullRequestDelivery, PayloadError> {
    let MergeRequestPayload { project, user, labels, changes, object_attributes: request } = payload;
    if request.source_project_id != Some(request.target_project_id) {
        return Err(IgnoreReason::Fork.into());
    }

    let account = user.unwrap_or_default();
    let changes = changes.unwrap_or_default();
    let is_author = account.id.is_some() && account.id == request.author_id;
    let has_new_code = request.oldrev.is_some();
    // `kind` is `None` if the merge request was closed or merged.
    let kind = match (request.action.as_deref(), request.state.as_str()) {
        (Some("open" | "reopen"), "opened") => Some(ChangeKind::Code),
        (Some("update"), "opened") if has_new_code => Some(ChangeKind::Code),
        // The webhook's filter, which excludes bots, sees only the account that made the change. A new target branch
        // therefore counts only if the author set it. Otherwise a bot's merge request could get a preview.
        (Some("update"), "opened") if is_author && changes.target_branch.is_some() => Some(ChangeKind::Target),
        // A label counts from any account, because it is an approval.
        (Some("update"), "opened") if changes.labels.is_some() => Some(ChangeKind::Labels),
        (Some("close" | "merge"), _) => None,
        _ => return Err(IgnoreReason::NoChange.into()),
    };

    let head = match (kind, request.last_commit) {
        (Some(_), Some(commit)) => Some(parse_head(&request.source_branch, &commit.id, &account, request.title)?),
        (Some(_), None) => return Err(IgnoreReason::NoChange.into()),
        (None, _) => None,
    };
    let change = PullRequestChange::Updated { number: request.iid, base: parse_branch(&request.target_branch)?, head };
    let at = parse_host_time(&request.updated_at)?;

    let event = PullRequestEvent { repo: project.path_with_namespace, at, change };
    Ok(PullRequestDelivery { event, cause: event_cause(kind, account, labels) })
}

/// The cause of an event. Without a `kind`, the pull request was closed.
fn event_cause(kind: Option<ChangeKind>, account: Account, labels: Option<Vec<LabelFields>>) -> EventCause {
    let labels = labels.into_iter().flatten().filter_map(|label| label.name.or(label.title)).collect();
    kind.map_or(EventCause::Closed, |kind| EventCause::Changed { kind, account, labels })
}

fn parse_workflow(payload: WorkflowPayload) -> Result<PullRequestEvent, PayloadError> {
    let WorkflowPayload { workflow_run: run, repository } = payload;
    if run.head_repository.is_some_and(|head| head.is_none_or(|head| head.id != repository.id)) {
        return Err(IgnoreReason::Fork.into());
    }
    if run.conclusion.as_deref() != Some("success") {
        return Err(IgnoreReason::NoChange.into());
    }
    workflow_success(repository, &run.head_sha, run.updated_at.or(run.completed_at))
}

fn parse_action_run(ActionRunPayload { run }: ActionRunPayload) -> Result<PullRequestDelivery, PayloadError> {
    if run.is_fork_pull_request {
        return Err(IgnoreReason::Fork.into());
    }
    // The type of the event is not signed, so the body of a failed run may be replayed under it.
    if run.status != "success" {
        return Err(IgnoreReason::NoChange.into());
    }

    let event = workflow_success(run.repository, &run.commit_sha, run.stopped)?;
    Ok(PullRequestDelivery { event, cause: EventCause::Workflow(WorkflowIdentity::of_file(run.workflow_id)) })
}

fn workflow_success(
    repository: Repository,
    commit_id: &str,
    ended: Option<String>,
) -> Result<PullRequestEvent, PayloadError> {
    let at = parse_host_time(&ended.unwrap_or_default())?;

    // `Commit::new` is used only to validate the ID, so it gets no author and no message.
    let commit = Commit::new(commit_id, "", "", at).ok_or_else(|| invalid("the run has no valid commit ID"))?.id;
    Ok(PullRequestEvent { repo: repository.full_name, at, change: PullRequestChange::WorkflowSucceeded { commit } })
}

/// The author and the title of the pull request serve as those of its commit, whose time is unknown.
fn parse_head(branch: &str, commit_id: &str, author: &Account, title: Option<String>) -> Result<Head, PayloadError> {
    // With Gitea's AGit workflow, any user who can read the repository opens a pull request without a fork or a branch.
    // Its source is then a full reference, such as `refs/pull/7/head`, and its code is as untrusted as that of a fork.
    if branch.starts_with("refs/") {
        return Err(IgnoreReason::Fork.into());
    }
    let commit = Commit::new(commit_id, author.name(), &title.unwrap_or_default(), Timestamp::default());
    Ok(Head { branch: parse_branch(branch)?, commit: commit.ok_or_else(|| invalid("the head is not a commit ID"))? })
}

/// An event with an invalid name is ignored, not rejected, because GitLab disables a webhook after four errors.
fn parse_branch(name: &str) -> Result<Branch, PayloadError> {
    name.parse().map_err(|_| IgnoreReason::InvalidBranch.into())
}

fn parse_host_time(text: &str) -> Result<Timestamp, PayloadError> {
    parse_time(text).or_else(|| parse_gitlab_time(text)).ok_or_else(|| invalid("the event has no valid time"))
}

/// GitLab also writes `2026-01-02 03:04:05 UTC` and `2026-01-02 04:04:05 +0100`.
fn parse_gitlab_time(text: &str) -> Option<Timestamp> {
    let at = chrono::DateTime::parse_from_str(&text.replace("UTC", "+0000"), "%Y-%m-%d %H:%M:%S %z").ok()?;
    u64::try_from(at.timestamp_millis()).ok().map(Timestamp)
}

fn invalid(reason: &str) -> PayloadError {
    NotAPush::Malformed(reason.to_owned()).into()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HEAD: &str = "2222222222222222222222222222222222222222";

    fn parse_event(event: &str, body: &Value) -> Result<PullRequestEvent, PayloadError> {
        parse(|name| (name == "x-github-event").then_some(event), body.to_string().as_bytes())
            .map(|delivery| delivery.event)
    }

    /// An event of a pull request from `branch` in the repository `source`, into repository 1.
    fn github_event(action: &str, branch: &str, source: &Value) -> Result<PullRequestEvent, PayloadError> {
        let request = json!({
            "number": 7, "title": "Fix it", "updated_at": "2026-01-02T03:04:05Z",
            "user": { "login": "anna", "username": "anna" },
            "head": { "ref": branch, "sha": HEAD, "repo": source },
            "base": { "ref": "main", "repo": repository(1) },
        });
        parse_event("pull_request", &json!({ "action": action, "pull_request": request }))
    }

    /// An event of a merge request from the project with the ID `source`, into project 1. `oldrev` marks new code.
    fn gitlab_event(
        action: &str,
        state: &str,
        oldrev: Option<&str>,
        source: u64,
    ) -> Result<PullRequestEvent, PayloadError> {
        let request = json!({
            "iid": 7, "title": "Fix it", "action": action, "state": state, "oldrev": oldrev,
            "updated_at": "2026-01-02 03:04:05 UTC", "source_project_id": source, "target_project_id": 1,
            "source_branch": "fix", "target_branch": "main", "last_commit": { "id": HEAD },
        });
        let project = json!({ "path_with_namespace": "myorg/shop" });
        let user = json!({ "username": "anna" });
        parse_event("Merge Request Hook", &json!({ "project": project, "user": user, "object_attributes": request }))
    }

    fn repository(id: u64) -> Value {
        json!({ "id": id, "full_name": "myorg/shop" })
    }

    #[test]
    fn all_hosts_open_update_and_close_a_pull_request_alike() {
        let same_repository = repository(1);
        let opened = github_event("opened", "fix", &same_repository).unwrap();
        let PullRequestChange::Updated { number: 7, head: Some(head), .. } = &opened.change else {
            panic!("{opened:?}")
        };
        assert_eq!((head.branch.as_str(), head.commit.id.as_str(), head.commit.author.as_str()), ("fix", HEAD, "anna"));
        for result in [
            github_event("synchronize", "fix", &same_repository),
            github_event("synchronized", "fix", &same_repository),
            gitlab_event("open", "opened", None, 1),
            gitlab_event("update", "opened", Some(HEAD), 1),
        ] {
            assert_eq!(result.as_ref(), Ok(&opened));
        }

        // Gitea reports this name once the branch is deleted.
        let closed = github_event("closed", "refs/pull/7/head", &same_repository).unwrap();
        assert!(matches!(closed.change, PullRequestChange::Updated { head: None, .. }));
        assert_eq!(gitlab_event("merge", "merged", None, 1), Ok(closed));
        for other in [github_event("assigned", "fix", &same_repository), gitlab_event("update", "closed", None, 1)] {
            assert_eq!(other, Err(PayloadError::Ignored(IgnoreReason::NoChange)));
        }
    }

    #[test]
    fn a_successful_run_at_forgejo_counts_as_a_workflow_unless_it_is_of_a_fork() {
        let parse_with = |key: &str, value: Value| {
            let mut run = json!({
                "repository": repository(1), "workflow_id": "publish.yml", "prettyref": "#7", "commit_sha": HEAD,
                "is_fork_pull_request": false, "event": "pull_request", "status": "success",
                "stopped": "2026-01-02T04:04:05+01:00",
            });
            run[key] = value;
            let header = |name: &str| (name == "x-forgejo-event").then_some("action_run_success");
            parse(header, json!({ "action": "success", "run": run }).to_string().as_bytes())
        };

        let expected = PullRequestDelivery {
            event: PullRequestEvent {
                repo: "myorg/shop".to_owned(),
                at: parse_time("2026-01-02T03:04:05Z").unwrap(),
                change: PullRequestChange::WorkflowSucceeded { commit: HEAD.to_owned() },
            },
            cause: EventCause::Workflow(WorkflowIdentity::of_file("publish.yml".to_owned())),
        };
        for event in ["pull_request", "push"] {
            assert_eq!(parse_with("event", json!(event)).as_ref(), Ok(&expected));
        }

        assert_eq!(parse_with("is_fork_pull_request", json!(true)), Err(IgnoreReason::Fork.into()));
        assert_eq!(parse_with("status", json!("failure")), Err(IgnoreReason::NoChange.into()));
        assert!(matches!(parse_with("commit_sha", json!("main")), Err(PayloadError::Invalid(_))));
    }

    #[test]
    fn no_event_of_a_fork_is_accepted() {
        let run = json!({
            "conclusion": "success", "head_sha": HEAD, "head_repository": repository(2),
            "updated_at": "2026-01-02T03:04:05Z"
        });
        let mut run_of_deleted_fork = run.clone();
        run_of_deleted_fork["head_repository"] = Value::Null;
        for fork in [
            parse_event("workflow_run", &json!({ "workflow_run": run_of_deleted_fork, "repository": repository(1) })),
            github_event("opened", "fix", &repository(2)),
            github_event("closed", "fix", &repository(2)),
            github_event("synchronize", "fix", &Value::Null),
            github_event("opened", "refs/pull/7/head", &repository(1)),
            gitlab_event("open", "opened", None, 2),
            parse_event("workflow_run", &json!({ "workflow_run": run, "repository": repository(1) })),
        ] {
            assert_eq!(fork, Err(PayloadError::Ignored(IgnoreReason::Fork)));
        }

        // The same run is accepted if repository 2 is the webhook's own.
        assert!(parse_event("workflow_run", &json!({ "workflow_run": run, "repository": repository(2) })).is_ok());
    }
}
