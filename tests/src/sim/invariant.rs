//! The invariants, one per file; the numbers are those of ARCHITECTURE.md.
//!
//! | property | file |
//! |---|---|
//! | 1 the same log gives the same state | [`same_log`] |
//! | 2 the version of a node's desired state only increases | [`generation`] |
//! | 3 a rollout keeps the required number of replicas ready | [`availability`] |
//! | 4 two live replicas never hold one exclusive volume | [`exclusive_volume`] |
//! | 5 tables name only replicas last reported ready, on nodes that are not suspect or that peers reach | [`tables`] |
//! | 6 an unchanged specification causes no action | [`unchanged`] |
//! | 7 a new leader decides only after every node has reported or timed out | [`first_decision`] |
//! | 8 when faults stop, the cluster converges and emits no further actions | [`settled`] |
//! | 11 a replica is stopped only when its requests, and its connections if another replica serves, have ended or its drain time is over | [`drained`] |
//! | 12 a due time starts at most once, and never if it was skipped | [`schedule`] |
//! | 13 a route that was served stays served as long as a replica of its service can | [`served`] |
//! | 14 a request never reaches another service's replica | [`reached`] |
//! | 15 a node that is drained is emptied, and costs no service a replica | [`emptied`] |
//! | 16 a one-off attempt starts once, and attempts of one job or release never overlap | [`once`] |
//! | 17 a rebalance drains a replica only when its successor is ready, and the next plan is empty | [`rebalanced`] |
//! | 18 to 20 a service never starts without its data, never has two writers, and data is never deleted unannounced | [`data`] |
//! | 21 to 25 promotions, replica counts, rollbacks and the order of dependants are as users chose | [`intent`] |
//! | 26 a replica gets requests in the form that its revision expects | [`rewritten`] |
//! | 27 a cut link to the leader takes no service away from the peers that reach the node | [`linked`] |
//! | 28 blocks and project indexes are unique, and a routed address is in its replica's subnet | [`routed`] |
//! | 29 two running containers never have the same GPU | [`gpus`] |
//! | no deadline is in the past, and no failed action is retried immediately | [`busy`] |

pub mod availability;
pub mod busy;
pub mod data;
pub mod drained;
pub mod emptied;
pub mod exclusive_volume;
pub mod first_decision;
pub mod generation;
pub mod gpus;
pub mod intent;
pub mod linked;
pub mod once;
pub mod reached;
pub mod rebalanced;
pub mod rewritten;
pub mod routed;
pub mod same_log;
pub mod schedule;
pub mod served;
pub mod settled;
pub mod tables;
pub mod unchanged;
pub mod verified;

use std::collections::{BTreeMap, BTreeSet};

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::route::RouteKey;
use orca_model::time::Timestamp;

/// The state needed to check the invariants.
#[derive(Debug, Default)]
pub struct Tracker {
    /// When a proxy could last send a new request to each draining replica.
    pub drains: BTreeMap<ReplicaId, Timestamp>,
    /// Draining replicas whose node was declared dead meanwhile. Their drain is not awaited.
    pub lost: BTreeSet<ReplicaId>,
    /// Replicas that the leader stopped while no other replica of their service was ready.
    pub unserved: BTreeSet<ReplicaId>,
    /// When a node was last down or unreachable.
    pub last_outage: Timestamp,
    /// Which service had a ready replica for each route, by the newest tables.
    pub served: BTreeMap<RouteKey, ServiceName>,
    /// The second in which each node last acted, and its number of actions.
    pub actions: BTreeMap<NodeId, (u64, usize)>,
    /// The replica that started each scheduled run, by service, schedule and due time.
    pub runs: BTreeMap<(ServiceName, String, Timestamp), ReplicaId>,
    /// The last term in which the leader acted.
    pub last_deciding_term: u64,
    pub data: data::Tracker,
    pub intent: intent::Tracker,
}
