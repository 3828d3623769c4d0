//! Parses GitLab's pipeline event, which it sends whenever the status of a pipeline changes.
//!
//! At GitLab, a commit status is a part of a pipeline. The statuses that Orca reports for a deploy therefore make the
//! pipeline run and succeed again, with another event. That event must not cause another deploy, so a delivery is
//! identified by the pipeline's own jobs, which a commit status does not change.

use orca_model::git::webhook::delivery::Push;
use orca_model::git::webhook::filter::WorkflowIdentity;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{NotAPush, Notification, PayloadCommit, parse_commit};

/// The sources of the pipelines that run a branch's own jobs. Among the others are `external`, for a pipeline that a
/// commit status has created, and `parent_pipeline`, for a child, which may succeed although its parent fails.
const BRANCH_SOURCES: [&str; 6] = ["push", "web", "trigger", "schedule", "api", "pipeline"];

#[derive(Deserialize)]
pub struct PipelinePayload {
    object_attributes: Pipeline,
    merge_request: Option<IgnoredAny>,
    project: Project,
    commit: Option<PayloadCommit>,
    /// The last attempt of each job. Commit statuses are not listed.
    #[serde(default)]
    builds: Vec<Job>,
}

#[derive(Deserialize)]
struct Pipeline {
    id: u64,
    /// The `workflow:name` of `.gitlab-ci.yml`.
    name: Option<String>,
    /// For a merge request, this is its source branch, which may be in a fork.
    r#ref: String,
    tag: bool,
    sha: String,
    source: Option<String>,
    status: String,
}

#[derive(Deserialize)]
struct Project {
    path_with_namespace: String,
}

#[derive(Deserialize)]
struct Job {
    id: u64,
    status: String,
}

pub fn parse(payload: PipelinePayload) -> Result<Notification, NotAPush> {
    let PipelinePayload { object_attributes: pipeline, merge_request, project, commit, builds } = payload;
    if pipeline.status != "success" {
        return Err(NotAPush::Unsuccessful);
    }
    if merge_request.is_some() {
        return Err(NotAPush::PullRequest);
    }
    if pipeline.tag {
        return Err(NotAPush::NoBranch);
    }
    if !BRANCH_SOURCES.contains(&pipeline.source.as_deref().unwrap_or_default()) {
        return Err(NotAPush::OtherPipeline);
    }

    let branch = pipeline.r#ref.parse().map_err(|_| NotAPush::NoBranch)?;
    let commit = parse_commit(&pipeline.sha, commit.as_ref())
        .ok_or_else(|| NotAPush::Malformed("`sha` is not a commit ID".to_owned()))?;
    // The pipeline of a fork has the fork's name here, for which the webhook ignores it.
    let repo = Some(project.path_with_namespace);

    Ok(Notification::Pipeline {
        push: Push { branch, repo, before: None, commit, commit_ids: Vec::new() },
        workflow: WorkflowIdentity::named(pipeline.name),
        delivery_id: delivery_id(pipeline.id, &builds),
    })
}

/// Changes only when another job succeeds: a manual job raises the count, and a retried job has a higher ID.
fn delivery_id(pipeline_id: u64, jobs: &[Job]) -> String {
    let successful: Vec<u64> = jobs.iter().filter(|job| job.status == "success").map(|job| job.id).collect();
    let newest = successful.iter().copied().max().unwrap_or_default();
    format!("pipeline-{pipeline_id}-{}-{newest}", successful.len())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HEAD: &str = "2222222222222222222222222222222222222222";

    /// Parses the event of a successful pipeline, in which the value at this JSON pointer is replaced.
    fn parse_with(pointer: &str, value: Value) -> Result<Notification, NotAPush> {
        let mut body = json!({
            "object_attributes": {
                "id": 31, "name": "Publish", "ref": "main", "tag": false, "sha": HEAD, "source": "push",
                "status": "success", "stages": ["build"],
            },
            "merge_request": null,
            "project": { "path_with_namespace": "myorg/api" },
            "commit": { "id": HEAD, "message": "Fix it", "author": { "name": "Anna Berg" } },
            "builds": [{ "id": 380, "status": "manual" }, { "id": 381, "status": "success" }],
        });
        *body.pointer_mut(pointer).unwrap() = value;

        let header = |name: &str| (name == "x-gitlab-event").then_some("Pipeline Hook");
        super::super::parse(header, body.to_string().as_bytes())
    }

    fn id_with(pointer: &str, value: Value) -> String {
        match parse_with(pointer, value) {
            Ok(Notification::Pipeline { delivery_id, .. }) => delivery_id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_successful_pipeline_of_a_branch_is_accepted() {
        let parsed = parse_with("/object_attributes/source", json!("web"));
        let Ok(Notification::Pipeline { push, workflow, .. }) = parsed else { panic!("{parsed:?}") };
        assert_eq!((push.branch.as_str(), push.repo.as_deref()), ("main", Some("myorg/api")));
        assert_eq!((push.commit.id.as_str(), push.commit.author.as_str()), (HEAD, "Anna Berg"));
        assert_eq!(workflow, WorkflowIdentity::named(Some("Publish".to_owned())));

        for (pointer, value, expected) in [
            ("/object_attributes/status", json!("running"), NotAPush::Unsuccessful),
            ("/object_attributes/status", json!("failed"), NotAPush::Unsuccessful),
            ("/merge_request", json!({ "source_project_id": 2 }), NotAPush::PullRequest),
            ("/object_attributes/tag", json!(true), NotAPush::NoBranch),
            ("/object_attributes/source", json!("external"), NotAPush::OtherPipeline),
            ("/object_attributes/source", json!("parent_pipeline"), NotAPush::OtherPipeline),
            ("/object_attributes/source", json!("external_pull_request_event"), NotAPush::OtherPipeline),
        ] {
            assert_eq!(parse_with(pointer, value), Err(expected), "{pointer}");
        }
    }

    #[test]
    fn a_commit_status_repeats_a_delivery_and_another_successful_job_does_not() {
        let first = id_with("/object_attributes/stages", json!(["build"]));

        assert_eq!(id_with("/object_attributes/stages", json!(["build", "external"])), first);
        assert_ne!(id_with("/builds/0/status", json!("success")), first);
        assert_ne!(id_with("/builds/1/id", json!(382)), first);
        assert_ne!(id_with("/object_attributes/id", json!(32)), first);
    }
}
