//! Authentication and authorization. [`identify`] finds the caller's token, [`authorize`] checks that its role and
//! projects allow the verb on the object, and [`Refusals`] rate-limits callers that fail. Nothing is cached per
//! connection, so revoking a token takes effect on the next request.

pub mod catch_up;

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::command::Announcement;
use orca_model::event::{Actor, EventKind};
use orca_model::id::Label;
use orca_model::rights::{Projects, Rights};
use orca_model::secret::{TokenId, display_token_name};
use orca_model::state::{Role, State, Token};
use orca_model::time::Timestamp;
use orca_wire::endpoint::network;
use orca_wire::identity::TokenSecret;
pub use orca_wire::message::permission::{Action, Verb};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// The authenticated sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub token: TokenId,
    pub name: String,
    pub role: Role,
    /// The only projects that the caller may access.
    pub projects: Option<Projects>,
    pub source: SocketAddr,
    /// The actor that changes are attributed to, if the caller acts for a Git push.
    pub push: Option<Actor>,
}

impl Caller {
    pub fn actor(&self) -> Actor {
        if let Some(push) = &self.push {
            return push.clone();
        }
        Actor::Token { id: self.token.to_string(), name: self.name.clone() }
    }

    pub fn rights(&self) -> Rights {
        Rights { role: self.role, projects: self.projects.clone() }
    }

    /// The object of a request that names none, and whose response is filtered for the caller.
    pub fn scope(&self) -> Object<'_> {
        self.projects.as_ref().into()
    }

    /// The caller's name in messages.
    fn display_name(&self) -> String {
        display_token_name(&self.name, self.token.as_str())
    }

    /// Whether this project is visible to the caller.
    pub fn can_see(&self, project: &Label) -> bool {
        self.projects.as_ref().is_none_or(|own| own.contains(project))
    }
}

/// The objects that a token limited to a project may apply a verb to.
#[derive(Debug, Clone, Copy)]
enum Scope {
    OwnProject,
    /// Also objects that belong to no project.
    AlsoCluster,
    /// No object, because hosts, nodes and settings concern the whole cluster.
    Nowhere,
}

/// The scope of a verb for a token that is limited to a project.
fn scope(verb: Verb) -> Scope {
    match verb {
        Verb::See
        | Verb::Logs
        | Verb::Plan
        | Verb::Deploy
        | Verb::Operate
        | Verb::Remove
        | Verb::Exec
        | Verb::ListDomains
        | Verb::ChangeDomains
        | Verb::ListSecrets
        | Verb::ChangeSecrets
        | Verb::ListTokens
        | Verb::ChangeTokens => Scope::OwnProject,
        // A module belongs to no project until a service references it, and every caller may query its own
        // identity.
        Verb::UploadModule | Verb::Whoami => Scope::AlsoCluster,
        Verb::ReachHost | Verb::ChangeSettings | Verb::ChangeNodes | Verb::Diagnose => Scope::Nowhere,
    }
}

/// The target of an action. A service is represented by its project; everything else belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object<'a> {
    Cluster,
    Project(&'a Label),
    /// The projects of a token. The caller needs the permission in each.
    Projects(&'a Projects),
}

impl<'a> From<Option<&'a Projects>> for Object<'a> {
    fn from(projects: Option<&'a Projects>) -> Object<'a> {
        let Some(projects) = projects else { return Object::Cluster };
        projects.single().map_or(Object::Projects(projects), Object::Project)
    }
}

impl<'a> From<Option<&'a Label>> for Object<'a> {
    fn from(project: Option<&'a Label>) -> Object<'a> {
        project.map_or(Object::Cluster, Object::Project)
    }
}

impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Cluster => f.write_str("the cluster"),
            Object::Project(project) => write!(f, "project {project}"),
            Object::Projects(projects) => f.write_str(&projects.describe()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error("`{name}` is {} and cannot {action}; this requires {}", role_with_article(.role), role_with_article(.required))]
    Role { name: String, role: Role, required: Role, action: String },
    #[error("`{name}` is limited to {} and cannot {action}", .projects.describe())]
    Project { name: String, projects: Projects, action: String },
}

fn role_name(role: &Role) -> &'static str {
    match role {
        Role::Domains => "token for domains",
        Role::Viewer => "viewer",
        Role::Deployer => "deployer",
        Role::Admin => "admin",
    }
}

fn role_with_article(role: &Role) -> String {
    let name = role_name(role);
    let article = if *role == Role::Admin { "an" } else { "a" };
    format!("{article} {name}")
}

/// Checks that the caller may perform this action. All authorization decisions are made here.
pub fn authorize(caller: &Caller, action: impl Into<Action>, object: Object<'_>) -> Result<(), Denied> {
    let action: Action = action.into();
    let verb = action.verb;
    let required = verb.minimum_role();

    if !verb.is_allowed_for(caller.role) {
        let action = format!("{action} {object}");
        return Err(Denied::Role { name: caller.display_name(), role: caller.role, required, action });
    }

    let Some(own) = &caller.projects else { return Ok(()) };
    let is_in_scope = match (scope(verb), object) {
        (Scope::OwnProject | Scope::AlsoCluster, Object::Project(project)) => own.contains(project),
        (Scope::OwnProject | Scope::AlsoCluster, Object::Projects(projects)) => projects.names().is_subset(own.names()),
        (Scope::AlsoCluster, Object::Cluster) => true,
        (Scope::OwnProject, Object::Cluster)
        | (Scope::Nowhere, Object::Cluster | Object::Project(_) | Object::Projects(_)) => false,
    };
    match is_in_scope {
        true => Ok(()),
        false => Err(Denied::Project {
            name: caller.display_name(),
            projects: own.clone(),
            action: format!("{action} {object}"),
        }),
    }
}

/// The same error for every kind of invalid token, so that it does not reveal which part was wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the token is invalid: it is unknown, revoked or expired")]
pub struct Unauthenticated;

/// Identifies a caller by the token ID that its certificate or connection has already proven.
pub fn identify(state: &State, token: &TokenId, source: SocketAddr, now: Timestamp) -> Result<Caller, Unauthenticated> {
    let record = state.tokens.get(token).filter(|record| is_unexpired(record, now)).ok_or(Unauthenticated)?;
    Ok(Caller {
        token: token.clone(),
        name: record.name.clone(),
        role: record.role,
        projects: record.projects.clone(),
        source,
        push: None,
    })
}

/// Like [`identify`], for a caller that presents the token itself.
pub fn identify_by_secret(
    state: &State,
    token: &TokenId,
    secret: &TokenSecret,
    source: SocketAddr,
    now: Timestamp,
) -> Result<Caller, Unauthenticated> {
    let record = state.tokens.get(token).ok_or(Unauthenticated)?;
    if !secret.matches(&record.hash) {
        return Err(Unauthenticated);
    }
    identify(state, token, source, now)
}

/// Whether this is a valid join token. A used token may repeat its request, because the response may have been lost.
pub fn may_join(state: &State, token: &TokenId, secret: &TokenSecret, now: Timestamp) -> bool {
    state.join_tokens.get(token).is_some_and(|record| secret.matches(&record.hash) && now < record.expires)
}

/// Whether the token has not expired.
pub fn is_unexpired(token: &Token, now: Timestamp) -> bool {
    token.expires.is_none_or(|expires| now < expires)
}

/// Failed authentications from one address in one [`WINDOW`] after which the address is blocked for the rest of the
/// window. A 256-bit secret cannot be guessed; this only limits the load from a client that retries an invalid token.
const FAILURES_MAX: u32 = 20;

pub const WINDOW_SECS: u32 = 60;
const WINDOW: Duration = Duration::from_secs(WINDOW_SECS as u64);

/// Maximum refusal events per window across all sources. Without a limit, an unauthenticated client could flood the
/// log.
const ANNOUNCED_MAX: u32 = 10;

/// Maximum sources tracked per window. Further sources share one counter.
const SOURCES_MAX: usize = 4_096;

/// Maximum announcements queued for the log.
const QUEUE_MAX: usize = 16;

/// An event about a caller that was refused.
#[derive(Debug)]
pub struct Refusal {
    pub actor: Actor,
    pub source: SocketAddr,
    pub announcement: Announcement,
}

/// The message for blocked callers.
pub const BLOCKED_MESSAGE: &str = "too many attempts with invalid tokens; wait a minute";

/// Counts rejected callers and reports some of them as events.
#[derive(Debug)]
pub struct Refusals {
    window: Mutex<Window>,
    event_sender: mpsc::Sender<Refusal>,
    total: AtomicU64,
}

#[derive(Debug, Default)]
struct Window {
    started_at: Timestamp,
    failures: HashMap<IpAddr, u32>,
    /// The shared counter for sources beyond [`SOURCES_MAX`].
    untracked_failures: u32,
    /// How often each source has been refused with each message.
    announced: SortedMap<(IpAddr, String), u32>,
    announced_count: u32,
}

impl Refusals {
    pub fn new() -> (Refusals, mpsc::Receiver<Refusal>) {
        let (event_sender, announcements) = mpsc::channel(QUEUE_MAX);
        (Refusals { window: Mutex::default(), event_sender, total: AtomicU64::new(0) }, announcements)
    }

    /// Whether this source has failed so often that its further failures are refused as blocked and are not
    /// recorded. Callers check the token first, so a valid token from this source is still accepted.
    pub fn is_blocked(&self, source: IpAddr, now: Timestamp) -> bool {
        self.with_window(now, |window| match window.failures.get(&network(source)) {
            Some(failures) => *failures >= FAILURES_MAX,
            None => window.failures.len() >= SOURCES_MAX && window.untracked_failures >= FAILURES_MAX,
        })
    }

    /// Records a failed authentication, which counts towards blocking its source.
    pub fn record_unauthenticated(&self, source: SocketAddr, now: Timestamp) {
        self.with_window(now, |window| {
            let is_tracked = window.failures.len() < SOURCES_MAX || window.failures.contains_key(&network(source.ip()));
            let count = match is_tracked {
                true => window.failures.entry(network(source.ip())).or_default(),
                false => &mut window.untracked_failures,
            };
            *count = count.saturating_add(1);
        });
        self.announce(Actor::Orca, source, "an invalid token was used".to_owned(), now);
    }

    /// Records a request that the caller's token does not permit.
    pub fn record_denied(&self, caller: &Caller, denied: &Denied, now: Timestamp) {
        self.announce(caller.actor(), caller.source, denied.to_string(), now);
    }

    /// Records a webhook delivery without a valid signature. A Git host's customers share its addresses, so the address
    /// is not blocked.
    pub fn record_unsigned_delivery(&self, source: SocketAddr, now: Timestamp) {
        self.announce(Actor::Orca, source, "a webhook delivery without a valid signature was refused".to_owned(), now);
    }

    /// The number of refusals since startup.
    pub fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Emits at most one event per source and reason in a window, up to a small total.
    fn announce(&self, actor: Actor, source: SocketAddr, text: String, now: Timestamp) {
        self.total.fetch_add(1, Ordering::Relaxed);
        let should_announce = self.with_window(now, |window| {
            if window.announced_count >= ANNOUNCED_MAX {
                return false;
            }
            let count = window.announced.entry((network(source.ip()), text.clone())).or_default();
            *count += 1;
            let is_first = *count == 1;
            window.announced_count += u32::from(is_first);
            is_first
        });

        if should_announce {
            let announcement = Announcement { kind: EventKind::Refused, service: None, replica: None, text };
            // If the queue is full, enough refusals are already being reported.
            let _ = self.event_sender.try_send(Refusal { actor, source, announcement });
        }
    }

    /// Runs `update` on the current window, after starting a new one if it has expired.
    fn with_window<T>(&self, now: Timestamp, update: impl FnOnce(&mut Window) -> T) -> T {
        let mut window = self.window.lock();
        // Otherwise, setting the clock back would extend the window, and its blocks, by the same amount.
        if now.since(window.started_at) >= WINDOW || now < window.started_at {
            *window = Window { started_at: now, ..Window::default() };
        }
        update(&mut window)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    const SOURCE: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7);

    fn caller(role: Role, project: Option<&str>) -> Caller {
        Caller {
            token: "abcdefgh".parse().unwrap(),
            name: "somebody".to_owned(),
            role,
            projects: project.map(|name| Label::new(name).unwrap().into()),
            source: SOURCE,
            push: None,
        }
    }

    /// This table is the specification. A `+` marks a permitted action, for cluster-wide tokens and for tokens that are
    /// limited to project `a`.
    #[test]
    fn permissions_match_the_table() {
        let a = Label::new("a").unwrap();
        let b = Label::new("b").unwrap();
        let callers = [Role::Viewer, Role::Deployer, Role::Admin]
            .into_iter()
            .flat_map(|role| [caller(role, None), caller(role, Some("a"))]);
        let callers: Vec<Caller> = callers.collect();

        let mut table = format!("{:<15} {:<9}", "", "on");
        for caller in &callers {
            let scope = if caller.projects.is_some() { " of a" } else { "" };
            table.push_str(&format!("{:>15}", format!("{}{scope}", role_name(&caller.role))));
        }
        for verb in Verb::ALL {
            for (name, object) in [("cluster", Object::Cluster), ("a", Object::Project(&a)), ("b", Object::Project(&b))]
            {
                table.push_str(&format!("\n{:<15} {name:<9}", format!("{verb:?}")));
                for caller in &callers {
                    let sign = if authorize(caller, verb, object).is_ok() { "+" } else { "-" };
                    table.push_str(&format!("{sign:>15}"));
                }
            }
        }

        expect![[r#"
                            on                viewer    viewer of a       deployer  deployer of a          admin     admin of a
            See             cluster                +              -              +              -              +              -
            See             a                      +              +              +              +              +              +
            See             b                      +              -              +              -              +              -
            Logs            cluster                +              -              +              -              +              -
            Logs            a                      +              +              +              +              +              +
            Logs            b                      +              -              +              -              +              -
            Plan            cluster                +              -              +              -              +              -
            Plan            a                      +              +              +              +              +              +
            Plan            b                      +              -              +              -              +              -
            Deploy          cluster                -              -              +              -              +              -
            Deploy          a                      -              -              +              +              +              +
            Deploy          b                      -              -              +              -              +              -
            UploadModule    cluster                -              -              +              +              +              +
            UploadModule    a                      -              -              +              +              +              +
            UploadModule    b                      -              -              +              -              +              -
            Operate         cluster                -              -              +              -              +              -
            Operate         a                      -              -              +              +              +              +
            Operate         b                      -              -              +              -              +              -
            Remove          cluster                -              -              +              -              +              -
            Remove          a                      -              -              +              +              +              +
            Remove          b                      -              -              +              -              +              -
            Exec            cluster                -              -              +              -              +              -
            Exec            a                      -              -              +              +              +              +
            Exec            b                      -              -              +              -              +              -
            ReachHost       cluster                -              -              -              -              +              -
            ReachHost       a                      -              -              -              -              +              -
            ReachHost       b                      -              -              -              -              +              -
            ListDomains     cluster                +              -              +              -              +              -
            ListDomains     a                      +              +              +              +              +              +
            ListDomains     b                      +              -              +              -              +              -
            ChangeDomains   cluster                -              -              +              -              +              -
            ChangeDomains   a                      -              -              +              +              +              +
            ChangeDomains   b                      -              -              +              -              +              -
            ListSecrets     cluster                -              -              +              -              +              -
            ListSecrets     a                      -              -              +              +              +              +
            ListSecrets     b                      -              -              +              -              +              -
            ChangeSecrets   cluster                -              -              +              -              +              -
            ChangeSecrets   a                      -              -              +              +              +              +
            ChangeSecrets   b                      -              -              +              -              +              -
            ListTokens      cluster                -              -              -              -              +              -
            ListTokens      a                      -              -              -              -              +              +
            ListTokens      b                      -              -              -              -              +              -
            ChangeTokens    cluster                -              -              -              -              +              -
            ChangeTokens    a                      -              -              -              -              +              +
            ChangeTokens    b                      -              -              -              -              +              -
            ChangeSettings  cluster                -              -              -              -              +              -
            ChangeSettings  a                      -              -              -              -              +              -
            ChangeSettings  b                      -              -              -              -              +              -
            ChangeNodes     cluster                -              -              -              -              +              -
            ChangeNodes     a                      -              -              -              -              +              -
            ChangeNodes     b                      -              -              -              -              +              -
            Diagnose        cluster                +              -              +              -              +              -
            Diagnose        a                      +              -              +              -              +              -
            Diagnose        b                      +              -              +              -              +              -
            Whoami          cluster                +              +              +              +              +              +
            Whoami          a                      +              +              +              +              +              +
            Whoami          b                      +              -              +              -              +              -"#]].assert_eq(&table);
    }

    #[test]
    fn a_denial_names_the_required_role_or_the_project_limit() {
        let denied = authorize(&caller(Role::Viewer, None), Verb::Deploy, Object::Project(&Label::new("a").unwrap()));
        expect!["`somebody` is a viewer and cannot deploy project a; this requires a deployer"]
            .assert_eq(&denied.unwrap_err().to_string());
        let denied = authorize(&caller(Role::Admin, Some("a")), Verb::ChangeSettings, Object::Cluster);
        expect!["`somebody` is limited to project a and cannot change settings of the cluster"]
            .assert_eq(&denied.unwrap_err().to_string());
    }

    #[test]
    fn a_denial_names_the_action_and_not_its_verb() {
        let denied = authorize(&caller(Role::Deployer, None), Action::MANAGE_BACKUP_KEY, Object::Cluster);
        expect![
            "`somebody` is a deployer and cannot read or set the backup key of the cluster; this requires an admin"
        ]
        .assert_eq(&denied.unwrap_err().to_string());
    }

    #[test]
    fn a_source_with_many_failures_is_blocked_for_one_window_and_announced_once() {
        let (refusals, mut announced) = Refusals::new();
        let now = Timestamp(1_000_000);
        for _ in 0..FAILURES_MAX {
            assert!(!refusals.is_blocked(SOURCE.ip(), now));
            refusals.record_unauthenticated(SOURCE, now);
        }
        assert!(refusals.is_blocked(SOURCE.ip(), now));
        assert!(!refusals.is_blocked("192.0.2.1".parse().unwrap(), now), "others are not affected");
        assert!(!refusals.is_blocked(SOURCE.ip(), now + WINDOW));
        assert!(announced.try_recv().is_ok());
        assert!(announced.try_recv().is_err());
    }

    #[test]
    fn many_sources_fill_neither_the_log_nor_memory() {
        let (refusals, mut announced) = Refusals::new();
        let now = Timestamp(1_000_000);
        for address in 0..10_000u32 {
            refusals.record_unauthenticated(SocketAddr::new(IpAddr::V4(address.into()), 1), now);
        }
        assert_eq!(std::iter::from_fn(|| announced.try_recv().ok()).count(), ANNOUNCED_MAX as usize);
        assert_eq!(refusals.with_window(now, |window| window.failures.len()), SOURCES_MAX);
    }
}
