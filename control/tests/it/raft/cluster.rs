//! Three nodes, each with its own store, in one process.

use std::time::Duration;

use orca_control::raft::codec::{
    self, AdminRequest, AdminResponse, Ballot, LogId, Request, RequestBody, Response, Vote,
};
use orca_control::raft::{ProposeError, Raft, RaftConfig, RaftId, ReadError, StartError, health, replace};
use orca_control::store::FILE_NAME;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::state::State;
use orca_model::time::Timestamp;
use tempfile::TempDir;

use crate::raft::support::{
    Network, Transport, WAIT_TIMEOUT, entry, event_texts, member, wait_for_leadership, wait_until,
};

const SNAPSHOT_EVERY: u64 = 25;

struct Cluster {
    network: Network,
    dirs: Vec<TempDir>,
    nodes: Vec<Raft>,
}

impl Cluster {
    async fn start_node(network: &Network, id: u64, dir: &TempDir) -> Raft {
        let config = RaftConfig { snapshot_every: SNAPSHOT_EVERY, ..RaftConfig::new(RaftId(id), "test", dir.path()) };
        let node = Raft::start(config, Transport { from: RaftId(id), network: network.clone() }).await.unwrap();
        network.register(node.clone());
        node
    }

    /// The first node bootstraps the cluster, and adds the others as learners and then as voters.
    async fn bootstrap() -> Cluster {
        let network = Network::default();
        let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let mut nodes = Vec::new();
        for (id, dir) in (1..).zip(&dirs) {
            nodes.push(Cluster::start_node(&network, id, dir).await);
        }
        nodes[0].initialise(member(1)).await.unwrap();
        for id in [2, 3] {
            nodes[0].add_learner(member(id)).await.unwrap();
        }
        nodes[0].set_voters(SortedSet::from([RaftId(1), RaftId(2), RaftId(3)])).await.unwrap();
        Cluster { network, dirs, nodes }
    }

    /// The leader, excluding these nodes.
    async fn leader(&self, except: &[RaftId]) -> Raft {
        let others = self.nodes.iter().filter(|node| !except.contains(&node.id()));
        let elections = others.map(|node| {
            Box::pin(async move {
                wait_for_leadership(node).await;
                node.clone()
            })
        });
        futures_util::future::select_all(elections).await.0
    }

    async fn shutdown(self) {
        for node in &self.nodes {
            self.network.unregister(node.id());
        }
        futures_util::future::join_all(self.nodes.iter().map(Raft::shutdown)).await;
    }
}

/// Proposes as a client would: on the leader, retrying if the proposal certainly had no effect.
async fn propose(cluster: &Cluster, except: &[RaftId], text: &str) {
    let proposed = async {
        loop {
            match cluster.leader(except).await.propose(entry(text)).await {
                Ok(_) => return,
                Err(ProposeError::NotLeader { .. } | ProposeError::NoQuorum) => tokio::task::yield_now().await,
                Err(error) => panic!("{text}: {error}"),
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, proposed).await.expect("a leader is elected in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::bootstrap().await;
    for n in 0..10 {
        propose(&cluster, &[], &format!("before {n}")).await;
    }
    let old = cluster.leader(&[]).await;
    let position = cluster.nodes.iter().position(|node| node.id() == old.id()).unwrap();

    // Disconnect the leader first, so that it cannot transfer leadership and appears to have crashed.
    cluster.network.isolate(old.id());
    cluster.network.unregister(old.id());
    propose(&cluster, &[old.id()], "after").await;
    let new = cluster.leader(&[old.id()]).await;
    assert_ne!(new.id(), old.id());

    let mut expected: Vec<String> = (0..10).map(|n| format!("before {n}")).collect();
    expected.push("after".into());
    assert_eq!(event_texts(&new.read().await.unwrap()), expected);

    // The old leader restarts from its own disk and catches up.
    old.shutdown().await;
    cluster.network.reconnect(old.id());
    cluster.nodes[position] = Cluster::start_node(&cluster.network, old.id().0, &cluster.dirs[position]).await;
    wait_until(&cluster.nodes[position], "the missed entries", |state| event_texts(state) == expected).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_too_far_behind_gets_a_snapshot() {
    let cluster = Cluster::bootstrap().await;
    let leader = cluster.leader(&[]).await;
    let lagging = cluster.nodes.iter().find(|node| node.id() != leader.id()).unwrap();
    cluster.network.isolate(lagging.id());
    let snapshots_before = cluster.network.snapshot_count();
    let last = lagging.metrics().last_index;
    let mut count = 0;

    // Propose until the next entry that the follower needs is purged.
    while leader.metrics().purged_index <= last {
        leader.propose(entry(format!("change {count}"))).await.unwrap();
        count += 1;
        assert!(count < 2_000, "the log was never purged: {:?}", leader.metrics());
    }
    cluster.network.reconnect(lagging.id());
    let expected = leader.state();
    wait_until(lagging, "everything", |state| *state == *expected).await;
    assert!(cluster.network.snapshot_count() > snapshots_before, "it caught up without a snapshot");

    // Replication then continues from the log.
    leader.propose(entry("one more")).await.unwrap();
    wait_until(lagging, "one more", |state| event_texts(state).last().is_some_and(|text| text == "one more")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_refuses_requests_and_steps_down() {
    let cluster = Cluster::bootstrap().await;
    let old = cluster.leader(&[]).await;
    cluster.network.isolate(old.id());
    let refused = old.read().await.unwrap_err();
    assert!(matches!(refused, ReadError::NoQuorum | ReadError::NotLeader { .. }), "{refused}");

    let mut leadership = old.leadership();
    tokio::time::timeout(WAIT_TIMEOUT, leadership.wait_for(Option::is_none)).await.unwrap().unwrap();
    let refused = old.propose(entry("lost")).await.unwrap_err();
    assert!(
        matches!(refused, ProposeError::NoQuorum | ProposeError::NotLeader { .. } | ProposeError::Unknown(_)),
        "{refused}"
    );

    // The others continue in a later term, and unacknowledged entries do not reappear.
    propose(&cluster, &[old.id()], "kept").await;
    cluster.network.reconnect(old.id());
    wait_until(&old, "the majority's entries", |state| event_texts(state) == ["kept"]).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_without_an_election_timeout() {
    let cluster = Cluster::bootstrap().await;
    propose(&cluster, &[], "one").await;
    let old = cluster.leader(&[]).await;
    let term = old.leadership().borrow().unwrap();
    assert!(old.transfer_leader().await.unwrap());
    let new = cluster.leader(&[old.id()]).await;
    assert!(new.leadership().borrow().unwrap() > term);
    propose(&cluster, &[old.id()], "two").await;
    assert_eq!(event_texts(&new.state()), ["one", "two"]);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_continues_without_a_removed_voter() {
    let cluster = Cluster::bootstrap().await;
    let leader = cluster.leader(&[]).await;
    let removed = cluster.nodes.iter().find(|node| node.id() != leader.id()).unwrap();
    let remaining: SortedSet<RaftId> = cluster.nodes.iter().map(Raft::id).filter(|id| *id != removed.id()).collect();
    leader.set_voters(remaining.clone()).await.unwrap();
    assert_eq!(leader.metrics().voters, remaining);
    assert_eq!(leader.metrics().learners, SortedSet::from([removed.id()]), "it has the log until it is removed");

    leader.remove(removed.id()).await.unwrap();
    assert_eq!(leader.members().iter().map(|member| member.id).collect::<SortedSet<_>>(), remaining);

    cluster.network.isolate(removed.id());
    propose(&cluster, &[removed.id()], "without it").await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_peer_with_a_false_identity_or_a_malformed_request_is_refused() {
    let cluster = Cluster::bootstrap().await;
    let before = cluster.nodes[1].metrics();
    let ballot = |node| {
        let vote = Vote { term: before.term.0 + 100, node, committed: false };
        RequestBody::Vote(Ballot { vote, last: Some(LogId { term: 999, index: 999 }), transfer: true })
    };
    let request = |to, node| codec::encode(&Request::<State> { to, body: ballot(node) });
    let cases = [
        (Vec::new(), "too short"),
        (b"nonsense that is long enough for a header".to_vec(), "checksum"),
        (request(RaftId(2), RaftId(1)), "Raft member 3 claimed to be Raft member 1"),
        (request(RaftId(9), RaftId(3)), "this is Raft member 2, not Raft member 9"),
    ];
    for (request, reason) in cases {
        let response = cluster.nodes[1].handle(RaftId(3), request.into()).await;
        let Response::Refused(refused) = codec::decode(&response).unwrap() else { panic!("{reason}: {response:?}") };
        assert!(refused.contains(reason), "{refused}");
    }

    let after = cluster.nodes[1].metrics();
    assert_eq!((before.term, before.voters), (after.term, after.voters));
    tokio::time::timeout(Duration::from_secs(30), cluster.shutdown()).await.unwrap();
}

impl Cluster {
    async fn stop(&self, position: usize) {
        self.network.unregister(self.nodes[position].id());
        self.nodes[position].shutdown().await;
    }

    async fn restart(&mut self, position: usize) {
        self.nodes[position] = Cluster::start_node(&self.network, position as u64 + 1, &self.dirs[position]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_is_admitted_only_when_it_has_applied_its_own_id() {
    let mut cluster = Cluster::bootstrap().await;
    let id = RaftId(4).next();
    let dir = tempfile::tempdir().unwrap();
    let node = Cluster::start_node(&cluster.network, id.0, &dir).await;

    // The history before its admission.
    let entries = vec![codec::Entry { term: 1, index: 0, payload: codec::Payload::Change(entry("early").into()) }];
    let vote = Vote { term: 1, node: RaftId(1), committed: true };
    let append: RequestBody =
        RequestBody::Append { vote, previous: None, committed: Some(LogId { term: 1, index: 0 }), entries };
    node.handle(RaftId(1), codec::encode(&Request { to: id, body: append }).into()).await;
    wait_until(&node, "the entry", |state| !state.events.is_empty()).await;
    assert!(!node.is_admitted());
    assert!(cluster.leader(&[]).await.is_admitted());

    cluster.nodes.push(node);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_reports_a_server_whose_state_differs() {
    let cluster = Cluster::bootstrap().await;
    propose(&cluster, &[], "before").await;
    let leader = cluster.leader(&[]).await;
    let faulty = cluster.nodes.iter().find(|node| node.id() != leader.id()).unwrap().clone();
    wait_until(&faulty, "the entry", |state| !state.events.is_empty()).await;

    // It receives another change under the same term and index.
    cluster.network.isolate(faulty.id());
    let index = leader.propose(entry("original")).await.unwrap().index;
    let term = leader.metrics().term.0;
    let entries = vec![codec::Entry { term, index, payload: codec::Payload::Change(entry("altered").into()) }];
    let vote = Vote { term, node: leader.id(), committed: true };
    let append: RequestBody =
        RequestBody::Append { vote, previous: Some(LogId { term, index: index - 1 }), committed: None, entries };
    faulty.handle(leader.id(), codec::encode(&Request { to: faulty.id(), body: append }).into()).await;
    cluster.network.reconnect(faulty.id());
    let state = wait_until(&faulty, "the altered entry", |state| state.events.len() == 2).await;
    assert_eq!(event_texts(&state), ["before", "altered"]);

    let transport = Transport { from: leader.id(), network: cluster.network.clone() };
    let mut comparisons = SortedMap::new();
    let compare_followers = async {
        // A server is compared once the leader has its acknowledgement.
        while comparisons.len() < 2 {
            health::compare(&leader, &transport, &mut comparisons).await;
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, compare_followers).await.expect("both followers are compared");
    let report = health::replication_report(&leader, &transport).await.unwrap();
    let mismatches: Vec<_> =
        report.servers.iter().filter_map(|server| Some((server.node, server.state_mismatch?))).collect();
    assert_eq!(mismatches, [(faulty.id().node(), index)]);
    cluster.shutdown().await;
}

/// Waits until the node has stopped, and returns the reason.
async fn stop_reason(node: &Raft) -> String {
    tokio::time::timeout(WAIT_TIMEOUT, node.fatal()).await.expect("the node stops").to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_store_is_retired_and_is_not_a_spare_voter() {
    let mut cluster = Cluster::bootstrap().await;
    let leader = cluster.leader(&[]).await;
    let faulty = cluster.nodes.iter().position(|node| node.id() != leader.id()).unwrap();
    let other = cluster.nodes.iter().rposition(|node| node.id() != leader.id()).unwrap();
    let file = cluster.dirs[faulty].path().join(FILE_NAME);
    cluster.stop(faulty).await;
    let older = std::fs::read(&file).unwrap();
    cluster.restart(faulty).await;
    propose(&cluster, &[], "before").await;
    wait_until(&cluster.nodes[faulty], "the entry", |state| !state.events.is_empty()).await;

    // Without the third voter, this commit proves that the leader has the acknowledgement.
    cluster.network.isolate(cluster.nodes[other].id());
    propose(&cluster, &[], "acknowledged").await;
    cluster.network.reconnect(cluster.nodes[other].id());
    cluster.stop(faulty).await;
    std::fs::write(&file, older).unwrap();
    cluster.restart(faulty).await;

    let reason = stop_reason(&cluster.nodes[faulty]).await;
    assert!(reason.contains("the store is an older copy"), "{reason}");

    propose(&cluster, &[], "after").await;
    let transport = Transport { from: leader.id(), network: cluster.network.clone() };
    health::compare(&leader, &transport, &mut SortedMap::new()).await;
    let report = health::replication_report(&leader, &transport).await.unwrap();
    let rejoining: Vec<bool> = report.servers.iter().map(|server| server.is_rejoining).collect();
    assert_eq!(rejoining, [0, 1, 2].map(|position| position == faulty));
    assert_eq!(report.voter_failures_tolerated(), 0);
    assert!(report.servers.iter().all(|server| server.state_mismatch.is_none()), "{report:?}");

    let config = RaftConfig::new(cluster.nodes[faulty].id(), "test", cluster.dirs[faulty].path());
    cluster.stop(faulty).await;
    let refused = Raft::start(config, transport).await.unwrap_err();
    assert!(matches!(refused, StartError::Retired { .. }), "{refused}");
    cluster.shutdown().await;
}

/// Copies the first server's store, and stops that server as the leader after it has shared higher log floors (entries
/// that each log must keep). The others restart too, so only their files have the floors. Returns the copy.
async fn change_leader_after_a_copy(cluster: &mut Cluster) -> Vec<u8> {
    propose(cluster, &[], "older").await;
    cluster.stop(0).await;
    let older = std::fs::read(cluster.dirs[0].path().join(FILE_NAME)).unwrap();
    cluster.restart(0).await;
    propose(cluster, &[RaftId(1)], "newer").await;
    wait_until(&cluster.nodes[0], "the entry", |state| event_texts(state).contains(&"newer".to_owned())).await;
    assert!(cluster.leader(&[RaftId(1)]).await.transfer_leader_to(RaftId(1)).await.unwrap());

    let leader = cluster.nodes[0].clone();
    wait_for_leadership(&leader).await;
    let index = leader.propose(entry("shared")).await.unwrap().index;

    let transport = Transport { from: leader.id(), network: cluster.network.clone() };
    let shared = async {
        while leader.metrics().matched.values().any(|matched| *matched < Some(index)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, shared).await.expect("all servers flush the entry");
    health::compare(&leader, &transport, &mut SortedMap::new()).await;

    for position in 0..3 {
        cluster.stop(position).await;
    }
    for position in 1..3 {
        cluster.restart(position).await;
    }
    propose(cluster, &[RaftId(1)], "later").await;
    older
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn a_later_leader_retires_an_older_copy_of_the_previous_leader() {
    let mut cluster = Cluster::bootstrap().await;
    let older = change_leader_after_a_copy(&mut cluster).await;
    std::fs::write(cluster.dirs[0].path().join(FILE_NAME), older).unwrap();
    cluster.restart(0).await;
    let reason = stop_reason(&cluster.nodes[0]).await;
    assert!(reason.contains("it lacks entries that this server had acknowledged"), "{reason}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn a_later_leader_keeps_a_server_that_only_restarted() {
    let mut cluster = Cluster::bootstrap().await;
    change_leader_after_a_copy(&mut cluster).await;
    cluster.restart(0).await;
    wait_until(&cluster.nodes[0], "the entry", |state| event_texts(state).contains(&"later".to_owned())).await;
    assert!(cluster.dirs.iter().all(|dir| dir.path().join("floors").exists() && !dir.path().join("retired").exists()));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_keeps_uncommitted_entries_and_retires_the_dropped_servers() {
    let mut cluster = Cluster::bootstrap().await;
    propose(&cluster, &[], "committed").await;
    for node in &cluster.nodes {
        wait_until(node, "the entry", |state| !state.events.is_empty()).await;
    }
    cluster.network.isolate(RaftId(1));

    let send = async |body: RequestBody| {
        let request = codec::encode(&Request { to: RaftId(1), body });
        codec::decode::<Response>(&cluster.nodes[0].handle(RaftId(2), request.into()).await).unwrap()
    };
    let Response::Admin(AdminResponse::Status(status)) = send(RequestBody::Admin(AdminRequest::Status)).await else {
        panic!()
    };
    // Unlike the status, this response cannot lag behind the log.
    let ballot = Ballot { vote: Vote { term: 0, node: RaftId(2), committed: false }, last: None, transfer: false };
    let Response::Vote { last: Some(last), .. } = send(RequestBody::PreVote(ballot)).await else { panic!() };

    // A later leader replicates an entry, and is lost before it announces the commit.
    let term = last.term + 10;
    let index = last.index + 1;
    let entries = vec![codec::Entry { term, index, payload: codec::Payload::Change(entry("acknowledged").into()) }];
    let vote = Vote { term, node: RaftId(2), committed: true };
    send(RequestBody::Append { vote, previous: Some(last), committed: None, entries }).await;
    cluster.stop(0).await;

    let id = RaftId(1).next();
    let mut nodes = status.membership.nodes;
    let own_member = nodes.remove(&RaftId(1)).unwrap();
    nodes.insert(id, own_member);
    let dir = cluster.dirs[0].path().to_owned();
    let write_request = |boot: &str| {
        let request = serde_json::json!({ "id": id, "nodes": nodes, "event": entry("recovered"), "boot": boot });
        std::fs::write(dir.join("recover"), request.to_string()).unwrap();
    };

    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let old = std::fs::read(dir.join(FILE_NAME)).unwrap();
    // A recovery request expires with the command's timeout, when the clock moves back, and at a reboot.
    let expired_at = Timestamp(1) + replace::REBUILD_TIMEOUT;
    for (boot, now) in [(boot.as_str(), expired_at), (boot.as_str(), Timestamp(0)), ("another", Timestamp(1))] {
        write_request(boot);
        assert_eq!(replace::recover_if_requested(&dir, "test", now).await.unwrap(), None);
        assert!(!dir.join("recover").exists());
        assert!(std::fs::read(dir.join(FILE_NAME)).unwrap() == old, "the store is unchanged");
    }

    write_request(&boot);
    let old_store_path = replace::recover_if_requested(&dir, "test", Timestamp(1)).await.unwrap().unwrap();
    assert!(std::fs::read(old_store_path).unwrap() == old, "the old store is unchanged");

    cluster.restart(0).await;
    wait_for_leadership(&cluster.nodes[0]).await;
    cluster.network.reconnect(RaftId(1));

    for dropped in &cluster.nodes[1..] {
        let reason = stop_reason(dropped).await;
        assert!(reason.contains("the cluster was recovered"), "{reason}");
    }
    let survivor = &cluster.nodes[0];
    survivor.propose(entry("after")).await.unwrap();
    assert_eq!(event_texts(&survivor.state()), ["committed", "acknowledged", "recovered", "after"]);
    assert_eq!(survivor.metrics().voters, SortedSet::from([id]));
    cluster.shutdown().await;
}
