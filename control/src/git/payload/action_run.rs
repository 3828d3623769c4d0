//! Parses `action_run_success`, with which Forgejo announces a successful workflow.

use orca_model::git::webhook::delivery::Push;
use orca_model::git::webhook::filter::WorkflowIdentity;
use serde::Deserialize;

use super::{NotAPush, Notification, Repository, parse_commit};

#[derive(Deserialize)]
pub(super) struct Payload {
    run: Run,
}

#[derive(Deserialize)]
struct Run {
    repository: Repository,
    /// The name of the workflow's file.
    workflow_id: String,
    /// The short name of a branch or a tag, or `#NUMBER` for a pull request.
    prettyref: String,
    commit_sha: String,
    status: String,
    is_fork_pull_request: bool,
    /// The event that started the workflow.
    event: String,
    /// The payload of that event, as JSON.
    #[serde(default)]
    event_payload: String,
}

#[derive(Deserialize)]
struct Trigger {
    r#ref: String,
}

pub(super) fn parse(Payload { run }: Payload) -> Result<Notification, NotAPush> {
    // The type of the event is not signed, so the body of a failed run may be replayed under it.
    if run.status != "success" {
        return Err(NotAPush::Unsuccessful);
    }
    if run.is_fork_pull_request || run.event.starts_with("pull_request") {
        return Err(NotAPush::PullRequest);
    }

    let trigger = serde_json::from_slice::<Trigger>(run.event_payload.as_bytes());
    let is_tag = trigger.is_ok_and(|trigger| trigger.r#ref.starts_with("refs/tags/"));
    let branch = run.prettyref.parse().ok().filter(|_| !is_tag).ok_or(NotAPush::NoBranch)?;
    let commit = parse_commit(&run.commit_sha, None)
        .ok_or_else(|| NotAPush::Malformed("`commit_sha` is not a commit ID".to_owned()))?;

    let push = Push { branch, repo: run.repository.full_name, before: None, commit, commit_ids: Vec::new() };
    Ok(Notification::Workflow(push, WorkflowIdentity::of_file(run.workflow_id)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse_with(key: &str, value: Value) -> Result<Notification, NotAPush> {
        let mut run = json!({
            "repository": {"full_name": "acme/api"},
            "workflow_id": "publish.yml",
            "prettyref": "main",
            "commit_sha": "a".repeat(40),
            "status": "success",
            "is_fork_pull_request": false,
            "event": "push",
        });
        run[key] = value;
        let header = |name: &str| (name == "x-forgejo-event").then_some("action_run_success");
        super::super::parse(header, json!({ "run": run }).to_string().as_bytes())
    }

    #[test]
    fn only_a_successful_run_on_a_branch_counts_as_a_workflow() {
        let Ok(Notification::Workflow(push, workflow)) = parse_with("event", json!("schedule")) else {
            panic!("ignored")
        };
        assert_eq!((push.branch.to_string().as_str(), push.repo.as_deref()), ("main", Some("acme/api")));
        assert_eq!(workflow, WorkflowIdentity::of_file("publish.yml".to_owned()));

        for (key, value, reason) in [
            ("status", json!("failure"), NotAPush::Unsuccessful),
            ("event", json!("pull_request_sync"), NotAPush::PullRequest),
            ("is_fork_pull_request", json!(true), NotAPush::PullRequest),
            ("event_payload", json!(r#"{"ref": "refs/tags/main"}"#), NotAPush::NoBranch),
        ] {
            assert_eq!(parse_with(key, value), Err(reason), "{key}");
        }
    }
}
