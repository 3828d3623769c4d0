//! Supervises the [WAL archives](orca_model::postgres::wal): gives nodes the repository's credentials, records problems,
//! and takes bases. [`orca_cluster::postgres::wal`] makes the decisions.

mod base;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use orca_cluster::postgres::wal::{
    ArchivedDatabase, BaseAttempts, archived_databases, assess, disabled_volumes, may_take_base,
};
use orca_model::backup::{BackupUpdate, VolumeName};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::postgres::wal::{WalReport, WalSource, WalUpdate};
use orca_model::state::State;
use orca_wire::message::backup::Access;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{debug, warn};

use self::base::take_base;
use crate::backup::recovery::archive::{request_reports, stop_uploads};
use crate::backup::{record_update, repository_access};
use crate::clock::monotonic_now;
use crate::core::Core;

/// Also limits how long a restarted node waits for the credentials.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The automatic bases of this term.
#[derive(Debug, Default)]
struct Bases {
    attempts: SortedMap<WalSource, BaseAttempts>,
    running: SortedSet<WalSource>,
}

struct Supervisor<'a> {
    core: &'a Core,
    bases: &'a Mutex<Bases>,
    base_requests: mpsc::Sender<ArchivedDatabase>,
    /// The nodes that may have a spool or the credentials. Each is notified once when it has no database any more.
    nodes: SortedSet<NodeId>,
    /// A request names the repository even after `[backup]` was removed.
    last_access: Option<Access>,
}

/// Runs whenever this node is the leader.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term. Stops when dropped or when Raft stops.
async fn lead(core: &Core) {
    let bases = Mutex::default();
    let (base_requests, requested_bases) = mpsc::channel(1);
    let nodes = nodes_with_former_copies(&core.raft.state());
    let supervisor = Supervisor { core, bases: &bases, base_requests, nodes, last_access: None };

    tokio::select! {
        () = Box::pin(supervisor.run()) => {}
        () = Box::pin(take_bases(core, &bases, requested_bases)) => {}
    }
}

impl Supervisor<'_> {
    async fn run(mut self) {
        let mut states = self.core.raft.watch();
        loop {
            let state = states.borrow_and_update().clone();
            let disabled = disabled_volumes(&state);
            self.nodes.extend(disabled.iter().filter_map(|volume| state.volumes.get(volume)).map(|record| record.node));

            self.nodes.retain(|node| state.nodes.contains_key(node));
            if state.wal_volumes().next().is_some() || !self.nodes.is_empty() || !disabled.is_empty() {
                self.check_archives().await;
                // Until now, the record would have made the next leader notify the node.
                for volume in
                    disabled_volumes(&self.core.raft.state()).into_iter().filter(|name| disabled.contains(name))
                {
                    self.record(volume, WalUpdate::Disabled).await;
                }
                sleep(REPORT_INTERVAL).await;
                continue;
            }

            self.last_access = None;
            drop(state);
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    async fn check_archives(&mut self) {
        let Ok(overview) = self.core.overview().await else { return };
        let databases = archived_databases(overview.view(monotonic_now()));
        self.bases.lock().attempts.retain(|source, _| databases.iter().any(|other| other.archiving.source == *source));

        let state = self.core.raft.state();
        if state.settings.backup.is_none() {
            return self.revoke_access().await;
        }

        let reports = match repository_access(self.core, &state) {
            Ok(access) => self.collect_reports(access, &databases).await,
            // The first base generates the key.
            Err(_) if state.backups.key.is_none() => databases.iter().map(|other| empty_report(other, None)).collect(),
            Err(refused) => {
                for database in &databases {
                    self.apply_report(database, &empty_report(database, Some(refused.message.clone())), false).await;
                }
                return;
            }
        };

        for report in reports {
            if let Some(database) = databases.iter().find(|other| other.archiving.source.volume == report.volume) {
                self.apply_report(database, &report, database.running_in.is_some()).await;
            }
        }
    }

    async fn revoke_access(&mut self) {
        let Some(access) = &self.last_access else { return self.nodes.clear() };
        for node in self.nodes.clone() {
            if stop_uploads(self.core, node, access).await {
                self.nodes.remove(&node);
            }
        }
    }

    async fn collect_reports(&mut self, access: Access, databases: &[ArchivedDatabase]) -> Vec<WalReport> {
        self.nodes.extend(databases.iter().map(|database| database.node));
        let standby_nodes = SortedSet::from_iter(databases.iter().filter_map(|database| database.standby_node));
        self.nodes.extend(&standby_nodes);
        let nodes = self.nodes.clone();
        let results = join_all(nodes.iter().map(|node| request_reports(self.core, *node, &access, databases))).await;
        self.last_access = Some(access);

        let mut reports = Vec::new();
        for (node, result) in nodes.into_iter().zip(results) {
            let local = Vec::from_iter(databases.iter().filter(|database| database.node == node));
            match result {
                Ok(_) if local.is_empty() && !standby_nodes.contains(&node) => _ = self.nodes.remove(&node),
                Ok(reported) => reports.extend(
                    reported
                        .into_iter()
                        .filter(|report| local.iter().any(|own| own.archiving.source.volume == report.volume)),
                ),
                // An unreachable node has a finding of its own.
                Err(reason) => debug!(%node, why = reason, "no report on WAL archives"),
            }
        }
        reports
    }

    async fn apply_report(&self, database: &ArchivedDatabase, report: &WalReport, is_running: bool) {
        let state = self.core.raft.state();
        let source = database.archiving.source;
        let record = state.backups.volumes.get(&database.volume).and_then(|record| record.wal.as_deref());
        let attempts = self.bases.lock().attempts.get(&source).cloned().unwrap_or_default();
        let assessment = assess(record, report, is_running, &attempts);

        // After a move, the node's repository directory may not exist yet. Only a backup creates it.
        let repository = state.settings.backup.as_ref().map(|settings| &settings.repository);
        let is_first_write =
            repository.is_some_and(|location| !state.backups.expects_repository(database.node, location));
        let needs_base = assessment.needs_base || is_running && is_first_write;

        if needs_base && attempts.is_due(monotonic_now()) && may_take_base(&state, &database.volume) {
            self.request_base(database);
        }
        if let Some(update) = assessment.update {
            self.record(database.volume.clone(), update).await;
        }
    }

    /// If the channel is full, the next report repeats the request.
    fn request_base(&self, database: &ArchivedDatabase) {
        let source = database.archiving.source;
        let mut bases = self.bases.lock();
        if !bases.running.contains(&source) && self.base_requests.try_send(database.clone()).is_ok() {
            bases.running.insert(source);
        }
    }

    /// After a failure, the next report repeats the update.
    async fn record(&self, volume: VolumeName, update: WalUpdate) {
        record_update(self.core, BackupUpdate::Wal { volume, update }).await;
    }
}

/// Runs the requested bases concurrently, because that of a large database takes hours.
async fn take_bases(core: &Core, bases: &Mutex<Bases>, mut requests: mpsc::Receiver<ArchivedDatabase>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            request = requests.recv() => match request {
                Some(database) => running.push(Box::pin(attempt_base(core, bases, database))),
                None => return,
            },
            Some(()) = running.next() => {}
        }
    }
}

async fn attempt_base(core: &Core, bases: &Mutex<Bases>, database: ArchivedDatabase) {
    let failure = take_base(core, &database).await.err();
    if let Some(reason) = &failure {
        warn!(volume = %database.volume, why = reason, "the WAL archive got no base backup; retrying");
    }

    let source = database.archiving.source;
    let mut bases = bases.lock();
    bases.running.remove(&source);
    bases.attempts.entry(source).or_default().record(failure, monotonic_now());
}

/// A node from which a database has moved may still have its last segments.
fn nodes_with_former_copies(state: &State) -> SortedSet<NodeId> {
    let records = state.wal_volumes().filter_map(|(_, volume)| state.volumes.get(&volume));
    records.flat_map(|record| &record.retained).map(|copy| copy.node).collect()
}

/// The report of a node that cannot be given any credentials.
fn empty_report(database: &ArchivedDatabase, stall: Option<String>) -> WalReport {
    WalReport { volume: database.archiving.source.volume, archive: None, discarded: None, continuous_from: None, stall }
}
