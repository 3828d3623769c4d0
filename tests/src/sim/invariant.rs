//! The invariants, one per file; the numbers are those of ARCHITECTURE.md.
//!
//! | property | file |
//! |---|---|
//! | 1 the same log gives the same state | [`deterministic_state`] |
//! | 2 the version of a node's desired state only increases | [`monotonic_desired_state`] |
//! | 3 a rollout keeps the required number of replicas ready | [`rollout_availability`] |
//! | 4 two live replicas never hold one exclusive volume | [`exclusive_volume`] |
//! | 5 tables name only replicas last reported ready, on nodes that are not suspect or that peers reach | [`only_ready_backends`] |
//! | 6 an unchanged specification causes no action | [`idempotent_deploy`] |
//! | 7 a new leader decides only after every node has reported or timed out | [`reports_before_decisions`] |
//! | 8 when faults stop, the cluster converges and emits no further actions | [`convergence`] |
//! | 11 a replica is stopped only when its requests, and its connections if another replica serves, have ended or its drain time is over | [`drain_before_stop`] |
//! | 12 a due time starts at most once, and never if it was skipped | [`one_run_per_due_time`] |
//! | 13 a route that was served stays served as long as a replica of its service can | [`route_continuity`] |
//! | 14 a request never reaches another service's replica | [`request_isolation`] |
//! | 15 a node that is drained is emptied, and costs no service a replica | [`lossless_node_drain`] |
//! | 16 a one-off attempt starts once, and attempts of one job or release never overlap | [`run_at_most_once`] |
//! | 17 a rebalance drains a replica only when its successor is ready, and the next plan is empty | [`safe_rebalance`] |
//! | 18 to 20 a service never starts without its data, never has two writers, and data is never deleted unannounced | [`data_safety`] |
//! | 21 to 25 promotions, replica counts, rollbacks and the order of dependants are as users chose | [`user_intent`] |
//! | 26 a replica gets requests in the form that its revision expects | [`path_rewrite_consistency`] |
//! | 27 a cut link to the leader takes no service away from the peers that reach the node, and a hanging Orca no pinned one | [`peer_reachability`] |
//! | 28 the address blocks of nodes and the subnet indexes of projects are unique, and a routed address is in its replica's subnet | [`address_consistency`] |
//! | 29 two running containers never have the same GPU | [`exclusive_gpu`] |
//! | 30 a revision that crashes within `min_healthy_secs` never settles | [`min_healthy_time`] |
//! | 31 to 34 long operations exclude each other, end, and undo their changes | [`operations`] |
//! | 35 incremental results equal the complete ones | asserted by the leader itself, and by the simulated agent |
//! | 36 and 37 the recorded primary has every acknowledged commit, and at most one copy can acknowledge commits | [`acknowledged_commits`] |
//! | 38 a replica of an exclusive revision never runs beside another replica of its service | [`exclusive_service`] |
//! | no deadline is in the past, and no failed action is retried immediately | [`no_busy_loop`] |

pub mod acknowledged_commits;
pub mod address_consistency;
pub mod convergence;
pub mod data_safety;
pub mod deterministic_state;
pub mod drain_before_stop;
pub mod exclusive_gpu;
pub mod exclusive_service;
pub mod exclusive_volume;
pub mod idempotent_deploy;
pub mod lossless_node_drain;
pub mod min_healthy_time;
pub mod monotonic_desired_state;
pub mod no_busy_loop;
pub mod one_run_per_due_time;
pub mod only_ready_backends;
pub mod operations;
pub mod path_rewrite_consistency;
pub mod peer_reachability;
pub mod reports_before_decisions;
pub mod request_isolation;
pub mod rollout_availability;
pub mod route_continuity;
pub mod run_at_most_once;
pub mod safe_rebalance;
pub mod user_intent;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::route::RouteKey;
use orca_model::time::Timestamp;

/// The state needed to check the invariants.
#[derive(Debug, Default)]
pub struct Tracker {
    /// When a proxy could last send a new request to each draining replica.
    pub last_routed_at: SortedMap<ReplicaId, Timestamp>,
    /// Draining replicas whose node was declared dead meanwhile, or whose stop failed during an outage of another node.
    pub unawaited_drains: SortedSet<ReplicaId>,
    /// Replicas that the leader stopped while no other replica of their service was ready.
    pub stopped_without_replacement: SortedSet<ReplicaId>,
    /// When a node was last down or unreachable.
    pub last_outage: Timestamp,
    /// Which service had a ready replica for each route, according to the newest routing tables.
    pub served_routes: SortedMap<RouteKey, ServiceName>,
    /// The second in which each node last acted, and its number of actions.
    pub actions_this_second: SortedMap<NodeId, (u64, usize)>,
    /// The replica that started each scheduled run, by service, schedule and due time.
    pub runs: SortedMap<(ServiceName, String, Timestamp), ReplicaId>,
    /// The replicas that were placed with `exclusive`. Their containers may outlive their placements and revisions.
    pub exclusive_replicas: SortedSet<ReplicaId>,
    /// The last term in which the leader acted.
    pub last_deciding_term: u64,
    pub data: data_safety::Tracker,
    pub intent: user_intent::Tracker,
}
