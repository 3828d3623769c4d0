//! Parses the push events that Git hosts send. A delivery is untrusted until its signature is verified: the signature
//! is read from the headers, and the body is parsed only after verification.

use serde::{Deserialize, Serialize};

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
    /// HMAC-SHA256 of the body as it was sent.
    Hmac([u8; 32]),
    /// The secret itself, as GitLab sends it.
    Token(&'a str),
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

/// The signature of a request, whose headers are looked up by their names in lower case.
pub fn signature<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Result<Signature<'a>, Unsigned> {
    if let Some(signed) = HMAC_HEADERS.into_iter().find_map(&header) {
        let digits = signed.strip_prefix("sha256=").unwrap_or(signed);
        return hexadecimal(digits).map(Signature::Hmac).ok_or(Unsigned);
    }
    header(TOKEN_HEADER).filter(|token| !token.is_empty()).map(Signature::Token).ok_or(Unsigned)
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

/// Why a correctly signed delivery requires no action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAPush {
    #[error("`{0}` is not a push event; there is nothing to do")]
    Event(String),
    #[error("this is not a push to a branch; there is nothing to do")]
    NoBranch,
    #[error("the branch was deleted; there is nothing to do")]
    Deleted,
    #[error("the body is not a valid JSON push event: {0}")]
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
}

/// Parses the body of a delivery whose signature was verified.
pub fn push<'a>(header: impl Fn(&str) -> Option<&'a str>, body: &[u8]) -> Result<Push, NotAPush> {
    if let Some(event) = EVENT_HEADERS.into_iter().find_map(header) {
        // GitLab calls it `Push Hook`, and the other one `Tag Push Hook`.
        let is_push = ["push", "push hook"].iter().any(|push| event.eq_ignore_ascii_case(push));
        if !is_push {
            return Err(NotAPush::Event(event.chars().filter(char::is_ascii_graphic).take(40).collect()));
        }
    }
    // GitHub sends a form unless it is configured to send JSON.
    let form =
        body.strip_prefix(b"payload=").map(|form| from_form(form.split(|byte| *byte == b'&').next().unwrap_or(form)));
    let payload: Payload = serde_json::from_slice(form.as_deref().unwrap_or(body))
        .map_err(|error| NotAPush::Form(error.to_string().chars().take(200).collect()))?;
    let branch = payload.r#ref.as_deref().and_then(|name| name.strip_prefix("refs/heads/"));
    let branch = branch.and_then(|name| name.parse().ok()).ok_or(NotAPush::NoBranch)?;
    let after = payload.after.unwrap_or_default();
    if !after.is_empty() && after.bytes().all(|byte| byte == b'0') {
        return Err(NotAPush::Deleted);
    }
    let listed = payload.head_commit.iter().chain(payload.commits.iter().rev()).find(|commit| commit.id == after);
    let author = listed.and_then(|commit| commit.author.as_ref()?.name.as_deref()).unwrap_or_default();
    let message = listed.map_or("", |commit| &commit.message);
    let at = listed.and_then(|commit| time(commit.timestamp.as_deref()?)).unwrap_or_default();
    let commit = Commit::new(&after, author, message, at)
        .ok_or_else(|| NotAPush::Form("`after` is not a commit ID".to_owned()))?;
    let skipped = payload.commits.len().saturating_sub(LISTED_MAX);
    let with = payload.commits.into_iter().skip(skipped).map(|commit| commit.id).filter(|id| is_commit(id));
    let names = [payload.repository, payload.project].into_iter().flatten();
    let repo = names.filter_map(|repo| repo.full_name.or(repo.path_with_namespace)).next();
    Ok(Push { branch, repo, before: payload.before.filter(|id| is_commit(id)), commit, with: with.collect() })
}

fn time(text: &str) -> Option<Timestamp> {
    let at = chrono::DateTime::parse_from_rfc3339(text).ok()?;
    u64::try_from(at.timestamp_millis()).ok().map(Timestamp)
}

/// One value of a form, as `application/x-www-form-urlencoded` has it.
fn from_form(text: &[u8]) -> Vec<u8> {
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
            assert_eq!(signature(headers(&[(name, value)])), Ok(Signature::Hmac([0xab; 32])), "{name}");
        }
        assert_eq!(signature(headers(&[("x-gitlab-token", "s")])), Ok(Signature::Token("s")));
        for wrong in [&[][..], &[("x-hub-signature-256", "sha1=ab")], &[("x-signature", "")], &[("x-gitlab-token", "")]]
        {
            assert_eq!(signature(headers(wrong)), Err(Unsigned));
        }
        // A valid signature does not compensate for an invalid one.
        let both = [("x-hub-signature-256", "?"), ("x-gitlab-token", "s")];
        assert_eq!(signature(headers(&both)), Err(Unsigned));
    }

    #[test]
    fn a_push_is_read_from_json_and_from_a_form() {
        let json = github(AFTER);
        let read = push(headers(&[("x-github-event", "push")]), json.as_bytes()).unwrap();
        assert_eq!((read.branch.as_str(), read.before.as_deref()), ("main", Some(BEFORE)));
        assert_eq!((read.commit.author.as_str(), read.commit.subject.as_str()), ("Anna Berg", "Fix the header"));
        assert_eq!((read.commit.short(), read.commit.at.to_minute().as_str()), ("2222222", "2026-01-02 02:04 UTC"));
        let mut form = b"payload=".to_vec();
        json.bytes().for_each(|byte| form.extend(format!("%{byte:02X}").bytes()));
        assert_eq!(push(headers(&[]), &form), Ok(read));
    }

    #[test]
    fn what_is_no_push_asks_for_nothing() {
        let json = github(AFTER);
        let of = |event: &str| push(headers(&[("x-github-event", event)]), json.as_bytes());
        assert_eq!(of("ping"), Err(NotAPush::Event("ping".to_owned())));
        assert!(matches!(push(headers(&[("x-gitlab-event", "Tag Push Hook")]), b""), Err(NotAPush::Event(_))));
        assert_eq!(push(headers(&[]), github(&"0".repeat(40)).as_bytes()), Err(NotAPush::Deleted));
        let tag = json.replace("refs/heads/main", "refs/tags/v1");
        assert_eq!(push(headers(&[]), tag.as_bytes()), Err(NotAPush::NoBranch));
        assert!(matches!(push(headers(&[]), github("--exec=id").as_bytes()), Err(NotAPush::Form(_))));
    }

    proptest! {
        #[test]
        fn no_bytes_are_too_strange(body: Vec<u8>, name in 0..6usize, value in "\\PC*") {
            let known = HMAC_HEADERS.into_iter().chain([TOKEN_HEADER]).nth(name).unwrap();
            let all = [(known, value.as_str()), (EVENT_HEADERS[name % 5], "push"), (ID_HEADERS[name], value.as_str())];
            let _ = signature(headers(&all));
            prop_assert!(id(headers(&all)).is_none_or(|id| id.len() <= ID_LENGTH_MAX));
            let _ = push(headers(&all), &body);
            let _ = push(headers(&all), &[b"payload=".as_slice(), &body].concat());
        }

        /// Whatever a host writes into the fields, what comes out is plain and short.
        #[test]
        fn what_is_kept_of_a_push_is_plain(author in "\\PC*", message in "\\PC*", branch in "\\PC{0,20}", at in "\\PC*") {
            let commit = serde_json::json!({"id": AFTER, "message": message, "timestamp": at, "author": {"name": author}});
            let body = serde_json::json!({"ref": format!("refs/heads/{branch}"), "after": AFTER, "commits": [commit]});
            if let Ok(push) = push(headers(&[]), body.to_string().as_bytes()) {
                prop_assert!(push.commit.author.chars().count() <= TEXT_LENGTH_MAX && !push.commit.author.is_empty());
                prop_assert!(!push.commit.subject.contains(char::is_control));
                prop_assert!(!push.branch.as_str().starts_with('-'));
            }
        }

        #[test]
        fn a_signature_is_read_as_it_was_written(bytes: [u8; 32]) {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let all = [("x-signature-256", hex.as_str())];
            prop_assert_eq!(signature(headers(&all)), Ok(Signature::Hmac(bytes)));
        }
    }
}
