//! Tests of a cluster with a single server.

use std::os::unix::fs::PermissionsExt;

use orca_cluster::apply::Apply as _;
use orca_config::toml::{self, SourceFile};
use orca_control::raft::{InitialiseError, ProposeError, Raft, RaftConfig, RaftId, StartError};
use orca_control::store::{FILE_NAME, OpenError};
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::spec::Settings;
use orca_model::state::State;
use orca_model::version::ClusterVersion;

use crate::raft::support::{NoPeers, bootstrap_alone, entry, event_texts, member, start_alone, wait_for_leadership};

#[tokio::test]
async fn a_proposal_is_applied_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;

    let first = raft.propose(entry("first")).await.unwrap();
    // Only the membership and a new leader's blank entry precede it, so no command is ever at index 0 or 1.
    assert_eq!(first.index, 2);

    let second = raft.propose(entry("second")).await.unwrap();
    assert_eq!(second.index, first.index + 1);

    // Applying the same entries at the same indexes directly gives the same state.
    let mut expected = State::default();
    let applied: Vec<CommandResult> = [(first.index, "first"), (second.index, "second")]
        .map(|(index, text)| expected.apply(index, entry(text)))
        .into();
    assert_eq!([first.applied, second.applied].as_slice(), applied);
    assert_eq!(*raft.state(), expected);
    assert_eq!(*raft.read().await.unwrap(), expected);

    raft.shutdown().await;

    let raft = start_alone(dir.path()).await;
    wait_for_leadership(&raft).await;
    assert_eq!(*raft.read().await.unwrap(), expected);

    let third = raft.propose(entry("third")).await.unwrap();
    assert!(third.index > second.index);
    assert_eq!(event_texts(&raft.state()), ["first", "second", "third"]);
    raft.shutdown().await;
}

#[tokio::test]
async fn the_log_is_purged_after_a_snapshot_and_nothing_is_missing_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let config = || RaftConfig { snapshot_every: 20, ..RaftConfig::new(RaftId(1), "test", dir.path()) };
    let raft = Raft::start(config(), NoPeers).await.unwrap();
    raft.initialise(member(1)).await.unwrap();
    let mut expected = Vec::new();

    // Continue past the log purge, so that there are also entries after the snapshot.
    let mut entries_after_purge = 0;
    while entries_after_purge < 5 {
        let text = format!("change {}", expected.len());
        raft.propose(entry(&text)).await.unwrap();
        expected.push(text);
        assert!(expected.len() < 2_000, "the log was never purged: {:?}", raft.metrics());
        entries_after_purge += usize::from(raft.metrics().purged_index.is_some());
    }
    let before = raft.read().await.unwrap();
    raft.shutdown().await;

    let raft = Raft::start(config(), NoPeers).await.unwrap();
    wait_for_leadership(&raft).await;
    assert_eq!(event_texts(&raft.read().await.unwrap()), expected);
    assert_eq!(*raft.state(), *before);
    assert!(raft.metrics().purged_index.is_some());
    raft.shutdown().await;
}

#[tokio::test]
async fn concurrent_proposals_all_succeed_with_distinct_indexes() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;

    let proposals = (0..200).map(|n| {
        let raft = raft.clone();
        async move { raft.propose(entry(n.to_string())).await.unwrap().index }
    });
    let indexes = futures_util::future::join_all(proposals).await;
    let distinct: orca_model::collections::SortedSet<_> = indexes.iter().collect();
    assert_eq!(distinct.len(), 200);
    assert_eq!(raft.state().events.len(), 200);
    raft.shutdown().await;
}

#[tokio::test]
async fn a_node_without_a_cluster_refuses_proposals() {
    let dir = tempfile::tempdir().unwrap();
    let raft = start_alone(dir.path()).await;
    let refused = raft.propose(entry("too early")).await.unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { leader: None }), "{refused}");
    assert_eq!(*raft.leadership().borrow(), None);
    raft.shutdown().await;
}

#[tokio::test]
async fn a_cluster_is_bootstrapped_once() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;
    let refused = raft.initialise(member(1)).await.unwrap_err();
    assert!(matches!(refused, InitialiseError::NotEmpty), "{refused}");
    raft.shutdown().await;
}

#[tokio::test]
async fn a_store_rejects_a_second_process_and_another_node_or_cluster_id() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;

    let file = dir.path().join(FILE_NAME);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let start = |id, cluster: &str| Raft::start(RaftConfig::new(RaftId(id), cluster, dir.path()), NoPeers);
    let refused = start(1, "test").await.unwrap_err();
    assert!(matches!(&refused, StartError::Store(OpenError::InUse { path }) if *path == file), "{refused}");

    raft.shutdown().await;

    let refused = start(2, "test").await.unwrap_err();
    assert!(matches!(refused, StartError::IdentityMismatch { .. }), "{refused}");

    let refused = start(1, "other").await.unwrap_err();
    assert!(matches!(refused, StartError::IdentityMismatch { .. }), "{refused}");
}

#[tokio::test]
async fn an_entry_too_large_is_refused_before_it_is_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;
    let refused = raft.propose(entry("x".repeat(5 << 20))).await.unwrap_err();
    assert!(matches!(refused, ProposeError::TooLarge { .. }), "{refused}");
    raft.propose(entry("small")).await.unwrap();
    raft.shutdown().await;
}

#[tokio::test]
async fn a_newer_field_reaches_the_log_only_after_the_cluster_version_is_raised() {
    let dir = tempfile::tempdir().unwrap();
    let raft = bootstrap_alone(dir.path()).await;

    let propose = async |command| raft.propose(Entry { command, ..entry("") }).await;
    let use_new_key = || Command::SetSettings(Box::new(settings_with_new_key()));
    let before = propose(Command::SetSettings(Box::default())).await.unwrap();
    let refused = propose(use_new_key()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Unsupported(_)), "{refused}");

    let raise = Command::RaiseVersion { parent: raft.state().generation, to: ClusterVersion::NEWEST };
    assert_eq!(propose(raise).await.unwrap().index, before.index + 1);

    propose(use_new_key()).await.unwrap();
    raft.shutdown().await;

    let raft = start_alone(dir.path()).await;
    wait_for_leadership(&raft).await;
    let state = raft.read().await.unwrap();
    assert_eq!((state.version, &state.settings), (ClusterVersion::NEWEST, &settings_with_new_key()));
}

fn settings_with_new_key() -> Settings {
    let text = "[backup]\nrepository = \"/backups\"\nschedule = false\n".to_owned();
    toml::settings(&SourceFile { name: "cluster.toml".to_owned(), text }).unwrap()
}
