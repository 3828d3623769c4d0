//! The encoding of Raft data on disk and between peers.
//!
//! Openraft's types change between releases, so they are never serialized (its `serde` feature is off). They are copied
//! into the structs below, encoded as JSON, and wrapped in a [frame](crate::store::frame). JSON is used because entries
//! hold user specifications that must stay readable for years, and a binary format gains nothing at this size.
//! `tests/golden` has a sample of each type.

use std::borrow::Borrow;

use openraft::raft::AppendError;
use openraft::vote::leader_id_std;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::requirement;
use orca_model::replication::ReplicationReport;
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{
    Change, Peer, RaftAppend, RaftAppended, RaftEntry, RaftId, RaftLogId, RaftMembership, RaftPayload,
    RaftSnapshotMeta, RaftStoredMembership, RaftTransfer, RaftTransferResponse, RaftVote, RaftVoteRequest,
    RaftVoteResponse, Types,
};
use crate::store::frame::{self, FrameError, Kind};

/// A decoding error, which identifies the value and the cause.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the {subject} is corrupt: {error}")]
    Corrupt { subject: &'static str, error: FrameError },
    #[error("the {subject} was written by a newer orca (cluster version {found}); install that version or a later one")]
    Newer { subject: &'static str, found: u8 },
    #[error("cannot decode the {subject}: its checksum is valid, so a newer Orca may have written it")]
    Undecodable {
        subject: &'static str,
        #[source]
        source: serde_json::Error,
    },
    #[error("the {subject} is inconsistent: {reason}")]
    Contradiction { subject: &'static str, reason: &'static str },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    pub term: u64,
    pub index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub term: u64,
    pub node: RaftId,
    pub committed: bool,
}

/// Voters are a list of sets: while they change, a decision needs a majority of each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub voters: Vec<SortedSet<RaftId>>,
    pub nodes: SortedMap<RaftId, Peer>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    pub term: u64,
    pub index: u64,
    pub payload: Payload,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "nearly every entry is a change, so a box would save no memory")]
pub enum Payload {
    Blank,
    Change(Change),
    Membership(Membership),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Snapshot<S = State> {
    /// The last entry that the snapshot covers.
    pub last: Option<LogId>,
    /// The entry that set `membership`.
    pub membership_at: Option<LogId>,
    pub membership: Membership,
    pub state: S,
}

/// The owner of a store. A file copied to another node, or left from another cluster, must not vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: String,
    pub id: RaftId,
}

/// A request between control nodes. `to` is checked, because an address may have been reassigned to another node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request<S = State> {
    pub to: RaftId,
    #[serde(rename = "ask")]
    pub body: RequestBody<S>,
}

/// The content of a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestBody<S = State> {
    Append {
        vote: Vote,
        previous: Option<LogId>,
        committed: Option<LogId>,
        entries: Vec<Entry>,
    },
    PreVote(Ballot),
    Vote(Ballot),
    Snapshot {
        vote: Vote,
        snapshot: Box<Snapshot<S>>,
    },
    Transfer {
        from: Vote,
        to: RaftId,
        last: Option<LogId>,
    },
    /// The recipient must stop using its store, because it has lost entries that it had acknowledged to the sender.
    Retire {
        vote: Vote,
    },
    Admin(AdminRequest),
}

/// A request that is not part of consensus. See [`admin`](super::admin).
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminRequest {
    Status,
    /// The sender needs a new ID for an empty store.
    Rejoin,
    Recover {
        operator: String,
    },
    StateHash,
    Replication,
    /// The log floors that the leader of `term` has measured.
    Floors {
        term: u64,
        floors: Floors,
    },
}

/// The log floor of each member: a committed entry that it has flushed, and that its log must always contain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floors(pub SortedMap<RaftId, LogId>);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminResponse {
    Status(Status),
    /// The sender's new Raft ID.
    Rejoined(RaftId),
    /// The Raft ID that the server will have after the recovery.
    Recovering(RaftId),
    StateHash(Option<StateHash>),
    Replication(Option<ReplicationReport>),
    FloorsKept,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    pub id: RaftId,
    /// Whether it leads, and a majority has recently confirmed that.
    pub is_leader: bool,
    /// The last log entry.
    pub last: Option<LogId>,
    pub version: ClusterVersion,
    pub membership: Membership,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StateHash {
    /// The release and the newest cluster version of the server. Only hashes of equal builds are comparable.
    pub build: String,
    pub index: u64,
    pub hash: Vec<u8>,
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ballot {
    pub vote: Vote,
    /// The last log entry.
    pub last: Option<LogId>,
    /// Whether the election is part of a leadership transfer.
    pub transfer: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Append(AppendResult),
    Vote { vote: Vote, granted: bool, last: Option<LogId> },
    Snapshot { vote: Vote },
    Transferred { accepted: bool },
    Refused(String),
    Admin(AdminResponse),
}

/// The result of an append request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppendResult {
    /// The follower has appended all entries.
    All,
    /// The follower has appended the entries up to this one.
    Upto(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

/// A value that is encoded as a separate frame.
pub trait Framed {
    const KIND: Kind;
    const DESCRIPTION: &'static str;

    /// The oldest cluster version that can read this value without loss.
    fn version(&self) -> ClusterVersion {
        ClusterVersion::V1
    }
}

macro_rules! framed {
    ($($type:ty: $kind:ident, $description:literal;)*) => {$(
        impl Framed for $type {
            const KIND: Kind = Kind::$kind;
            const DESCRIPTION: &'static str = $description;
        }
    )*};
}

framed! {
    Vote: Vote, "vote";
    Committed: Committed, "commit record";
    Floors: Committed, "list of log floors";
    Purged: Purged, "purge record";
    Identity: Identity, "store identity";
    Response: Response, "peer response";
}

impl Framed for Entry {
    const KIND: Kind = Kind::Entry;
    const DESCRIPTION: &'static str = "log entry";

    fn version(&self) -> ClusterVersion {
        match &self.payload {
            Payload::Blank | Payload::Membership(_) => ClusterVersion::V1,
            Payload::Change(change) => requirement::format(&change.entry().command),
        }
    }
}

impl<S: Borrow<State>> Framed for Snapshot<S> {
    const KIND: Kind = Kind::Snapshot;
    const DESCRIPTION: &'static str = "snapshot";

    fn version(&self) -> ClusterVersion {
        let state: &State = self.state.borrow();
        state.version
    }
}

impl<S: Borrow<State>> Framed for Request<S> {
    const KIND: Kind = Kind::Request;
    const DESCRIPTION: &'static str = "peer request";

    fn version(&self) -> ClusterVersion {
        match &self.body {
            RequestBody::Append { entries, .. } => {
                entries.iter().map(Framed::version).max().unwrap_or(ClusterVersion::V1)
            }
            RequestBody::Snapshot { snapshot, .. } => snapshot.version(),
            _ => ClusterVersion::V1,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed(pub Option<LogId>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purged(pub LogId);

pub fn encode<T: Framed + Serialize>(value: &T) -> Vec<u8> {
    let payload = serde_json::to_vec(value).expect("our types have string keys and no fallible serialisers");
    frame::seal_for(value.version(), T::KIND, &payload)
}

pub fn decode<T: Framed + DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let payload = frame::open(T::KIND, bytes).map_err(|error| match error {
        FrameError::Newer { found } => CodecError::Newer { subject: T::DESCRIPTION, found },
        FrameError::Short(_) | FrameError::Checksum | FrameError::Kind { .. } => {
            CodecError::Corrupt { subject: T::DESCRIPTION, error }
        }
    })?;
    serde_json::from_slice(payload).map_err(|source| CodecError::Undecodable { subject: T::DESCRIPTION, source })
}

impl From<RaftLogId> for LogId {
    fn from(id: RaftLogId) -> LogId {
        LogId { term: *id.leader_id, index: id.index }
    }
}

impl From<LogId> for RaftLogId {
    fn from(id: LogId) -> RaftLogId {
        RaftLogId::new_term_index(id.term, id.index)
    }
}

impl From<&RaftVote> for Vote {
    fn from(vote: &RaftVote) -> Vote {
        Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<Vote> for RaftVote {
    fn from(vote: Vote) -> RaftVote {
        let leader_id = leader_id_std::LeaderId { term: vote.term, voted_for: vote.node };
        RaftVote { leader_id, committed: vote.committed }
    }
}

impl From<&RaftMembership> for Membership {
    fn from(membership: &RaftMembership) -> Membership {
        Membership {
            voters: membership.get_joint_config().iter().map(|voters| voters.iter().copied().collect()).collect(),
            nodes: membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect(),
        }
    }
}

impl TryFrom<Membership> for RaftMembership {
    type Error = CodecError;
    fn try_from(membership: Membership) -> Result<RaftMembership, CodecError> {
        // Openraft refuses to build its own default membership, which is that of an uninitialized node.
        if membership.voters.is_empty() && membership.nodes.is_empty() {
            return Ok(RaftMembership::default());
        }
        let voters = membership.voters.into_iter().map(|voters| voters.into_iter().collect()).collect();
        #[expect(clippy::disallowed_types, reason = "openraft requires it")]
        let nodes = std::collections::BTreeMap::from_iter(membership.nodes);
        RaftMembership::new(voters, nodes).map_err(|_| CodecError::Contradiction {
            subject: "membership",
            reason: "a voter is unknown, or a set of voters is empty",
        })
    }
}

impl From<RaftEntry> for Entry {
    fn from(entry: RaftEntry) -> Entry {
        let payload = match entry.payload {
            RaftPayload::Blank => Payload::Blank,
            RaftPayload::Normal(change) => Payload::Change(change),
            RaftPayload::Membership(membership) => Payload::Membership((&membership).into()),
        };
        Entry { term: *entry.log_id.leader_id, index: entry.log_id.index, payload }
    }
}

impl TryFrom<Entry> for RaftEntry {
    type Error = CodecError;
    fn try_from(entry: Entry) -> Result<RaftEntry, CodecError> {
        let payload = match entry.payload {
            Payload::Blank => RaftPayload::Blank,
            Payload::Change(change) => RaftPayload::Normal(change),
            Payload::Membership(membership) => RaftPayload::Membership(membership.try_into()?),
        };
        Ok(RaftEntry { log_id: RaftLogId::new_term_index(entry.term, entry.index), payload })
    }
}

impl<S> Snapshot<S> {
    pub fn new(meta: &RaftSnapshotMeta, state: S) -> Snapshot<S> {
        Snapshot {
            last: meta.last_log_id.map(LogId::from),
            membership_at: meta.last_membership.log_id().map(LogId::from),
            membership: meta.last_membership.membership().into(),
            state,
        }
    }

    pub fn open(self) -> Result<(RaftSnapshotMeta, S), CodecError> {
        let log_id = self.membership_at.map(RaftLogId::from);
        let meta = RaftSnapshotMeta {
            last_log_id: self.last.map(RaftLogId::from),
            last_membership: RaftStoredMembership::new(log_id, self.membership.try_into()?),
        };
        Ok((meta, self.state))
    }
}

impl From<RaftVoteRequest> for Ballot {
    fn from(request: RaftVoteRequest) -> Ballot {
        Ballot {
            vote: (&request.vote).into(),
            last: request.last_log_id.map(LogId::from),
            transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl Ballot {
    /// `own` is the vote of the recipient. A transfer overrides only the lease of the leader that started it. That is
    /// the leader of the term before the candidate's, because a term has at most one leader.
    pub fn into_request(self, own: RaftVote) -> RaftVoteRequest {
        let follows_previous_leader = Vote::from(&own).term.checked_add(1) == Some(self.vote.term);
        let mut request = RaftVoteRequest::new(self.vote.into(), self.last.map(RaftLogId::from));
        request.leadership_transfer_from = (self.transfer && follows_previous_leader).then_some(own);
        request
    }
}

impl From<RaftVoteResponse> for Response {
    fn from(response: RaftVoteResponse) -> Response {
        Response::Vote {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(LogId::from),
        }
    }
}

impl AppendResult {
    /// `last` is the last entry of the request, or the one before the request if it has none.
    pub fn new(response: RaftAppended, last: Option<LogId>) -> AppendResult {
        match response {
            Ok(matched) if matched.map(LogId::from) == last => AppendResult::All,
            Ok(matched) => AppendResult::Upto(matched.map(LogId::from)),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendResult::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote((&vote).into()),
        }
    }
}

impl From<&RaftTransfer> for RequestBody {
    fn from(request: &RaftTransfer) -> RequestBody {
        RequestBody::Transfer {
            from: request.from_leader().into(),
            to: *request.to_node_id(),
            last: request.last_log_id().map(|id| LogId::from(*id)),
        }
    }
}

impl From<RaftTransferResponse> for Response {
    fn from(response: RaftTransferResponse) -> Response {
        Response::Transferred { accepted: response.is_ok() }
    }
}

/// Builds an append request from its parts.
pub fn append(
    vote: Vote,
    previous: Option<LogId>,
    committed: Option<LogId>,
    entries: Vec<Entry>,
) -> Result<RaftAppend, CodecError> {
    Ok(openraft::raft::AppendEntriesRequest::<Types> {
        vote: vote.into(),
        prev_log_id: previous.map(RaftLogId::from),
        leader_commit: committed.map(RaftLogId::from),
        entries: entries.into_iter().map(RaftEntry::try_from).collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod golden;
