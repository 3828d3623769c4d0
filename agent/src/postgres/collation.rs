//! Examines the [collations](orca_model::postgres::collation) of running PostgreSQL servers, and compares them with the
//! libraries of a new image.

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use orca_backup::open_server_file;
use orca_model::collections::SortedMap;
use orca_model::desired::DesiredReplica;
use orca_model::id::ReplicaId;
use orca_model::postgres::collation::{Libraries, LibraryChange, Mismatch, RECORD_FILE, Record};
use orca_model::postgres::version::{DataDirectory, PostgresServer};
use orca_model::report::replica::Cause;
use tokio::time::Instant;
use tracing::debug;

use super::CONNECT_SCRIPT;
use crate::docker::spec::container_spec;
use crate::docker::state::Examination;
use crate::docker::{Containers, ExecResult, LABEL_REPLICA, LABEL_SERVICE};
use crate::in_span;

const LIBRARIES_SCRIPT: &str = include_str!("collation/libraries.sh");
const EXAMINE_SCRIPT: &str = include_str!("collation/examine.sh");
/// The exit code of that script for a server that is starting.
const STARTING: i64 = 75;
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// The pause is at least this multiple of the examination's duration, which grows with the number of databases.
const PAUSE_FACTOR: u32 = 200;
/// A refused login is an error in the service's log, so it is rarely repeated.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(6 * 60 * 60);
const PAUSE_WHILE_STARTING_MAX: Duration = Duration::from_secs(10 * 60);
const RECORD_BYTES_MAX: u64 = 1024;
const MISMATCHES_MAX: usize = 10;

impl Containers<'_> {
    /// Returns the mismatches that are known, and starts the examinations that are due.
    pub(crate) fn collation_mismatches(self, containers: &[&ContainerSummary]) -> SortedMap<ReplicaId, Vec<Mismatch>> {
        let running: SortedMap<ReplicaId, String> = containers.iter().copied().filter_map(running_image).collect();
        let mut examinations = self.docker.features().postgres.collations.lock();
        examinations.retain(|replica, _| running.contains_key(replica));

        let now = Instant::now();
        for (replica, image) in running {
            let examination = examinations.entry(replica).or_insert(Examination {
                due_at: Some(now),
                first_seen_at: now,
                mismatches: Vec::new(),
            });
            if examination.due_at.take_if(|at| *at <= now).is_some() {
                let docker = self.docker.clone();
                in_span::spawn(async move { Box::pin(docker.containers().examine(replica, &image)).await });
            }
        }

        let found = examinations.iter().filter(|(_, examination)| !examination.mismatches.is_empty());
        found.map(|(replica, examination)| (*replica, examination.mismatches.clone())).collect()
    }

    /// The library that the data in this directory uses, if the image has another one.
    pub(super) async fn find_library_change(
        self,
        desired: &DesiredReplica,
        image: &str,
        directory: &DataDirectory,
    ) -> Result<Option<LibraryChange>, Cause> {
        // A database may have begun to use a collation since the last examination.
        let containers = self.docker.list(&[(LABEL_SERVICE, desired.service.to_string())]).await?;
        for (replica, running) in containers.iter().filter_map(running_image).filter(|(_, running)| running != image) {
            Box::pin(self.examine(replica, &running)).await;
        }

        let mounts = self.writable_mounts(container_spec(desired)?).await;
        let Some(mount) = mounts.into_iter().find(|mount| mount.path == directory.mount_path) else { return Ok(None) };
        let Ok(relative) = Path::new(&directory.path).strip_prefix(&mount.path) else { return Ok(None) };
        let file = mount.root.join(relative).join(RECORD_FILE);
        let record = in_span::spawn_blocking(move || read_record(&file)).await.ok().flatten();
        let Some(record) = record.filter(|record| record.image != image && record.used != Libraries::default()) else {
            return Ok(None);
        };

        let output = Box::pin(self.run_script_in_image(&desired.service, image, LIBRARIES_SCRIPT)).await?;
        let libraries = output.iter().find_map(|line| serde_json::from_str(line).ok());
        Ok(record.used.find_change(&libraries.unwrap_or_default()))
    }

    async fn examine(self, replica: ReplicaId, image: &str) {
        let started_at = Instant::now();
        let is_server = |variables: Vec<String>| {
            PostgresServer::of_variables(&variables).is_some_and(|server| server.data_path.is_some())
        };
        if !self.image_variables(image).await.map_or(true, is_server) {
            return;
        }

        let arguments = ["/bin/sh", "-c", EXAMINE_SCRIPT, "orca", CONNECT_SCRIPT, LIBRARIES_SCRIPT, image, RECORD_FILE];
        let (pause, mismatches) = match self.run(replica, &arguments.map(str::to_owned), EXAMINE_TIMEOUT).await {
            Ok(ExecResult { code: 0, output }) => {
                let mismatches = output.lines().filter_map(|line| serde_json::from_str(line).ok());
                (PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR), Some(mismatches.take(MISMATCHES_MAX).collect()))
            }
            Ok(ExecResult { code: STARTING, .. }) => (self.pause_while_starting(replica), None),
            Ok(ExecResult { output, .. }) => {
                debug!(%replica, output, "cannot examine the collations of a database");
                (PAUSE_AFTER_FAILURE, None)
            }
            Err(_) => (PAUSE_MIN, None),
        };

        if let Some(examination) = self.docker.features().postgres.collations.lock().get_mut(&replica) {
            examination.due_at = Some(Instant::now() + pause);
            examination.mismatches = mismatches.unwrap_or_else(|| std::mem::take(&mut examination.mismatches));
        }
    }

    /// The pause grows with the container's age, because the image of a server may run another command.
    fn pause_while_starting(self, replica: ReplicaId) -> Duration {
        let age = self
            .docker
            .features()
            .postgres
            .collations
            .lock()
            .get(&replica)
            .map(|examination| examination.first_seen_at.elapsed());
        (age.unwrap_or_default() / 4).min(PAUSE_WHILE_STARTING_MAX)
    }
}

/// The replica and the image ID of a running container, which a backup may have paused.
fn running_image(container: &ContainerSummary) -> Option<(ReplicaId, String)> {
    let is_running =
        matches!(container.state, Some(ContainerSummaryStateEnum::RUNNING | ContainerSummaryStateEnum::PAUSED));
    let labels = container.labels.as_ref().filter(|_| is_running)?;
    Some((labels.get(LABEL_REPLICA)?.parse().ok()?, container.image_id.clone()?))
}

fn read_record(file: &Path) -> Option<Record> {
    let mut bytes = Vec::new();
    open_server_file(file).ok()?.take(RECORD_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    serde_json::from_slice(&bytes).ok()
}
