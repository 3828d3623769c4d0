//! Parses the events that Git hosts and registries send: pushes, completed workflows and published images. A delivery
//! is untrusted until its signature is verified: the signature is read from the headers or the URL, and the body is
//! parsed only after verification.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::image::TaggedImage;
use super::repo::Branch;
use crate::time::Timestamp;

/// Longest body that is read: GitHub sends up to 25 MB for one push.
pub const BODY_BYTES_MAX: u64 = 25 << 20;
/// Most pushes need far less. Few that are longer are in memory at the same time.
pub const BODY_BYTES_USUAL: u64 = 1 << 20;
/// Most characters of a delivery's id; hosts send UUIDs.
pub const ID_LENGTH_MAX: usize = 100;
/// Most characters that are kept of an author's name, and of the first line of a commit's message.
const TEXT_LENGTH_MAX: usize = 80;
/// Commits of one push that are remembered, the newest.
const LISTED_MAX: usize = 50;

/// The proof that a request's sender knows the webhook's secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signature<'a> {
    /// HMAC-SHA256 of the body as it was sent, or of its [form payload](form_payload).
    Hmac([u8; 32]),
    /// The secret itself, as GitLab sends it.
    Token(&'a str),
    /// The secret itself, percent-encoded in the URL. Docker Hub can neither sign a body nor add a header.
    Query(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the delivery has no valid signature")]
pub struct Unsigned;

/// GitHub's, Gitea's with those it grew from and into, and a plain one for programs of one's own. Some hosts send several
/// of them, each over the same body.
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
    if let Some(signed) = HMAC_HEADERS.into_iter().find_map(&header) {
        let digits = signed.strip_prefix("sha256=").unwrap_or(signed);
        return hexadecimal(digits).map(Signature::Hmac).ok_or(Unsigned);
    }
    if let Some(token) = header(TOKEN_HEADER) {
        return if token.is_empty() { Err(Unsigned) } else { Ok(Signature::Token(token)) };
    }
    let token = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("token="));
    token.filter(|token| !token.is_empty()).map(Signature::Query).ok_or(Unsigned)
}

fn hexadecimal(digits: &str) -> Option<[u8; 32]> {
    let digits = digits.as_bytes();
    let mut bytes = [0; 32];
    if digits.len() != 2 * bytes.len() {
        return None;
    }
    let value = |digit: u8| char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok());
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = value(pair[0])? << 4 | value(pair[1])?;
    }
    Some(bytes)
}

/// The id that the host has given this delivery. Nothing signs it.
pub fn id<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    let id = ID_HEADERS.into_iter().find_map(header)?;
    let is_plain = !id.is_empty() && id.len() <= ID_LENGTH_MAX && id.bytes().all(|byte| byte.is_ascii_graphic());
    is_plain.then(|| id.to_owned())
}

/// The details of a commit that are shown to users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Commit {
    /// The full hexadecimal commit ID.
    pub id: String,
    pub author: String,
    /// The first line of the commit message.
    pub subject: String,
    /// The commit time, by the committer's clock; zero if unknown.
    pub at: Timestamp,
}

impl Commit {
    /// Anything that is not plain text is left out of what strangers have written.
    pub fn new(id: &str, author: &str, subject: &str, at: Timestamp) -> Option<Commit> {
        let plain = |text: &str| {
            let line = text.trim().lines().next().unwrap_or_default();
            let is_plain = |c: &char| c.is_alphanumeric() || c.is_ascii_graphic() || *c == ' ';
            line.chars().filter(is_plain).take(TEXT_LENGTH_MAX).collect::<String>().trim().to_owned()
        };
        let author = Some(plain(author)).filter(|author| !author.is_empty()).unwrap_or_else(|| "unknown".to_owned());
        is_commit(id).then(|| Commit { id: id.to_owned(), author, subject: plain(subject), at })
    }

    /// As `git log --oneline` shows it.
    pub fn short(&self) -> &str {
        &self.id[..7.min(self.id.len())]
    }
}

/// SHA-1 or SHA-256, and no commit at all where a branch did not exist or is gone.
fn is_commit(id: &str) -> bool {
    let is_hex = id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    matches!(id.len(), 40 | 64) && is_hex && id.bytes().any(|byte| byte != b'0')
}

/// A push of commits to a branch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    pub branch: Branch,
    /// The name of the repository on its host, such as `myorg/infra`.
    pub repo: Option<String>,
    /// Where the branch was before.
    pub before: Option<String>,
    pub commit: Commit,
    /// The commits that came with it, oldest first.
    pub with: Vec<String>,
}

/// The content of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notification {
    Push(Push),
    /// A CI workflow has succeeded for this commit, and may have published its image.
    Workflow(Push),
    /// A registry has received an image.
    Image(TaggedImage),
}

/// Why a correctly signed delivery requires no action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAPush {
    #[error("`{0}` is not a push, workflow_run or package event; there is nothing to do")]
    Event(String),
    #[error("this is not a push to a branch; there is nothing to do")]
    NoBranch,
    #[error("the branch was deleted; there is nothing to do")]
    Deleted,
    #[error("the workflow has not completed successfully; there is nothing to do")]
    Unsuccessful,
    #[error("the workflow ran for a pull request or a fork; there is nothing to do")]
    PullRequest,
    #[error("no tag of a container image was published; there is nothing to do")]
    NoImage,
    #[error("the body is not a valid JSON event: {0}")]
    Form(String),
}

#[derive(Deserialize)]
struct Payload {
    r#ref: Option<String>,
    before: Option<String>,
    after: Option<String>,
    head_commit: Option<Listed>,
    #[serde(default)]
    commits: Vec<Listed>,
    repository: Option<Repository>,
    /// GitLab's.
    project: Option<Repository>,
    /// Docker Hub's, which sends no event header.
    push_data: Option<PushData>,
}

#[derive(Deserialize)]
struct PushData {
    tag: Option<String>,
}

#[derive(Deserialize)]
struct Listed {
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
    /// Docker Hub's.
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
    head_commit: Option<Listed>,
    head_repository: Option<Repository>,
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
    /// GitHub's.
    package_version: Option<PackageVersion>,
    /// Gitea's.
    r#type: Option<String>,
    /// Gitea's: the tag of a container image.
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
    let event = event(header);
    match event.to_ascii_lowercase().as_str() {
        // GitLab calls it `Push Hook`, and the other one `Tag Push Hook`.
        "push" | "push hook" => {
            let mut payload: Payload = json(body)?;
            match payload.push_data.take() {
                Some(pushed) => image(payload.repository.and_then(|repo| repo.repo_name), pushed.tag),
                None => push(payload).map(Notification::Push),
            }
        }
        "workflow_run" => workflow(json(body)?).map(Notification::Workflow),
        "package" | "registry_package" => package(json(body)?),
        _ => Err(NotAPush::Event(event.chars().filter(char::is_ascii_graphic).take(40).collect())),
    }
}

/// The type of the event. Nothing signs it.
pub(super) fn event<'a>(header: impl Fn(&str) -> Option<&'a str>) -> &'a str {
    EVENT_HEADERS.into_iter().find_map(header).unwrap_or("push")
}

pub(super) fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, NotAPush> {
    serde_json::from_slice(form_payload(body).as_deref().unwrap_or(body))
        .map_err(|error| NotAPush::Form(error.to_string().chars().take(200).collect()))
}

/// The decoded JSON of a form-encoded body. GitHub signs the whole form, but Gitea signs only this value.
pub fn form_payload(body: &[u8]) -> Option<Vec<u8>> {
    body.strip_prefix(b"payload=")?.split(|byte| *byte == b'&').next().map(from_form)
}

fn image(name: Option<String>, tag: Option<String>) -> Result<Notification, NotAPush> {
    // The manifest of each platform is announced without a tag.
    let (name, tag) = name.zip(tag.filter(|tag| !tag.is_empty())).ok_or(NotAPush::NoImage)?;
    Ok(Notification::Image(TaggedImage { name, tag }))
}

fn package(PackagePayload { action, package }: PackagePayload) -> Result<Notification, NotAPush> {
    let Package { name, owner, package_version, r#type, version } = package;
    let tag = match action.as_str() {
        "published" | "updated" => package_version.and_then(|version| version.container_metadata?.tag?.name),
        "created" if r#type.as_deref() == Some("container") => version,
        _ => None,
    };
    image(owner.map(|owner| format!("{}/{name}", owner.login)), tag)
}

fn workflow(WorkflowPayload { workflow_run: run, repository }: WorkflowPayload) -> Result<Push, NotAPush> {
    if run.conclusion.as_deref() != Some("success") {
        return Err(NotAPush::Unsuccessful);
    }
    // Anyone can open a pull request from a branch that has the name of the deployed one.
    let is_fork = run.head_repository.is_some_and(|head| head.full_name != repository.full_name);
    if is_fork || run.event.is_some_and(|event| event.starts_with("pull_request")) {
        return Err(NotAPush::PullRequest);
    }
    let branch = run.head_branch.and_then(|name| name.parse().ok()).ok_or(NotAPush::NoBranch)?;
    let commit = commit(&run.head_sha, run.head_commit.as_ref())
        .ok_or_else(|| NotAPush::Form("`head_sha` is not a commit ID".to_owned()))?;
    Ok(Push { branch, repo: repository.full_name, before: None, commit, with: Vec::new() })
}

fn push(payload: Payload) -> Result<Push, NotAPush> {
    let branch = payload.r#ref.as_deref().and_then(|name| name.strip_prefix("refs/heads/"));
    let branch = branch.and_then(|name| name.parse().ok()).ok_or(NotAPush::NoBranch)?;
    let after = payload.after.unwrap_or_default();
    if !after.is_empty() && after.bytes().all(|byte| byte == b'0') {
        return Err(NotAPush::Deleted);
    }
    let listed = payload.head_commit.iter().chain(payload.commits.iter().rev()).find(|commit| commit.id == after);
    let commit = commit(&after, listed).ok_or_else(|| NotAPush::Form("`after` is not a commit ID".to_owned()))?;
    let skipped = payload.commits.len().saturating_sub(LISTED_MAX);
    let with = payload.commits.into_iter().skip(skipped).map(|commit| commit.id).filter(|id| is_commit(id));
    let names = [payload.repository, payload.project].into_iter().flatten();
    let repo = names.filter_map(|repo| repo.full_name.or(repo.path_with_namespace)).next();
    Ok(Push { branch, repo, before: payload.before.filter(|id| is_commit(id)), commit, with: with.collect() })
}

fn commit(id: &str, listed: Option<&Listed>) -> Option<Commit> {
    let author = listed.and_then(|commit| commit.author.as_ref()?.name.as_deref()).unwrap_or_default();
    let message = listed.map_or("", |commit| &commit.message);
    let at = listed.and_then(|commit| time(commit.timestamp.as_deref()?)).unwrap_or_default();
    Commit::new(id, author, message, at)
}

pub(super) fn time(text: &str) -> Option<Timestamp> {
    let at = chrono::DateTime::parse_from_rfc3339(text).ok()?;
    u64::try_from(at.timestamp_millis()).ok().map(Timestamp)
}

/// Decodes one value of a query or of an `application/x-www-form-urlencoded` body.
pub fn from_form(text: &[u8]) -> Vec<u8> {
    let digit = |at: usize| text.get(at).and_then(|digit| char::from(*digit).to_digit(16));
    let (mut bytes, mut at) = (Vec::with_capacity(text.len()), 0);
    while let Some(byte) = text.get(at) {
        let escaped = (*byte == b'%').then(|| Some(digit(at + 1)? * 16 + digit(at + 2)?)).flatten();
        let (byte, length) = match escaped.and_then(|byte| u8::try_from(byte).ok()) {
            Some(byte) => (byte, 3),
            None if *byte == b'+' => (b' ', 1),
            None => (*byte, 1),
        };
        bytes.push(byte);
        at += length;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const AFTER: &str = "2222222222222222222222222222222222222222";
    const BEFORE: &str = "1111111111111111111111111111111111111111";

    fn headers<'a>(all: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<&'a str> {
        |name| all.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    fn github(after: &str) -> String {
        format!(
            r#"{{"ref":"refs/heads/main","before":"{BEFORE}","after":"{after}","repository":{{"full_name":"myorg/infra","id":1}},
            "commits":[{{"id":"{after}","message":"Fix the header\n\nIt was wrong","timestamp":"2026-01-02T03:04:05+01:00",
            "author":{{"name":"Anna Berg","email":"anna@example.com"}}}}],"forced":false}}"#
        )
    }

    #[test]
    fn each_host_signs_in_its_own_way() {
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
        for wrong in [&[][..], &[("x-hub-signature-256", "sha1=ab")], &[("x-signature", "")], &[("x-gitlab-token", "")]]
        {
            assert_eq!(signature(headers(wrong), None), Err(Unsigned));
        }
        // A valid signature does not compensate for an invalid one.
        let both = [("x-hub-signature-256", "?"), ("x-gitlab-token", "s")];
        assert_eq!(signature(headers(&both), None), Err(Unsigned));
    }

    #[test]
    fn a_push_is_read_from_json_and_from_a_form() {
        let json = github(AFTER);
        let parsed = parse(headers(&[("x-github-event", "push")]), json.as_bytes());
        let Ok(Notification::Push(read)) = parsed else { panic!("{parsed:?}") };
        assert_eq!((read.branch.as_str(), read.before.as_deref()), ("main", Some(BEFORE)));
        assert_eq!((read.commit.author.as_str(), read.commit.subject.as_str()), ("Anna Berg", "Fix the header"));
        assert_eq!((read.commit.short(), read.commit.at.to_minute().as_str()), ("2222222", "2026-01-02 02:04 UTC"));
        let mut form = b"payload=".to_vec();
        json.bytes().for_each(|byte| form.extend(format!("%{byte:02X}").bytes()));
        assert_eq!(parse(headers(&[]), &form), Ok(Notification::Push(read)));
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
    fn only_a_successful_workflow_of_the_repository_itself_is_accepted() {
        let run = |conclusion: Option<&str>, event: &str, head: &str| {
            let run = json!({
                "conclusion": conclusion, "event": event, "head_branch": "main", "head_sha": AFTER,
                "head_commit": {"id": AFTER, "message": "Fix it", "author": {"name": "Anna Berg"}},
                "head_repository": {"full_name": head},
            });
            let body = json!({"workflow_run": run, "repository": {"full_name": "myorg/api"}});
            parse(headers(&[("x-github-event", "workflow_run")]), body.to_string().as_bytes())
        };
        let parsed = run(Some("success"), "push", "myorg/api");
        let Ok(Notification::Workflow(push)) = parsed else { panic!("{parsed:?}") };
        assert_eq!((push.commit.id.as_str(), push.commit.author.as_str()), (AFTER, "Anna Berg"));
        assert_eq!((push.branch.as_str(), push.repo.as_deref()), ("main", Some("myorg/api")));
        assert_eq!(run(None, "push", "myorg/api"), Err(NotAPush::Unsuccessful));
        assert_eq!(run(Some("failure"), "push", "myorg/api"), Err(NotAPush::Unsuccessful));
        assert_eq!(run(Some("success"), "pull_request_target", "myorg/api"), Err(NotAPush::PullRequest));
        assert_eq!(run(Some("success"), "push", "other/api"), Err(NotAPush::PullRequest));
    }

    #[test]
    fn github_gitea_and_docker_hub_announce_a_tagged_image() {
        let of = |event: &str, body: Value| parse(headers(&[("x-github-event", event)]), body.to_string().as_bytes());
        let expected = Ok(Notification::Image(TaggedImage { name: "myorg/api".to_owned(), tag: "main".to_owned() }));
        let github = |event: &str, tag: &str| {
            let version = json!({"container_metadata": {"tag": {"name": tag}}});
            let package = json!({"name": "api", "owner": {"login": "myorg"}, "package_version": version});
            of(event, json!({"action": "published", event: package}))
        };
        assert_eq!(github("package", "main"), expected);
        assert_eq!(github("registry_package", "main"), expected);
        assert_eq!(github("package", ""), Err(NotAPush::NoImage));
        let gitea = |action: &str, kind: &str| {
            let package = json!({"name": "api", "owner": {"login": "myorg"}, "type": kind, "version": "main"});
            of("package", json!({"action": action, "package": package, "repository": null}))
        };
        assert_eq!(gitea("created", "container"), expected);
        assert_eq!(gitea("deleted", "container"), Err(NotAPush::NoImage));
        assert_eq!(gitea("created", "npm"), Err(NotAPush::NoImage));
        let hub = json!({"push_data": {"tag": "main", "pushed_at": 1}, "repository": {"repo_name": "myorg/api"}});
        assert_eq!(parse(headers(&[]), hub.to_string().as_bytes()), expected);
    }

    #[test]
    fn what_is_no_push_asks_for_nothing() {
        let json = github(AFTER);
        let of = |event: &str| parse(headers(&[("x-github-event", event)]), json.as_bytes());
        assert_eq!(of("ping"), Err(NotAPush::Event("ping".to_owned())));
        assert!(matches!(parse(headers(&[("x-gitlab-event", "Tag Push Hook")]), b""), Err(NotAPush::Event(_))));
        assert_eq!(parse(headers(&[]), github(&"0".repeat(40)).as_bytes()), Err(NotAPush::Deleted));
        let tag = json.replace("refs/heads/main", "refs/tags/v1");
        assert_eq!(parse(headers(&[]), tag.as_bytes()), Err(NotAPush::NoBranch));
        assert!(matches!(parse(headers(&[]), github("--exec=id").as_bytes()), Err(NotAPush::Form(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_deliveries_cause_no_panic(body: Vec<u8>, name in 0..ID_HEADERS.len(), value in "\\PC*") {
            let known = HMAC_HEADERS.into_iter().chain([TOKEN_HEADER]).nth(name).unwrap();
            let event = EVENT_HEADERS[name % EVENT_HEADERS.len()];
            let all = [(known, value.as_str()), (event, "push"), (ID_HEADERS[name], value.as_str())];
            let _ = signature(headers(&all), None);
            prop_assert!(id(headers(&all)).is_none_or(|id| id.len() <= ID_LENGTH_MAX));
            let _ = parse(headers(&all), &body);
            let _ = parse(headers(&all), &[b"payload=".as_slice(), &body].concat());
        }

        /// Whatever a host writes into the fields, what comes out is plain and short.
        #[test]
        fn what_is_kept_of_a_push_is_plain(author in "\\PC*", message in "\\PC*", branch in "\\PC{0,20}", at in "\\PC*") {
            let commit = json!({"id": AFTER, "message": message, "timestamp": at, "author": {"name": author}});
            let body = json!({"ref": format!("refs/heads/{branch}"), "after": AFTER, "commits": [commit]});
            if let Ok(Notification::Push(push)) = parse(headers(&[]), body.to_string().as_bytes()) {
                prop_assert!(push.commit.author.chars().count() <= TEXT_LENGTH_MAX && !push.commit.author.is_empty());
                prop_assert!(!push.commit.subject.contains(char::is_control));
                prop_assert!(!push.branch.as_str().starts_with('-'));
            }
        }

        #[test]
        fn a_signature_is_read_as_it_was_written(bytes: [u8; 32]) {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let all = [("x-signature-256", hex.as_str())];
            prop_assert_eq!(signature(headers(&all), None), Ok(Signature::Hmac(bytes)));
        }
    }
}
