//! The commit status APIs of GitHub, GitLab and Gitea, whose API Forgejo shares. All accept a bearer token.
//!
//! The URL of a self-hosted repository does not identify the software of its host, so it has several candidate
//! endpoints. All of them are on the repository's host, except that GitHub's cloud serves its API on a subdomain.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Response, StatusCode};
use orca_model::git::repo::{Repo, Scheme};
use orca_model::git::webhook::delivery::is_commit_id;
use orca_model::git::webhook::{Webhook, WebhookTarget};
use orca_model::time::Timestamp;
use orca_outbound::retry_after;
use serde_json::{Value, json};

use super::tracker::{CommitState, CommitStatus};

/// GitLab's limit for the name of a status and for its link.
const FIELD_BYTES_MAX: usize = 255;
/// GitHub asks for this delay after a rate limit that specifies none.
const RATE_LIMIT_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostSoftware {
    GitHub,
    GitLab,
    Gitea,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub software: HostSoftware,
    /// The URL of the repository's statuses, to which the commit is appended.
    pub url: String,
}

/// The meaning of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseKind {
    Accepted,
    /// The same request may succeed later, after this delay if the host specifies one.
    Unavailable(Option<Duration>),
    /// The token is invalid or lacks the permission.
    Unauthorized,
    /// The endpoint, the repository or the commit does not exist, or is hidden from the token.
    Rejected,
}

/// The endpoints that may accept statuses for this repository, in the order in which they are tried.
pub fn candidate_endpoints(repo: &Repo) -> Vec<Endpoint> {
    let path = repo.path().trim_matches('/').trim_end_matches(".git");
    let origin = web_origin(repo);

    match repo.host() {
        "github.com" | "ssh.github.com" => vec![github_endpoint("https://api.github.com", path)],
        "gitlab.com" => vec![gitlab_endpoint(&origin, path)],
        "codeberg.org" | "gitea.com" => vec![gitea_endpoint(&origin, path)],
        host if host.ends_with(".ghe.com") => vec![github_endpoint(&format!("https://api.{host}"), path)],
        _ => {
            let mut endpoints = vec![gitea_endpoint(&origin, path), gitlab_endpoint(&origin, path)];
            endpoints.push(match path.split_once('/') {
                // The first directory may be the one in which GitLab is installed. GitHub has no nested names.
                Some((root, project)) if project.contains('/') => gitlab_endpoint(&format!("{origin}/{root}"), project),
                Some(_) | None => github_endpoint(&format!("{origin}/api/v3"), path),
            });
            endpoints
        }
    }
}

/// The scheme, host and port of the host's web server. That of an SSH URL is assumed to use the default HTTPS port.
fn web_origin(repo: &Repo) -> String {
    let host = if repo.host().contains(':') { format!("[{}]", repo.host()) } else { repo.host().to_owned() };
    match repo.scheme() {
        Scheme::Https if repo.port() != 443 => format!("https://{host}:{}", repo.port()),
        Scheme::Https | Scheme::Ssh => format!("https://{host}"),
        Scheme::Http => format!("http://{host}:{}", repo.port()),
    }
}

fn github_endpoint(api_root: &str, path: &str) -> Endpoint {
    Endpoint { software: HostSoftware::GitHub, url: format!("{api_root}/repos/{path}/statuses") }
}

fn gitlab_endpoint(root: &str, path: &str) -> Endpoint {
    let project = path.replace('/', "%2F");
    Endpoint { software: HostSoftware::GitLab, url: format!("{root}/api/v4/projects/{project}/statuses") }
}

/// A repository is named `OWNER/NAME`, so any directories before that are those in which Gitea is installed.
fn gitea_endpoint(origin: &str, path: &str) -> Endpoint {
    let name_start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    let (root, name) = path.split_at(name_start);
    Endpoint { software: HostSoftware::Gitea, url: format!("{origin}/{root}api/v1/repos/{name}/statuses") }
}

/// The name of a webhook's statuses. It includes the branch and the directory, because several clusters may deploy one
/// commit with webhooks of the same name.
pub fn status_context(webhook: &Webhook) -> String {
    let Webhook { name, branch, target, .. } = webhook;
    let mut context = match target {
        WebhookTarget::Infra { path: Some(path) } => format!("orca/{name}/{branch}/{path}"),
        WebhookTarget::Infra { path: None } | WebhookTarget::Redeploy(_) => format!("orca/{name}/{branch}"),
        WebhookTarget::Previews { .. } => format!("orca/{name}"),
    };
    context.truncate(context.floor_char_boundary(FIELD_BYTES_MAX));
    context
}

/// The JSON body of a request. `link` is the URL of a preview.
pub fn request_body(software: HostSoftware, context: &str, status: &CommitStatus, link: Option<&str>) -> Value {
    let mut body = json!({ "state": state_name(software, status.state), "description": describe(status) });
    let context_key = if software == HostSoftware::GitLab { "name" } else { "context" };
    body[context_key] = context.into();
    if let Some(link) = link.filter(|link| link.len() <= FIELD_BYTES_MAX) {
        body["target_url"] = link.into();
    }
    body
}

/// Adds the fields that select a pipeline at GitLab, which would otherwise use the commit's newest one. `branch` is that
/// of the webhook, and `pipeline_id` is the pipeline that has received the commit's pending status.
pub fn select_pipeline(body: &mut Value, branch: &str, status: &CommitStatus, pipeline_id: Option<u64>) {
    // GitLab creates a pipeline for a ref that has none. The pipeline of a merge request does not have the ref of its
    // branch, so the new one would replace it in the merge request.
    let is_pipeline_ref = status.pull_request.is_none() && !branch.starts_with("refs/") && !is_commit_id(branch);
    if is_pipeline_ref {
        body["ref"] = branch.into();
    }
    if let Some(id) = pipeline_id {
        body["pipeline_id"] = id.into();
    }
}

/// The pipeline to which GitLab has added a status, from the body of its response.
pub fn parse_pipeline_id(body: &[u8]) -> Option<u64> {
    serde_json::from_slice::<Value>(body).ok()?.get("pipeline_id")?.as_u64()
}

fn state_name(software: HostSoftware, state: CommitState) -> &'static str {
    let is_gitlab = software == HostSoftware::GitLab;
    match state {
        CommitState::Pending if is_gitlab => "running",
        CommitState::Pending => "pending",
        CommitState::Deployed | CommitState::Unchanged => "success",
        CommitState::Failed if is_gitlab => "failed",
        CommitState::Failed => "failure",
        CommitState::Superseded if is_gitlab => "canceled",
        CommitState::Superseded => "error",
    }
}

fn describe(status: &CommitStatus) -> String {
    /// GitHub accepts at most 140 characters.
    const NAMES_LENGTH_MAX: usize = 80;

    if status.state != CommitState::Failed || status.failed_projects.is_empty() {
        return describe_state(status).to_owned();
    }
    let mut names = Vec::from_iter(status.failed_projects.iter().map(|name| name.as_str())).join(", ");
    if names.len() > NAMES_LENGTH_MAX {
        names = format!("{} projects", status.failed_projects.len());
    }
    format!("The deploy of {names} failed; `orca events` shows the cause")
}

fn describe_state(status: &CommitStatus) -> &'static str {
    let is_preview = status.pull_request.is_some();
    match status.state {
        CommitState::Pending if is_preview => "Deploying the preview",
        CommitState::Pending => "Deploying",
        CommitState::Deployed if is_preview => "Preview deployed",
        CommitState::Deployed => "Deployed",
        CommitState::Unchanged => "No new version to deploy",
        CommitState::Failed => "The deploy failed; `orca events` shows the cause",
        CommitState::Superseded => "Superseded before it was deployed",
    }
}

pub fn classify_response(response: &Response<Bytes>, now: Timestamp) -> ResponseKind {
    let body = String::from_utf8_lossy(response.body());
    let delay = retry_after(response).or_else(|| rate_limit_reset(response, now));

    match response.status() {
        // Other codes of success come from servers that respond to every path, as with a login page.
        StatusCode::CREATED => ResponseKind::Accepted,
        // GitLab refuses the state that a status already has.
        StatusCode::BAD_REQUEST if body.contains("Cannot transition status") => ResponseKind::Accepted,
        StatusCode::FORBIDDEN if delay.is_none() && !body.contains("rate limit") => ResponseKind::Unauthorized,
        StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS => {
            ResponseKind::Unavailable(delay.or(Some(RATE_LIMIT_DELAY)))
        }
        StatusCode::UNAUTHORIZED => ResponseKind::Unauthorized,
        // GitLab locks the statuses of a commit while it updates one.
        StatusCode::CONFLICT => ResponseKind::Unavailable(delay),
        status if status.is_server_error() => ResponseKind::Unavailable(delay),
        _ => ResponseKind::Rejected,
    }
}

/// The time until GitHub accepts requests again, if the token has none left.
fn rate_limit_reset(response: &Response<Bytes>, now: Timestamp) -> Option<Duration> {
    let headers = response.headers();
    if headers.get("x-ratelimit-remaining")?.as_bytes() != b"0" {
        return None;
    }
    let seconds: u64 = headers.get("x-ratelimit-reset")?.to_str().ok()?.parse().ok()?;
    Some(Timestamp(seconds.saturating_mul(1_000)).since(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(repo: &str) -> Vec<String> {
        candidate_endpoints(&repo.parse().unwrap()).into_iter().map(|endpoint| endpoint.url).collect()
    }

    fn classify(status: u16, headers: &[(&str, &str)], body: &'static str) -> ResponseKind {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        classify_response(&response.body(Bytes::from(body)).unwrap(), Timestamp(100_000))
    }

    #[test]
    fn a_known_host_has_one_endpoint() {
        for (repo, url) in [
            ("myorg/shop", "https://api.github.com/repos/myorg/shop/statuses"),
            ("git@github.com:myorg/shop.git", "https://api.github.com/repos/myorg/shop/statuses"),
            ("https://acme.ghe.com/myorg/shop", "https://api.acme.ghe.com/repos/myorg/shop/statuses"),
            ("https://gitlab.com/a/b/shop.git", "https://gitlab.com/api/v4/projects/a%2Fb%2Fshop/statuses"),
            ("ssh://git@codeberg.org:2222/a/shop", "https://codeberg.org/api/v1/repos/a/shop/statuses"),
        ] {
            assert_eq!(urls(repo), [url]);
        }
    }

    #[test]
    fn every_endpoint_of_another_host_is_on_that_host() {
        assert_eq!(
            urls("https://github.com.example.com:8443/a/shop.git"),
            [
                "https://github.com.example.com:8443/api/v1/repos/a/shop/statuses",
                "https://github.com.example.com:8443/api/v4/projects/a%2Fshop/statuses",
                "https://github.com.example.com:8443/api/v3/repos/a/shop/statuses",
            ]
        );
        assert_eq!(
            urls("http://[::1]:3000/git/a/shop"),
            [
                "http://[::1]:3000/git/api/v1/repos/a/shop/statuses",
                "http://[::1]:3000/api/v4/projects/git%2Fa%2Fshop/statuses",
                "http://[::1]:3000/git/api/v4/projects/a%2Fshop/statuses",
            ]
        );
    }

    #[test]
    fn a_rate_limit_is_distinguished_from_a_missing_permission() {
        let exhausted = [("x-ratelimit-remaining", "0"), ("x-ratelimit-reset", "130")];
        let remaining = [("x-ratelimit-remaining", "9"), ("x-ratelimit-reset", "130")];

        assert_eq!(classify(403, &exhausted, ""), ResponseKind::Unavailable(Some(Duration::from_secs(30))));
        assert_eq!(classify(403, &remaining, ""), ResponseKind::Unauthorized);
        assert_eq!(classify(403, &[], "a secondary rate limit"), ResponseKind::Unavailable(Some(RATE_LIMIT_DELAY)));
        assert_eq!(classify(429, &[("retry-after", "7")], ""), ResponseKind::Unavailable(Some(Duration::from_secs(7))));
    }

    #[test]
    fn only_a_stored_status_counts_as_accepted() {
        assert_eq!(classify(400, &[], "Cannot transition status via :run from :running"), ResponseKind::Accepted);
        for status in [200, 302, 400, 404, 422] {
            assert_eq!(classify(status, &[], ""), ResponseKind::Rejected);
        }
    }

    #[test]
    fn a_gitlab_status_names_its_branch_and_the_pipeline_of_the_pending_status() {
        let push = CommitStatus::new("ab", CommitState::Deployed);
        let mut preview = push.clone();
        preview.pull_request = Some(7);
        let pipeline_id = parse_pipeline_id(br#"{"id": 93, "pipeline_id": 101}"#);

        for (branch, status, pipeline_id, expected) in [
            ("main", &push, None, json!({ "ref": "main" })),
            ("main", &push, pipeline_id, json!({ "ref": "main", "pipeline_id": 101 })),
            ("main", &preview, pipeline_id, json!({ "pipeline_id": 101 })),
            ("refs/heads/main", &push, None, json!({})),
        ] {
            let mut body = json!({});
            select_pipeline(&mut body, branch, status, pipeline_id);
            assert_eq!(body, expected);
        }
        assert_eq!(parse_pipeline_id(b""), None);
    }

    #[test]
    fn each_host_gets_its_own_names() {
        let status = CommitStatus::new("ab", CommitState::Failed);
        let github = request_body(HostSoftware::GitHub, "orca/a", &status, Some("https://a.test"));
        let gitlab = request_body(HostSoftware::GitLab, "orca/a", &status, None);

        let description = describe(&status);
        assert_eq!(
            github,
            json!({ "state": "failure", "context": "orca/a", "description": description, "target_url": "https://a.test" })
        );
        assert_eq!(gitlab, json!({ "state": "failed", "name": "orca/a", "description": description }));
    }
}
