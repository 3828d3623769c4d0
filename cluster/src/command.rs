//! Commands: the entries of the Raft log, and the only way to change [`State`]. `apply` reads no clock, is atomic, and
//! gives the same result on every server. An invalid command changes nothing and results in [`Applied::Refused`], which
//! is also the same on every server.

pub mod adopt;
mod backup;
mod certificate;
pub mod host;
mod job;
mod limited;
mod node;
pub mod preview;
pub mod put;
mod rebalance;
mod record;
mod secret;
pub mod secret_warning;
pub mod service;
mod token;
pub mod unplaced;
mod version;
pub mod volume;
pub mod warning;
mod webhook;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::certificate::CertificateUpdate;
use crate::event;
use crate::event::Actor;
use crate::event::Event;
use crate::event::EventKind;
use crate::event::DeliveryCursors;
use crate::id::{Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use crate::limit::{Excess, Limits};
use crate::notice;
use crate::plan::Step;
use crate::preview::PreviewError;
use crate::secret::{DataKeyId, Sealed, SealedDataKey, SealedRoot, SealedValue, SealingPublicKey, SecretName, TokenId};
use crate::spec::size::TooLong;
use crate::spec::{Allowance, ExposedPort, Exposure, Host, Route, Settings, change};
use crate::state::Cluster;
use crate::state::DataKey;
use crate::state::JoinToken;
use crate::state::Availability;
use crate::state::NodeRole;
use crate::state::Removal;
use crate::state::State;
use crate::state::Token;
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::webhook::WebhookUpdate;
use preview::PutPreview;
use put::{PutOutcome, PutServices};

/// A command with the inputs that must be identical on every server: the proposer's time and the actor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The steady time of its proposer.
    pub at: Timestamp,
    pub actor: Actor,
    /// The address the request came from.
    pub source: Option<String>,
    pub command: Command,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    Found(Box<BootstrapConfig>),
    Admit(NewNode),
    CreateJoinToken {
        id: TokenId,
        token: JoinToken,
    },
    /// What is wanted of a node from now on; [`Availability::Leave`] ends in its removal.
    SetNodeDuty {
        node: NodeId,
        duty: Availability,
    },
    /// It is a member no more, and what it ran is given up.
    RemoveNode {
        node: NodeId,
    },
    /// A node is reached elsewhere from now on.
    MoveNode {
        node: NodeId,
        address: String,
    },
    /// Move these replicas to these nodes, if the state is still the one that the plan was made from.
    Rebalance {
        parent: Generation,
        targets: BTreeMap<ReplicaId, NodeId>,
    },
    SetSettings(Box<Settings>),
    PutServices(PutServices),
    Scale {
        service: ServiceName,
        replicas: u32,
    },
    Stop {
        service: ServiceName,
    },
    Start {
        service: ServiceName,
    },
    /// New replicas of the same specification; with `pull`, of whatever the image's name means now.
    Restart {
        service: ServiceName,
        pull: bool,
    },
    Remove {
        service: ServiceName,
        volumes: bool,
    },
    /// A job, or with `command` that in a container of its own; see [`Attempts`](crate::state::attempt::Attempts).
    RunOnce {
        service: ServiceName,
        command: Vec<String>,
    },
    /// As [`RunOnce`](Command::RunOnce), for a client that receives the output directly.
    RunAttached {
        service: ServiceName,
        command: Vec<String>,
    },
    /// An attempt is to stop before its end.
    StopAttempt {
        service: ServiceName,
        attempt: u64,
    },
    /// Let the canary (or blue-green's new replicas) take over now.
    Promote {
        service: ServiceName,
    },
    /// Out of the rollout that runs, or back to this revision. Which one is the default is for
    /// [`Deployed::previous`] to say before this is proposed.
    Rollback {
        service: ServiceName,
        to: Option<Revision>,
    },
    /// What the leader decided, if the state is still the one it decided on.
    Adopt {
        parent: Generation,
        steps: Vec<Step>,
        announcements: Vec<Announcement>,
    },
    /// As entries of earlier versions have it: without an event. Now it is `NewDataKey`.
    AddDataKey(SealedDataKey),
    /// The next data key of a scope; with `rotates`, what older ones have sealed is to be sealed anew by it.
    NewDataKey {
        key: SealedDataKey,
        rotates: bool,
    },
    SetSecret {
        name: SecretName,
        version: u32,
        value: SealedValue,
    },
    RemoveSecret {
        name: SecretName,
        /// Refuse while a service refers to it; entries of earlier versions do not ask for that.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        if_unused: bool,
    },
    /// A scope's secrets under a new data key, all at once, as entries of earlier versions have it. All of them, as of
    /// these versions, or it is refused.
    RotateDataKey {
        key: SealedDataKey,
        values: BTreeMap<SecretName, SealedValue>,
    },
    /// Some secrets under this data key, which is there. One that has another version by now stays as it is.
    ResealSecrets {
        key: DataKeyId,
        values: BTreeMap<SecretName, SealedValue>,
    },
    /// The older data keys of the scope go; refused while one of them is in use.
    FinishRotation {
        key: DataKeyId,
    },
    CreateToken {
        id: TokenId,
        token: Token,
    },
    RevokeToken {
        id: TokenId,
    },
    /// What has come of the certificates.
    Certificate(Box<CertificateUpdate>),
    /// What has come of the webhooks.
    Webhook(Box<WebhookUpdate>),
    /// A copy of a project, for a limited time; or what it is to be from now on.
    PutPreview(Box<PutPreview>),
    RemovePreview {
        project: Label,
    },
    /// What has come of backups.
    Backup(Box<crate::backup::BackupUpdate>),
    /// Moves, replaces or deletes copies of volumes.
    Volume(volume::VolumeUpdate),
    /// Only an event: somebody was refused, a replica exited.
    Announce(Vec<Announcement>),
    /// Those who get events outside the cluster are done with all up to these.
    Notified(DeliveryCursors),
    /// Every node of the state at `parent` supports this version.
    RaiseVersion {
        parent: Generation,
        to: ClusterVersion,
    },
    /// The command within, if what it makes stays within these limits.
    Limited {
        limits: Limits,
        command: Box<Command>,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BootstrapConfig {
    pub id: String,
    pub name: Label,
    pub ca_certificate: String,
    pub ca_key: SealedValue,
    pub root: SealedRoot,
    pub data_key: SealedDataKey,
    /// The first administrator's.
    pub token: (TokenId, Token),
    pub node: NewNode,
    #[serde(default, skip_serializing_if = "ClusterVersion::is_first")]
    pub version: ClusterVersion,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewNode {
    pub name: String,
    /// `host:port` of its QUIC plane; of an agent, which has none, where it joined from.
    pub address: String,
    pub sealing_key: SealingPublicKey,
    #[serde(default, skip_serializing_if = "NodeRole::is_default")]
    pub role: NodeRole,
    /// The token that it joins with; the founder has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
    /// The root key of the vault, sealed to it; only a server needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<Sealed>,
}

impl NewNode {
    pub fn server(name: impl Into<String>, address: impl Into<String>, sealing_key: SealingPublicKey) -> NewNode {
        let (role, token, root) = (NodeRole::Server, None, None);
        NewNode { name: name.into(), address: address.into(), sealing_key, role, token, root }
    }
}

/// An event without the fields that `apply` fills in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub kind: EventKind,
    pub service: Option<ServiceName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
    pub text: String,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Applied {
    /// It changed the state to this generation.
    Done {
        generation: Generation,
        detail: Detail,
    },
    /// The state already matched the request; nothing changed.
    Unchanged {
        generation: Generation,
    },
    Refused(Refusal),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Detail {
    None,
    Node(NodeId),
    Put(PutOutcome),
    Revision(Revision),
    /// The number of the attempt that was asked for.
    Attempt(u64),
}

/// Why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    #[error("there is no service {0}")]
    NoService(ServiceName),
    #[error("{service} has no revision {revision}; `orca history {service}` lists them")]
    NoRevision { service: ServiceName, revision: Revision },
    #[error("{0} has no earlier revision to roll back to")]
    NothingBefore(ServiceName),
    #[error("there is no secret {0}")]
    NoSecret(SecretName),
    #[error("there is no token {0}")]
    NoToken(TokenId),
    #[error("there is no node {0}")]
    NoNode(NodeId),
    #[error(
        "a node named {name} already exists; choose another name with --name, or remove that node first: orca node rm \
         {name}"
    )]
    NodeNameTaken { name: String },
    #[error(
        "this join token was used by node {by} and is valid only once; create another with `orca token create --join`"
    )]
    JoinTokenUsed { by: String },
    #[error("this join token has expired; create another with `orca token create --join`")]
    JoinTokenExpired,
    #[error("{0} is the last server and cannot be removed")]
    LastServer(String),
    #[error(
        "the cluster has changed since the plan was created: it is at index {now}, and the plan is for index {planned}"
    )]
    Moved { planned: Generation, now: Generation },
    #[error(
        "{service} is being rolled out to {to}; wait for it, undo it with `orca rollback {service}`, or replace it \
         with `orca deploy --replace`"
    )]
    Busy { service: ServiceName, to: Revision, since: Timestamp },
    #[error("{service} cannot be scaled to {replicas}: {reason}")]
    CannotScale { service: ServiceName, replicas: u32, reason: String },
    #[error("{service} cannot run this: {reason}")]
    CannotRun { service: ServiceName, reason: String },
    #[error("{0} is being removed; deploy it again when the removal is done")]
    Removing(ServiceName),
    #[error("{route} is already routed to {owner}; give {service} another domain or path")]
    RouteTaken { service: ServiceName, route: Route, owner: ServiceName },
    #[error("{port} is already exposed by {owner}; {}", Exposure::ELSEWHERE)]
    PortTaken { service: ServiceName, port: ExposedPort, owner: ServiceName },
    #[error("{}", MissingSecrets(.missing))]
    SecretsMissing { missing: Vec<(ServiceName, String)> },
    #[error("{service} cannot be started: {too_long}; {}", TooLong::HINT)]
    TooLong { service: ServiceName, too_long: TooLong },
    #[error(
        "{service} cannot get a certificate for {host}: a wildcard requires a DNS challenge, which is not supported \
         yet; {WILDCARD_HINT}"
    )]
    NoCertificate { service: ServiceName, host: Box<Host> },
    #[error("{service} depends on `{needs}`, which is not a service of its project")]
    NoDependency { service: ServiceName, needs: Label },
    #[error("{0} is not waiting for a promotion")]
    NothingToPromote(ServiceName),
    #[error("secret {name} is used by {}; first deploy these services without it", Joined(.by, ", "))]
    SecretInUse { name: SecretName, by: Vec<ServiceName> },
    #[error("{}", host::taken(.service, .host, .owner, .held))]
    HostTaken { service: ServiceName, host: Box<Host>, owner: ServiceName, held: Box<Host> },
    #[error("{host} is the host name of this cluster's API; a token limited to {} cannot claim it", .service.project)]
    HostOfCluster { service: ServiceName, host: Box<Host> },
    /// Never of an entry of the log: what may be asked for is judged before it is proposed.
    #[error("{service} needs {}, which this cluster does not allow", .wanted.in_words())]
    HostForbidden { service: ServiceName, wanted: Allowance },
    #[error("another client changed secret {name} at the same time; try again")]
    SecretMoved { name: SecretName },
    #[error("the data key {0} is unknown")]
    NoDataKey(DataKeyId),
    #[error("another client created data key {0} at the same time; try again")]
    DataKeyTaken(DataKeyId),
    #[error("no certificate for {host} is being ordered")]
    NoOrder { host: String },
    #[error("the cluster already exists")]
    Founded,
    #[error("{0}")]
    TooMuch(Excess),
    #[error("the last administrator's token cannot be revoked; create another one first")]
    LastAdmin,
    #[error("there is no webhook {0}")]
    NoWebhook(String),
    #[error("webhook {0} already exists; remove it first: orca webhooks rm {0}")]
    WebhookTaken(String),
    #[error("a cluster can have at most {} webhooks; remove one with `orca webhooks rm`", crate::webhook::WEBHOOKS_MAX)]
    TooManyWebhooks,
    #[error("{0}")]
    Preview(PreviewError),
    #[error("{0}")]
    Volume(volume::VolumeRefusal),
    /// Each for a reason of its own.
    #[error("{}", Joined(.0, "; "))]
    Several(Vec<Refusal>),
}

/// What to do instead of a wildcard whose certificate should come from an authority.
pub const WILDCARD_HINT: &str =
    "list each host in `domains`, or give `tls` your own certificate; `tls = \"off\"` is HTTP only";

/// All of these, with this between them.
struct Joined<'a, T>(&'a [T], &'a str);

impl<T: std::fmt::Display> std::fmt::Display for Joined<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, one) in self.0.iter().enumerate() {
            let between = if at > 0 { self.1 } else { "" };
            write!(f, "{between}{one}")?;
        }
        Ok(())
    }
}

struct MissingSecrets<'a>(&'a [(ServiceName, String)]);

impl std::fmt::Display for MissingSecrets<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, (service, name)) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_str("; ")?;
            }
            let project = &service.project;
            write!(
                f,
                "{service} needs secret {name}, which is not set: `orca secrets set {name} --project {project}`"
            )?;
        }
        Ok(())
    }
}

/// One command's work on the state: collects the events it causes.
pub(crate) struct Change<'a> {
    pub state: &'a mut State,
    pub index: u64,
    pub at: Timestamp,
    pub actor: Actor,
    pub source: Option<String>,
    events: u32,
}

impl State {
    /// Applies the entry at this index of the log.
    pub fn apply(&mut self, index: u64, entry: Entry) -> Applied {
        let Entry { at, actor, source, command } = entry;
        let mut change = Change { state: self, index, at, actor, source, events: 0 };
        let result = change.carry_out(command);
        match result {
            Ok(Some(detail)) => {
                self.generation.0 += 1;
                Applied::Done { generation: self.generation, detail }
            }
            Ok(None) => Applied::Unchanged { generation: self.generation },
            Err(refusal) => Applied::Refused(refusal),
        }
    }
}

impl Change<'_> {
    /// What changed, or [`None`] if it was so before. An `Err` has changed nothing.
    fn carry_out(&mut self, command: Command) -> Result<Option<Detail>, Refusal> {
        match command {
            Command::Found(founding) => self.found(*founding),
            Command::Admit(node) => self.admit(node),
            Command::CreateJoinToken { id, token } => self.create_join_token(id, token),
            Command::SetNodeDuty { node, duty } => self.set_node_duty(node, duty),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::MoveNode { node, address } => self.move_node(node, address),
            Command::Rebalance { parent, targets } => self.rebalance(parent, targets),
            Command::SetSettings(settings) => self.set_settings(*settings),
            Command::PutServices(put) => self.put_project(put),
            Command::Scale { service, replicas } => self.scale(&service, replicas),
            Command::Stop { service } => self.request_stopped(&service, true),
            Command::Start { service } => self.request_stopped(&service, false),
            Command::Restart { service, pull } => self.restart(&service, pull),
            Command::Remove { service, volumes } => self.remove(&service, Removal { volumes, hands_over: false }),
            Command::RunOnce { service, command } => self.run_once(&service, command, false),
            Command::RunAttached { service, command } => self.run_once(&service, command, true),
            Command::StopAttempt { service, attempt } => self.stop_attempt(&service, attempt),
            Command::Promote { service } => self.promote(&service),
            Command::Rollback { service, to } => self.rollback(&service, to),
            Command::Adopt { parent, steps, announcements } => self.adopt(parent, steps, announcements),
            Command::AddDataKey(key) => self.add_data_key(key),
            Command::NewDataKey { key, rotates } => self.new_data_key(key, rotates),
            Command::SetSecret { name, version, value } => self.set_secret(name, version, value),
            Command::RemoveSecret { name, if_unused } => self.remove_secret(name, if_unused),
            Command::RotateDataKey { key, values } => self.rotate(key, values),
            Command::ResealSecrets { key, values } => self.reseal(&key, values),
            Command::FinishRotation { key } => self.finish_rotation(&key),
            Command::CreateToken { id, token } => self.create_token(id, token),
            Command::RevokeToken { id } => self.revoke(&id),
            Command::Certificate(update) => self.update_certificates(*update),
            Command::Webhook(update) => self.update_webhooks(*update),
            Command::PutPreview(preview) => self.put_preview(*preview),
            Command::RemovePreview { project } => self.remove_preview(&project),
            Command::Backup(update) => self.update_backups(*update),
            Command::Volume(update) => self.update_volumes(update),
            Command::Announce(announcements) => self.announce(announcements),
            Command::Notified(progress) => Ok(self.notified(progress)),
            Command::RaiseVersion { parent, to } => self.raise_version(parent, to),
            Command::Limited { limits, command } => self.carry_out_within(&limits, *command),
        }
    }

    fn found(&mut self, founding: BootstrapConfig) -> Result<Option<Detail>, Refusal> {
        if self.state.cluster.is_some() {
            return Err(Refusal::Founded);
        }
        let BootstrapConfig { id, name, ca_certificate, ca_key, root, data_key, token, node, version } = founding;
        self.state.version = version;
        self.say(EventKind::ClusterFounded, None, format!("cluster {name} bootstrapped"));
        self.state.cluster = Some(Cluster { id, name, founded: self.wall(), ca_certificate, ca_key, root });
        // One use: the CA's key.
        self.state.data_keys.insert(data_key.id.clone(), DataKey { key: data_key, uses: 1, rotating: false });
        self.state.tokens.insert(token.0, token.1);
        self.admit(node)
    }

    pub(super) fn set_settings(&mut self, settings: Settings) -> Result<Option<Detail>, Refusal> {
        if self.state.settings == settings {
            return Ok(None);
        }
        let differences = change::settings(&self.state.settings, &settings);
        let before = std::mem::replace(&mut self.state.settings, settings);
        self.reconsider_certificates(&before);
        self.reschedule_backups(&before);
        self.forget_repositories(&before);
        notice::follow(&mut self.state.notified, &self.state.settings, self.index);
        self.say(EventKind::SettingsChanged, None, format!("cluster settings changed: {}", differences.join(", ")));
        Ok(Some(Detail::None))
    }

    fn notified(&mut self, progress: DeliveryCursors) -> Option<Detail> {
        let mut detail = None;
        for (key, index) in progress {
            // One that was removed meanwhile stays away.
            if let Some(before) = self.state.notified.get_mut(&key).filter(|before| **before < index) {
                *before = index;
                detail = Some(Detail::None);
            }
        }
        detail
    }

    /// The time that people are told; what has a length counts from [`Change::at`].
    pub(crate) fn wall(&self) -> Timestamp {
        Timestamp(self.at.0.saturating_add_signed(self.state.clock_ahead))
    }

    fn announce(&mut self, announcements: Vec<Announcement>) -> Result<Option<Detail>, Refusal> {
        for Announcement { kind, service, replica, text } in announcements {
            self.say_of(kind, service.as_ref(), replica, text);
        }
        Ok(Some(Detail::None))
    }

    pub(crate) fn say(&mut self, kind: EventKind, service: Option<&ServiceName>, text: String) {
        self.say_of(kind, service, None, text);
    }

    fn say_of(&mut self, kind: EventKind, service: Option<&ServiceName>, replica: Option<ReplicaId>, text: String) {
        let event = Event {
            index: (self.index, self.events),
            at: self.wall(),
            actor: self.actor.clone(),
            source: self.source.clone(),
            kind,
            service: service.cloned(),
            replica,
            text,
        };
        self.events += 1;
        event::keep(&mut self.state.events, event);
    }
}
