//! Parses the events that Git hosts and registries send: pushes, completed workflows and published images. A delivery
//! is untrusted until its signature is verified: the signature is read from the headers or the URL, and the body is
//! parsed only after verification.
//!
//! A *delivery* is one HTTP request to a webhook. The hosts name their fields differently, so the payload types have
//! the fields of all hosts, most of them optional.

mod action_run;
mod pipeline;

use orca_cluster::image::tagged::TaggedImage;
use orca_model::git::webhook::delivery::{Commit, Push, is_commit_id};
use orca_model::git::webhook::filter::WorkflowIdentity;
use orca_model::time::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

/// The maximum size of a body. GitHub sends up to 25 MB for one push.
pub const BODY_BYTES_MAX: u64 = 25 << 20;
/// Most bodies are far smaller than this. Only a few larger ones may be in memory at the same time.
pub const SMALL_BODY_BYTES_MAX: u64 = 1 << 20;
/// The maximum length of a delivery ID. Git hosts send UUIDs.
pub const ID_LENGTH_MAX: usize = 100;
/// The maximum number of commits that are remembered from one push. The newest are kept.
const PUSH_COMMITS_MAX: usize = 50;

/// The proof that a request's sender knows the webhook's secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signature<'a> {
    /// HMAC-SHA256 of the body as it was sent, or of its [form payload](form_payload).
    Hmac([u8; 32]),
    /// The secret itself, as GitLab sends it.
    Token(&'a str),
    /// The headers of the Standard Webhooks specification, which GitLab sends for a signing token. `signatures` is a
    /// list of `v1,BASE64` with spaces between them: HMAC-SHA256 of the ID, the time and the body, joined by dots.
    Standard { id: &'a str, timestamp: &'a str, signatures: &'a str },
    /// The secret itself, percent-encoded in the URL. Docker Hub can neither sign a body nor add a header.
    Query(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the delivery has no valid signature")]
pub struct Unsigned;

/// The signature headers of GitHub, Gitea, Forgejo and Gogs, and generic ones for custom senders. Some hosts send
/// several of them, each over the same body.
const HMAC_HEADERS: [&str; 6] = [
    "x-hub-signature-256",
    "x-gitea-signature",
    "x-forgejo-signature",
    "x-gogs-signature",
    "x-signature-256",
    "x-signature",
];
const TOKEN_HEADER: &str = "x-gitlab-token";
const ID_HEADERS: [&str; 7] = [
    "x-github-delivery",
    "x-gitea-delivery",
    "x-forgejo-delivery",
    "x-gogs-delivery",
    "x-gitlab-event-uuid",
    "x-delivery-id",
    "x-request-id",
];
const EVENT_HEADERS: [&str; 5] =
    ["x-github-event", "x-gitea-event", "x-forgejo-event", "x-gogs-event", "x-gitlab-event"];

/// The signature of a request, from its headers or else from the query of its URL. Headers are looked up by their names
/// in lower case.
pub fn signature<'a>(
    header: impl Fn(&str) -> Option<&'a str>,
    query: Option<&'a str>,
) -> Result<Signature<'a>, Unsigned> {
    if let Some(value) = HMAC_HEADERS.into_iter().find_map(&header) {
        let digits = value.strip_prefix("sha256=").unwrap_or(value);
        return decode_hex(digits).map(Signature::Hmac).ok_or(Unsigned);
    }
    if let Some(token) = header(TOKEN_HEADER) {
        return if token.is_empty() { Err(Unsigned) } else { Ok(Signature::Token(token)) };
    }

    // A token in the URL takes precedence over the Standard Webhooks headers below, because some senders always add
    // those, signed with a key of their own.
    let token = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("token="));
    if let Some(token) = token.filter(|token| !token.is_empty()) {
        return Ok(Signature::Query(token));
    }

    Ok(Signature::Standard {
        id: header("webhook-id").ok_or(Unsigned)?,
        timestamp: header("webhook-timestamp").ok_or(Unsigned)?,
        signatures: header("webhook-signature").ok_or(Unsigned)?,
    })
}

fn decode_hex(digits: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    hex::decode_to_slice(digits, &mut bytes).ok()?;
    Some(bytes)
}

/// The ID that the Git host has assigned to this delivery. It is not signed.
pub fn id<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    let id = ID_HEADERS.into_iter().find_map(header)?;
    let is_valid = !id.is_empty() && id.len() <= ID_LENGTH_MAX && id.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| id.to_owned())
}

/// The content of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notification {
    Push(Push),
    /// A CI workflow has succeeded for this commit, and may have published its image.
    Workflow(Push, WorkflowIdentity),
    /// A pipeline has succeeded at GitLab. `delivery_id` takes the place of the ID in the headers.
    Pipeline {
        push: Push,
        workflow: WorkflowIdentity,
        delivery_id: String,
    },
    /// A registry has received an image.
    Image(TaggedImage),
}

/// Why a correctly signed delivery yields no [`Notification`]. Only `Malformed` is an error of the sender.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAPush {
    #[error("`{0}` is not a push, workflow_run, pipeline or package event; there is nothing to do")]
    Event(String),
    #[error("this is not a push to a branch; there is nothing to do")]
    NoBranch,
    #[error("the branch was deleted; there is nothing to do")]
    Deleted,
    #[error("the workflow has not completed successfully; there is nothing to do")]
    Unsuccessful,
    #[error("the workflow ran for a pull request or a fork; there is nothing to do")]
    PullRequest,
    #[error("the pipeline is a child, an external one, or otherwise not the branch's own; there is nothing to do")]
    OtherPipeline,
    #[error("no tag of a container image was published; there is nothing to do")]
    NoImage,
    #[error("the body is not a valid JSON event: {0}")]
    Malformed(String),
}

#[derive(Deserialize)]
struct PushPayload {
    r#ref: Option<String>,
    /// The head of the branch before the push.
    before: Option<String>,
    /// The head of the branch after the push.
    after: Option<String>,
    head_commit: Option<PayloadCommit>,
    #[serde(default)]
    commits: Vec<PayloadCommit>,
    repository: Option<Repository>,
    /// Sent by GitLab.
    project: Option<Repository>,
    /// Sent by Docker Hub, which sets no event header.
    push_data: Option<PushData>,
}

#[derive(Deserialize)]
struct PushData {
    tag: Option<String>,
}

#[derive(Deserialize)]
struct PayloadCommit {
    id: String,
    #[serde(default)]
    message: String,
    timestamp: Option<String>,
    author: Option<Author>,
}

#[derive(Deserialize)]
struct Author {
    name: Option<String>,
}

#[derive(Deserialize)]
struct Repository {
    full_name: Option<String>,
    path_with_namespace: Option<String>,
    /// Sent by Docker Hub.
    repo_name: Option<String>,
}

#[derive(Deserialize)]
struct WorkflowPayload {
    workflow_run: WorkflowRun,
    repository: Repository,
}

#[derive(Deserialize)]
struct WorkflowRun {
    /// The event that started the workflow.
    event: Option<String>,
    /// Absent until the run has completed.
    conclusion: Option<String>,
    head_branch: Option<String>,
    head_sha: String,
    head_commit: Option<PayloadCommit>,
    /// Gitea omits this field. GitHub sends null for a fork that was deleted.
    #[serde(default, deserialize_with = "deserialize_present")]
    head_repository: Option<Option<Repository>>,
}

#[derive(Deserialize)]
struct PackagePayload {
    action: String,
    #[serde(alias = "registry_package")]
    package: Package,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    owner: Option<Owner>,
    /// Sent by GitHub.
    package_version: Option<PackageVersion>,
    /// Sent by Gitea.
    r#type: Option<String>,
    /// The tag of a container image, sent by Gitea.
    version: Option<String>,
}

#[derive(Deserialize)]
struct Owner {
    login: String,
}

#[derive(Deserialize)]
struct PackageVersion {
    container_metadata: Option<ContainerMetadata>,
}

#[derive(Deserialize)]
struct ContainerMetadata {
    tag: Option<Tag>,
}

#[derive(Deserialize)]
struct Tag {
    name: Option<String>,
}

/// Parses the body of a delivery whose signature was verified.
pub fn parse<'a>(header: impl Fn(&str) -> Option<&'a str>, body: &[u8]) -> Result<Notification, NotAPush> {
    let event = event_type(header);
    match event.to_ascii_lowercase().as_str() {
        // GitLab calls this event `Push Hook`. Its `Tag Push Hook` is not a push to a branch.
        "push" | "push hook" => {
            let mut payload: PushPayload = parse_json(body)?;
            // Docker Hub sends no event header, so its announcement of an image also arrives here.
            match payload.push_data.take() {
                Some(pushed) => image_notification(payload.repository.and_then(|repo| repo.repo_name), pushed.tag),
                None => parse_push(payload).map(Notification::Push),
            }
        }
        "workflow_run" => {
            // The body is parsed twice: for the commit, and for the fields that identify the workflow.
            let push = parse_workflow(parse_json(body)?)?;
            let identity: WorkflowIdentity = parse_json(body)?;
            Ok(Notification::Workflow(push, identity))
        }
        "action_run_success" => action_run::parse(parse_json(body)?),
        "pipeline hook" => pipeline::parse(parse_json(body)?),
        "package" | "registry_package" => parse_package(parse_json(body)?),
        // The error quotes the sender's text, so that is shortened and made printable.
        _ => Err(NotAPush::Event(event.chars().filter(char::is_ascii_graphic).take(40).collect())),
    }
}

/// The type of the event. It is not signed. A delivery without one, such as that of Docker Hub, counts as a push.
pub(super) fn event_type<'a>(header: impl Fn(&str) -> Option<&'a str>) -> &'a str {
    EVENT_HEADERS.into_iter().find_map(header).unwrap_or("push")
}

pub(super) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, NotAPush> {
    serde_json::from_slice(form_payload(body).as_deref().unwrap_or(body))
        .map_err(|error| NotAPush::Malformed(error.to_string().chars().take(200).collect()))
}

/// Deserializes a field to `Some` even if it is null, so that `None` means that the field is absent.
pub(super) fn deserialize_present<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    T::deserialize(deserializer).map(Some)
}

/// The decoded JSON of a form-encoded body. GitHub signs the whole form, but Gitea signs only this value.
pub fn form_payload(body: &[u8]) -> Option<Vec<u8>> {
    body.strip_prefix(b"payload=")?.split(|byte| *byte == b'&').next().map(from_form)
}

fn image_notification(name: Option<String>, tag: Option<String>) -> Result<Notification, NotAPush> {
    // For a multi-platform image, a registry also announces the manifest of each platform, with an empty tag.
    let tag = tag.filter(|tag| !tag.is_empty());
    let (Some(name), Some(tag)) = (name, tag) else { return Err(NotAPush::NoImage) };
    Ok(Notification::Image(TaggedImage { name, tag }))
}

fn parse_package(PackagePayload { action, package }: PackagePayload) -> Result<Notification, NotAPush> {
    let Package { name, owner, package_version, r#type, version } = package;
    // The first arm is for the actions of GitHub, and the second for that of Gitea.
    let tag = match action.as_str() {
        "published" | "updated" => package_version.and_then(|version| version.container_metadata?.tag?.name),
        "created" if r#type.as_deref() == Some("container") => version,
        _ => None,
    };
    image_notification(owner.map(|owner| format!("{}/{name}", owner.login)), tag)
}

fn parse_workflow(WorkflowPayload { workflow_run: run, repository }: WorkflowPayload) -> Result<Push, NotAPush> {
    if run.conclusion.as_deref() != Some("success") {
        return Err(NotAPush::Unsuccessful);
    }

    // A run for a fork or a pull request is ignored, because anyone can start one from a branch that has the same name
    // as the deployed branch.
    let is_fork =
        run.head_repository.is_some_and(|head| head.is_none_or(|head| head.full_name != repository.full_name));
    if is_fork || run.event.is_some_and(|event| event.starts_with("pull_request")) {
        return Err(NotAPush::PullRequest);
    }

    let branch = run.head_branch.and_then(|name| name.parse().ok()).ok_or(NotAPush::NoBranch)?;
    let commit = parse_commit(&run.head_sha, run.head_commit.as_ref())
        .ok_or_else(|| NotAPush::Malformed("`head_sha` is not a commit ID".to_owned()))?;
    Ok(Push { branch, repo: repository.full_name, before: None, commit, commit_ids: Vec::new() })
}

fn parse_push(payload: PushPayload) -> Result<Push, NotAPush> {
    let branch = payload.r#ref.as_deref().and_then(|name| name.strip_prefix("refs/heads/"));
    let branch = branch.and_then(|name| name.parse().ok()).ok_or(NotAPush::NoBranch)?;
    let after = payload.after.unwrap_or_default();
    // For a deleted branch, the new commit ID is all zeros.
    if !after.is_empty() && after.bytes().all(|byte| byte == b'0') {
        return Err(NotAPush::Deleted);
    }

    // The author and the message of the new head are in `head_commit`, or else in the list of commits.
    let details = payload.head_commit.iter().chain(payload.commits.iter().rev()).find(|commit| commit.id == after);
    let commit =
        parse_commit(&after, details).ok_or_else(|| NotAPush::Malformed("`after` is not a commit ID".to_owned()))?;

    let skipped = payload.commits.len().saturating_sub(PUSH_COMMITS_MAX);
    let commit_ids = payload.commits.into_iter().skip(skipped).map(|commit| commit.id).filter(|id| is_commit_id(id));

    // GitLab has the repository's name in `project.path_with_namespace`, and the others in `repository.full_name`.
    let repositories = [payload.repository, payload.project].into_iter().flatten();
    let repo = repositories.filter_map(|repo| repo.full_name.or(repo.path_with_namespace)).next();
    Ok(Push {
        branch,
        repo,
        before: payload.before.filter(|id| is_commit_id(id)),
        commit,
        commit_ids: commit_ids.collect(),
    })
}

fn parse_commit(id: &str, details: Option<&PayloadCommit>) -> Option<Commit> {
    let author = details.and_then(|commit| commit.author.as_ref()?.name.as_deref()).unwrap_or_default();
    let message = details.map_or("", |commit| &commit.message);
    let at = details.and_then(|commit| parse_time(commit.timestamp.as_deref()?)).unwrap_or_default();
    Commit::new(id, author, message, at)
}

pub(super) fn parse_time(text: &str) -> Option<Timestamp> {
    let at = chrono::DateTime::parse_from_rfc3339(text).ok()?;
    u64::try_from(at.timestamp_millis()).ok().map(Timestamp)
}

/// Decodes one value of a query or of an `application/x-www-form-urlencoded` body.
pub fn from_form(text: &[u8]) -> Vec<u8> {
    // `+` stands for a space, and `%2B` for a plus sign. Replacing after decoding would turn both into spaces.
    let with_spaces: Vec<u8> = text.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
    percent_encoding::percent_decode(&with_spaces).collect()
}

#[cfg(test)]
mod tests {
    use orca_model::git::webhook::delivery::TEXT_LENGTH_MAX;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const AFTER: &str = "2222222222222222222222222222222222222222";
    const BEFORE: &str = "1111111111111111111111111111111111111111";

    fn headers<'a>(fields: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<&'a str> {
        |name| fields.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    fn github_push(after: &str) -> String {
        format!(
            r#"{{"ref":"refs/heads/main","before":"{BEFORE}","after":"{after}","repository":{{"full_name":"myorg/infra","id":1}},
            "commits":[{{"id":"{after}","message":"Fix the header\n\nIt was wrong","timestamp":"2026-01-02T03:04:05+01:00",
            "author":{{"name":"Anna Berg","email":"anna@example.com"}}}}],"forced":false}}"#
        )
    }

    fn parse_event(event: &str, body: Value) -> Result<Notification, NotAPush> {
        parse(headers(&[("x-github-event", event)]), body.to_string().as_bytes())
    }

    fn parse_workflow_run(conclusion: Option<&str>, event: &str, head_repo: &str) -> Result<Notification, NotAPush> {
        let run = json!({
            "conclusion": conclusion, "event": event, "head_branch": "main", "head_sha": AFTER,
            "head_commit": {"id": AFTER, "message": "Fix it", "author": {"name": "Anna Berg"}},
            "head_repository": {"full_name": head_repo},
        });
        let body = json!({"workflow_run": run, "repository": {"full_name": "myorg/api"}});
        parse(headers(&[("x-github-event", "workflow_run")]), body.to_string().as_bytes())
    }

    fn parse_github_package(event: &str, tag: &str) -> Result<Notification, NotAPush> {
        let version = json!({"container_metadata": {"tag": {"name": tag}}});
        let package = json!({"name": "api", "owner": {"login": "myorg"}, "package_version": version});
        parse_event(event, json!({"action": "published", event: package}))
    }

    fn parse_gitea_package(action: &str, kind: &str) -> Result<Notification, NotAPush> {
        let package = json!({"name": "api", "owner": {"login": "myorg"}, "type": kind, "version": "main"});
        parse_event("package", json!({"action": action, "package": package, "repository": null}))
    }

    #[test]
    fn the_signature_header_of_each_host_is_recognized() {
        let hex = "ab".repeat(32);
        let prefixed = format!("sha256={hex}");
        for (name, value) in [
            ("x-hub-signature-256", prefixed.as_str()),
            ("x-gitea-signature", &hex),
            ("x-signature-256", &hex),
            ("x-signature-256", &prefixed),
        ] {
            assert_eq!(signature(headers(&[(name, value)]), None), Ok(Signature::Hmac([0xab; 32])), "{name}");
        }

        assert_eq!(signature(headers(&[("x-gitlab-token", "s")]), None), Ok(Signature::Token("s")));
        for invalid in
            [&[][..], &[("x-hub-signature-256", "sha1=ab")], &[("x-signature", "")], &[("x-gitlab-token", "")]]
        {
            assert_eq!(signature(headers(invalid), None), Err(Unsigned));
        }

        // A valid signature does not compensate for an invalid one.
        let both = [("x-hub-signature-256", "?"), ("x-gitlab-token", "s")];
        assert_eq!(signature(headers(&both), None), Err(Unsigned));
    }

    #[test]
    fn a_push_is_read_from_json_and_from_a_form() {
        let json = github_push(AFTER);
        let parsed = parse(headers(&[("x-github-event", "push")]), json.as_bytes());
        let Ok(Notification::Push(push)) = parsed else { panic!("{parsed:?}") };
        assert_eq!((push.branch.as_str(), push.before.as_deref()), ("main", Some(BEFORE)));
        assert_eq!((push.commit.author.as_str(), push.commit.subject.as_str()), ("Anna Berg", "Fix the header"));
        assert_eq!(
            (push.commit.short(), push.commit.at.format_utc_minute().as_str()),
            ("2222222", "2026-01-02 02:04 UTC")
        );

        // The same push as a form. Without an event header, it counts as a push.
        let mut form = b"payload=".to_vec();
        form.extend(json.bytes().flat_map(|byte| percent_encoding::percent_encode_byte(byte).bytes()));
        assert_eq!(parse(headers(&[]), &form), Ok(Notification::Push(push)));
        assert_eq!(form_payload(&form), Some(json.into_bytes()));
    }

    #[test]
    fn the_secret_in_the_url_counts_only_without_a_signature_header() {
        assert_eq!(signature(headers(&[]), Some("a=b&token=s%20t")), Ok(Signature::Query("s%20t")));
        for query in [None, Some("token="), Some("mytoken=s")] {
            assert_eq!(signature(headers(&[]), query), Err(Unsigned));
        }
        assert_eq!(signature(headers(&[("x-signature", "?")]), Some("token=s")), Err(Unsigned));
    }

    #[test]
    fn a_token_in_the_url_takes_precedence_over_a_standard_signature() {
        let fields = [("webhook-id", "a"), ("webhook-timestamp", "1"), ("webhook-signature", "v1,b")];
        let standard = Signature::Standard { id: "a", timestamp: "1", signatures: "v1,b" };

        assert_eq!(signature(headers(&fields), None), Ok(standard));
        assert_eq!(signature(headers(&fields), Some("token=c")), Ok(Signature::Query("c")));
    }

    #[test]
    fn only_a_successful_workflow_of_the_repository_itself_is_accepted() {
        let parsed = parse_workflow_run(Some("success"), "push", "myorg/api");
        let Ok(Notification::Workflow(push, _)) = parsed else { panic!("{parsed:?}") };
        assert_eq!((push.commit.id.as_str(), push.commit.author.as_str()), (AFTER, "Anna Berg"));
        assert_eq!((push.branch.as_str(), push.repo.as_deref()), ("main", Some("myorg/api")));
        assert_eq!(parse_workflow_run(None, "push", "myorg/api"), Err(NotAPush::Unsuccessful));
        assert_eq!(parse_workflow_run(Some("failure"), "push", "myorg/api"), Err(NotAPush::Unsuccessful));
        assert_eq!(parse_workflow_run(Some("success"), "pull_request_target", "myorg/api"), Err(NotAPush::PullRequest));
        assert_eq!(parse_workflow_run(Some("success"), "push", "other/api"), Err(NotAPush::PullRequest));
    }

    #[test]
    fn a_workflow_of_a_deleted_fork_is_ignored_and_one_of_gitea_is_accepted() {
        let run = json!({"conclusion": "success", "event": "push", "head_branch": "main", "head_sha": AFTER});
        let mut body = json!({"workflow_run": run, "repository": {"full_name": "myorg/api"}});
        assert!(matches!(parse_event("workflow_run", body.clone()), Ok(Notification::Workflow(..))));

        body["workflow_run"]["head_repository"] = Value::Null;
        assert_eq!(parse_event("workflow_run", body), Err(NotAPush::PullRequest));
    }

    #[test]
    fn github_gitea_and_docker_hub_announce_a_tagged_image() {
        let expected = Ok(Notification::Image(TaggedImage { name: "myorg/api".to_owned(), tag: "main".to_owned() }));
        assert_eq!(parse_github_package("package", "main"), expected);
        assert_eq!(parse_github_package("registry_package", "main"), expected);
        assert_eq!(parse_github_package("package", ""), Err(NotAPush::NoImage));
        assert_eq!(parse_gitea_package("created", "container"), expected);
        assert_eq!(parse_gitea_package("deleted", "container"), Err(NotAPush::NoImage));
        assert_eq!(parse_gitea_package("created", "npm"), Err(NotAPush::NoImage));
        let hub = json!({"push_data": {"tag": "main", "pushed_at": 1}, "repository": {"repo_name": "myorg/api"}});
        assert_eq!(parse(headers(&[]), hub.to_string().as_bytes()), expected);
    }

    #[test]
    fn events_other_than_a_push_to_a_branch_require_no_action() {
        let json = github_push(AFTER);
        let ping = parse(headers(&[("x-github-event", "ping")]), json.as_bytes());
        assert_eq!(ping, Err(NotAPush::Event("ping".to_owned())));
        assert!(matches!(parse(headers(&[("x-gitlab-event", "Tag Push Hook")]), b""), Err(NotAPush::Event(_))));
        assert_eq!(parse(headers(&[]), github_push(&"0".repeat(40)).as_bytes()), Err(NotAPush::Deleted));
        let tag = json.replace("refs/heads/main", "refs/tags/v1");
        assert_eq!(parse(headers(&[]), tag.as_bytes()), Err(NotAPush::NoBranch));
        assert!(matches!(parse(headers(&[]), github_push("--exec=id").as_bytes()), Err(NotAPush::Malformed(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_deliveries_cause_no_panic(body: Vec<u8>, index in 0..ID_HEADERS.len(), value in "\\PC*") {
            // `index` selects one header of each kind: a signature, an event type and a delivery ID.
            let signature_header = HMAC_HEADERS.into_iter().chain([TOKEN_HEADER]).nth(index).unwrap();
            let event = EVENT_HEADERS[index % EVENT_HEADERS.len()];
            let fields = [(signature_header, value.as_str()), (event, "push"), (ID_HEADERS[index], value.as_str())];
            let _ = signature(headers(&fields), None);
            prop_assert!(id(headers(&fields)).is_none_or(|id| id.len() <= ID_LENGTH_MAX));
            let _ = parse(headers(&fields), &body);
            let _ = parse(headers(&fields), &[b"payload=".as_slice(), &body].concat());
        }

        /// Whatever a host sends in the fields, the stored text is short and printable.
        #[test]
        fn the_stored_fields_of_a_push_are_sanitized(author in "\\PC*", message in "\\PC*", branch in "\\PC{0,20}", at in "\\PC*") {
            let commit = json!({"id": AFTER, "message": message, "timestamp": at, "author": {"name": author}});
            let body = json!({"ref": format!("refs/heads/{branch}"), "after": AFTER, "commits": [commit]});
            if let Ok(Notification::Push(push)) = parse(headers(&[]), body.to_string().as_bytes()) {
                prop_assert!(push.commit.author.chars().count() <= TEXT_LENGTH_MAX && !push.commit.author.is_empty());
                prop_assert!(!push.commit.subject.contains(char::is_control));
                prop_assert!(!push.branch.as_str().starts_with('-'));
            }
        }

        #[test]
        fn a_hexadecimal_signature_round_trips(bytes: [u8; 32]) {
            let digits = hex::encode(bytes);
            let fields = [("x-signature-256", digits.as_str())];
            prop_assert_eq!(signature(headers(&fields), None), Ok(Signature::Hmac(bytes)));
        }
    }
}
