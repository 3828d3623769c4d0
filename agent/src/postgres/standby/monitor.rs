//! Stores the role of one PostgreSQL server, checks the server, and performs the actions of its
//! [controller](super::controller).
//!
//! An [`Assignment`] is the server's role, primary or standby, with the settings that it needs. Four loops run
//! concurrently. The first writes each new assignment to disk. The second *checks* the server: it passes a [`Finding`]
//! to the controller and performs the resulting action, which is an SQL statement or a [`Job`] that runs in the
//! background. The third passes the time to the controller, so that the report changes even while a check hangs. The
//! fourth tests the [password](super::password) of a primary.
//!
//! A finding is what one check has learned, such as the server's state or that it is down. The controller makes all
//! decisions and produces the *report*, which tells the cluster's leader the condition of the server.
//!
//! The checks share one `psql` session, so an idle server starts no process. Storing a role does not depend on that
//! session, because commits may be waiting for the new role.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use orca_model::id::ReplicaId;
use orca_model::postgres::standby::report::PostgresReport;
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::assignment::Assignment;
use super::controller::{Action, Controller, Job, JobResult, Statement};
use super::data_directory::DataLocation;
use super::login::Login;
use super::observation::{Finding, PrimaryIdentity};
use super::password::{Inputs, PasswordTester};
use super::role_directory::ROLE_DIRECTORY_IN_CONTAINER;
use super::{PostgresReports, configuration, statement};
use crate::clock::monotonic_now;
use crate::docker::{Docker, WritingReplica, cause_message};
use crate::in_span;
use crate::postgres::server::{Connection, ConnectionError, ReadyServer};

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Ends a session whose server hangs. It can be long, because the controller reports the hang much earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Limits a request to Docker, so that a slow Docker engine does not count as an unresponsive server.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);
const IDENTIFICATION_TIMEOUT: Duration = Duration::from_secs(10);
const PASSWORD_TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Reading the local state lists the files of every database. The pause after it is this many times its duration.
const LOCAL_STATE_PAUSE_FACTOR: u32 = 50;
/// Shorter than the delay between the checks of an idle server, so that a small one is read with each of them.
const LOCAL_STATE_PAUSE_MIN: Duration = Duration::from_millis(900);

pub struct Monitor {
    docker: Docker,
    replica: ReplicaId,
    /// The newest assignment from the desired state.
    assigned: watch::Sender<Assignment>,
    /// The assignment that is on disk.
    stored: watch::Sender<Option<Assignment>>,
    /// Serializes the writes, so that an earlier assignment cannot overwrite a later one.
    store_lock: Arc<tokio::sync::Mutex<()>>,
    /// The server's directories on this node, as far as they have been found.
    location: Mutex<DataLocation>,
    controller: Mutex<Controller>,
    /// From the last observation.
    login_digest: Mutex<Option<String>>,
    password_tester: Mutex<PasswordTester>,
    reports: watch::Sender<PostgresReports>,
}

/// The state of the loop that checks the server.
#[derive(Default)]
struct Checks {
    connection: Option<Connection>,
    job: Option<BoxFuture<'static, JobResult>>,
    /// The last replication login and its *verifier*, the password hash that PostgreSQL stores. It is slow to compute.
    verifier: Option<(Login, String)>,
    /// The value that [`Monitor::store_accepted_start`] last tried to write.
    stored_start: Option<String>,
    local_state_due_at: Timestamp,
}

impl Monitor {
    pub fn new(
        docker: Docker,
        replica: ReplicaId,
        assignment: Assignment,
        reports: watch::Sender<PostgresReports>,
    ) -> Monitor {
        // The previous Orca process may have allowed the running server to accept clients; see `store_accepted_start`.
        let accepted_start =
            docker.containers().role_directory(replica).and_then(|directory| directory.accepted_start());
        Monitor {
            docker,
            replica,
            assigned: watch::Sender::new(assignment),
            stored: watch::Sender::new(None),
            store_lock: Arc::default(),
            location: Mutex::default(),
            controller: Mutex::new(Controller::new(accepted_start, monotonic_now())),
            login_digest: Mutex::default(),
            password_tester: Mutex::default(),
            reports,
        }
    }

    pub fn assign(&self, assignment: Assignment) {
        if *self.assigned.borrow() != assignment {
            self.assigned.send_replace(assignment);
        }
    }

    pub async fn run(self: Arc<Monitor>) {
        tokio::join!(
            Box::pin(self.store_roles()),
            Box::pin(self.check_server()),
            self.tick(),
            Box::pin(self.test_passwords())
        );
    }

    /// Writes the newest assignment, and makes a running server load it.
    pub async fn store_role(&self) -> io::Result<()> {
        let lock = Arc::clone(&self.store_lock).lock_owned().await;
        let assignment = self.assigned.borrow().clone();
        let directory = self.docker.containers().role_directory(self.replica).ok_or(io::ErrorKind::NotFound)?;

        let settings = assignment.settings();
        // The write takes the lock along, because it continues even if this future is cancelled.
        let (written, lock) = in_span::spawn_blocking(move || (directory.write(&settings), lock)).await?;
        let has_changed = written?;

        if has_changed {
            info!(epoch = assignment.desired.epoch, role = ?assignment.desired.role, "stored the role of a server");
            self.reload().await;
        }
        if self.stored.borrow().as_ref() != Some(&assignment) {
            self.stored.send_replace(Some(assignment));
        }
        drop(lock);
        Ok(())
    }

    /// Signals the server to load its settings again. If this fails, the controller repeats it through the session.
    async fn reload(&self) {
        let Some(pid) = self.docker.containers().observed_pid(self.replica) else { return };
        if let Ok(server) = self.inspect_process(pid).await
            && let Err(error) = server.reload()
        {
            debug!(%error, "cannot signal the server");
        }
    }

    async fn store_roles(&self) {
        let mut assignments = self.assigned.subscribe();
        loop {
            assignments.mark_unchanged();
            if let Err(error) = self.store_role().await {
                warn!(%error, "cannot store the role of a server; retrying");
                sleep(STORE_RETRY_DELAY).await;
            } else if assignments.changed().await.is_err() {
                return;
            }
        }
    }

    async fn tick(&self) {
        loop {
            sleep(TICK_INTERVAL).await;
            let Some(desired) = self.stored.borrow().as_ref().map(|stored| stored.desired.clone()) else { continue };
            let is_paused = self.docker.containers().is_paused_by_backup(self.replica);
            self.controller.lock().handle_tick(&desired, is_paused, monotonic_now());
            self.publish();
        }
    }

    /// Runs beside the checks, because a slow login must not count as an unresponsive server.
    async fn test_passwords(&self) {
        loop {
            sleep(TICK_INTERVAL).await;
            let assignment = self.assigned.borrow().clone();
            let test = assignment.desired.password_test.as_deref().cloned();
            let inputs = Inputs { test, login_digest: self.login_digest.lock().clone() };
            let is_serving = self.controller.lock().report().is_some_and(PostgresReport::accepts_clients);
            if !is_serving || !self.password_tester.lock().is_due(&inputs, monotonic_now()) {
                continue;
            }

            let response = timeout(PASSWORD_TEST_TIMEOUT, Box::pin(self.log_in(&assignment))).await;
            let result = response.unwrap_or(Err(ConnectionError::EngineUnavailable));
            self.password_tester.lock().handle_result(inputs, &result, monotonic_now());
            self.publish();
        }
    }

    /// Opens and closes a session with the credentials that a new container would get.
    async fn log_in(&self, assignment: &Assignment) -> Result<(), ConnectionError> {
        let found = self.find_server(assignment).await;
        let server = found.map_err(|_finding| ConnectionError::Failed("the server is not running".to_owned()))?;
        let mut session = server.connect_with(&self.docker, assignment.credential_overrides()).await?;
        session.request("SELECT 'true';").await.map(drop)
    }

    fn publish(&self) {
        let Some(mut report) = self.controller.lock().report().cloned() else { return };
        report.password = report.accepts_clients().then(|| self.password_tester.lock().report.clone());
        self.reports.send_if_modified(|reports| {
            let previous = reports.insert(self.replica, report.clone());
            previous != Some(report)
        });
    }

    async fn check_server(&self) {
        let mut assignments = self.stored.subscribe();
        let mut checks = Checks::default();
        loop {
            let assignment = assignments.borrow_and_update().clone();
            let delay = match assignment {
                Some(assignment) => Box::pin(self.check_once(&assignment, &mut checks)).await,
                // The checks begin when the first assignment is on disk.
                None => STORE_RETRY_DELAY,
            };

            tokio::select! {
                () = sleep(delay) => {}
                // This cannot fail, because this monitor holds the sender.
                _ = assignments.changed() => {}
                result = job_result(&mut checks.job) => {
                    let result = Box::pin(repeat_failed_checkpoint(result, &mut checks.connection)).await;
                    self.controller.lock().handle_job(result);
                }
                () = connection_closed(&mut checks.connection) => {}
            }
        }
    }

    /// Returns the delay until the next check.
    async fn check_once(&self, assignment: &Assignment, checks: &mut Checks) -> Duration {
        let finding = self.observe(assignment, &mut checks.connection).await;
        let is_primary = matches!(&finding, Finding::Observed(observed) if !observed.is_in_recovery);
        if let Finding::Observed(observed) = &finding {
            self.login_digest.lock().clone_from(&observed.login_digest);
        }
        let verifier = checks.verifier_of(assignment.login.as_ref());
        let decision = self.controller.lock().handle_finding(&assignment.desired, verifier, finding, monotonic_now());
        self.publish();

        match decision.action {
            Some(Action::Execute(Statement::Promote)) => Box::pin(self.promote(assignment, checks)).await,
            Some(Action::Execute(statement)) => {
                Box::pin(execute(&statement, assignment, &mut checks.connection)).await;
            }
            Some(Action::Start(job)) => checks.job = Some(self.start_job(job).await),
            // Clients wait while the controller asks for short delays.
            None if is_primary && decision.delay >= LOCAL_STATE_PAUSE_MIN => {
                Box::pin(self.read_local_state(checks)).await;
            }
            None => {}
        }
        self.store_accepted_start(&mut checks.stored_start).await;
        decision.delay
    }

    async fn read_local_state(&self, checks: &mut Checks) {
        let started_at = monotonic_now();
        if started_at < checks.local_state_due_at {
            return;
        }

        let response = query(statement::READ_LOCAL_STATE, &mut checks.connection).await;
        let duration = monotonic_now().since(started_at);
        checks.local_state_due_at = started_at + (duration * LOCAL_STATE_PAUSE_FACTOR).max(LOCAL_STATE_PAUSE_MIN);
        if let Some(state) = response.and_then(|response| serde_json::from_slice(response.as_bytes()).ok()) {
            self.controller.lock().handle_local_state(state);
            self.publish();
        }
    }

    /// Promotes the standby to primary, but first updates the label that is stored with its copy of the volume. If the
    /// cluster state is later restored from a backup, only that label shows that this copy has commits which the former
    /// primary's copy lacks.
    async fn promote(&self, assignment: &Assignment, checks: &mut Checks) {
        let response = timeout(ENGINE_TIMEOUT, self.docker.storage().label_copy(&assignment.location)).await;
        let Ok(labelled) = response else {
            return warn!("Docker does not respond, which delays the promotion of a standby");
        };

        match labelled {
            Ok(()) => execute(&Statement::Promote, assignment, &mut checks.connection).await,
            Err(cause) => warn!(error = cause_message(&cause), "cannot label the standby's copy before its promotion"),
        }
    }

    /// Queries the server's state. It opens a session if there is none, and keeps it only if the query succeeds.
    async fn observe(&self, assignment: &Assignment, connection: &mut Option<Connection>) -> Finding {
        let mut session = match connection.take() {
            Some(session) => session,
            None => match Box::pin(self.connect(assignment)).await {
                Ok(session) => session,
                Err(finding) => return finding,
            },
        };

        let response = request(&mut session, &statement::observe(&assignment.desired.role), REQUEST_TIMEOUT).await;
        let observed = response.and_then(|response| {
            serde_json::from_slice(&response).map_err(|_| ConnectionError::Failed("its response is invalid".to_owned()))
        });
        match observed {
            Ok(observed) => {
                *connection = Some(session);
                Finding::Observed(observed)
            }
            Err(error) => self.classify(error),
        }
    }

    async fn connect(&self, assignment: &Assignment) -> Result<Connection, Finding> {
        let server = self.find_server(assignment).await?;
        let connected = timeout(ENGINE_TIMEOUT, server.connect(&self.docker)).await;
        let connected = connected.unwrap_or(Err(ConnectionError::EngineUnavailable));
        let mut session = connected.map_err(|error| self.classify(error))?;

        request(&mut session, statement::PREPARE, REQUEST_TIMEOUT).await.map_err(|error| self.classify(error))?;
        Ok(session)
    }

    /// Converts the failure of a session into a finding. A failure of Docker says nothing about the server.
    fn classify(&self, error: ConnectionError) -> Finding {
        debug!(%error, "the session with the server has failed");
        match error {
            ConnectionError::EngineUnavailable => Finding::Unknown,
            ConnectionError::Psql(reason) if is_rejection(&reason) => {
                Finding::Rejected { reason, is_in_recovery: self.location.lock().has_standby_signal() }
            }
            ConnectionError::Psql(_) | ConnectionError::Failed(_) => Finding::Interrupted,
        }
    }

    /// The server, or the reason that it accepts no connections. Docker is queried only if the data directory and the
    /// container's process do not suffice.
    async fn find_server(&self, assignment: &Assignment) -> Result<ReadyServer, Finding> {
        let down = Finding::Down { shutdown_checkpoint: None };
        let location = self.location.lock().clone();
        let has_root = location.root.is_some();

        // The data directory shows whether the server has exited, and its last checkpoint in that case.
        let exit = in_span::spawn_blocking(move || location.has_exited().then(|| location.shutdown_checkpoint())).await;
        if let Ok(Some(shutdown_checkpoint)) = exit {
            return Err(Finding::Down { shutdown_checkpoint });
        }

        let pid = match self.docker.containers().observed_pid(self.replica) {
            Some(pid) => pid,
            None if self.docker.containers().has_exited(self.replica) => return Err(down),
            None => {
                let response = timeout(ENGINE_TIMEOUT, self.docker.containers().process(self.replica)).await;
                let inspected = response.map_err(|_elapsed| Finding::Unknown)?;
                let process = inspected.map_err(|_cause| Finding::Unknown)?;
                let (pid, _is_on_host_network) = process.ok_or(down)?;
                pid
            }
        };

        // The volume's directory on this node is looked up once.
        if !has_root {
            let found = timeout(ENGINE_TIMEOUT, self.docker.storage().directory_of(&assignment.location)).await;
            let looked_up = found.map_err(|_elapsed| Finding::Unknown)?;
            let root = looked_up.map_err(|_cause| Finding::Unknown)?;
            self.location.lock().root = Some(root);
        }
        self.inspect_process(pid).await
    }

    /// Finds the server in the container whose main process is `pid`, and remembers its location if that succeeds.
    async fn inspect_process(&self, pid: u32) -> Result<ReadyServer, Finding> {
        let replica = WritingReplica { replica: self.replica, pid: pid.into() };
        let mut location = self.location.lock().clone();
        let inspected = in_span::spawn_blocking(move || (location.find_server(replica), location)).await;
        let (server, location) = inspected.map_err(|_| Finding::Unknown)?;

        if server.is_ok() {
            *self.location.lock() = location;
        }
        server
    }

    async fn start_job(&self, job: Job) -> BoxFuture<'static, JobResult> {
        let docker = self.docker.clone();
        // The returned future is polled only between checks, so the job runs in its own task.
        match job {
            Job::Checkpoint => {
                let assignment = self.assigned.borrow().clone();
                let server = self.find_server(&assignment).await.ok();
                let task = in_span::spawn(Box::pin(checkpoint(docker, server)));
                let result = task.map(|joined| match joined {
                    Ok(result) => JobResult::Checkpoint(result),
                    Err(panicked) => JobResult::Checkpoint(Err(ConnectionError::Failed(panicked.to_string()))),
                });
                result.boxed()
            }
            Job::IdentifyPrimary => {
                let task = in_span::spawn(Box::pin(identify_primary(docker, self.replica)));
                task.map(|result| JobResult::PrimaryIdentity(result.ok().flatten())).boxed()
            }
        }
    }

    /// Stores the start time of the server process that the controller has allowed to accept clients, so that the next
    /// Orca process allows it too. If the write fails, a restart of Orca takes the server out of service until its
    /// standby has confirmed all of its WAL again.
    async fn store_accepted_start(&self, stored_start: &mut Option<String>) {
        let accepted = self.controller.lock().accepted_start().map(str::to_owned);
        let Some(accepted) = accepted else { return };
        if stored_start.as_ref() == Some(&accepted) {
            return;
        }
        let Some(directory) = self.docker.containers().role_directory(self.replica) else { return };

        *stored_start = Some(accepted.clone());
        let joined = in_span::spawn_blocking(move || directory.write_accepted_start(&accepted)).await;
        let Ok(written) = joined else { return };
        if let Err(error) = written {
            warn!(%error, "cannot record that the server accepts clients");
        }
    }
}

impl Checks {
    fn verifier_of(&mut self, login: Option<&Login>) -> Option<&str> {
        if self.verifier.as_ref().map(|(known, _)| known) != login {
            self.verifier = login.map(|login| (login.clone(), login.verifier()));
        }
        self.verifier.as_ref().map(|(_, verifier)| verifier.as_str())
    }
}

/// Waits for the job and clears it. Never returns if there is none.
async fn job_result(job: &mut Option<BoxFuture<'static, JobResult>>) -> JobResult {
    let Some(running) = job else { return std::future::pending().await };
    let result = running.await;
    *job = None;
    result
}

/// Waits for the session to close and clears it. Never returns if there is none.
async fn connection_closed(connection: &mut Option<Connection>) {
    let Some(session) = connection else { return std::future::pending().await };
    session.closed().await;
    *connection = None;
}

async fn request(session: &mut Connection, statements: &str, limit: Duration) -> Result<Vec<u8>, ConnectionError> {
    let response = timeout(limit, session.request(statements)).await;
    response.unwrap_or_else(|_| Err(ConnectionError::Failed("the server did not respond in time".to_owned())))
}

/// Returns the line that the statements print, or closes the session if they fail.
async fn query(statements: &str, connection: &mut Option<Connection>) -> Option<String> {
    match request(connection.as_mut()?, statements, REQUEST_TIMEOUT).await {
        Ok(response) => Some(String::from_utf8_lossy(&response).trim_end().to_owned()),
        Err(error) => {
            debug!(%error, "a statement has failed");
            *connection = None;
            None
        }
    }
}

/// Executes a statement. The next check shows whether it had its effect.
async fn execute(statement: &Statement, assignment: &Assignment, connection: &mut Option<Connection>) {
    let response = query(&statement::text(statement), connection).await;
    let Some((response, login)) = response.zip(assignment.login.as_ref()) else { return };

    let transfer = if matches!(statement, Statement::PublishConfiguration(_)) {
        configuration::seal(login, &response).map(|publication| statement::publish_configuration(&publication))
    } else if matches!(statement, Statement::AdoptConfiguration(_)) {
        configuration::open(login, &response).map(|files| statement::adopt_configuration(&files))
    } else {
        None
    };
    if let Some(transfer) = transfer {
        query(&transfer, connection).await;
    }
}

/// A server may refuse the second session of a checkpoint, for example after a change of the password. The open session
/// then runs it, with a time limit because the checks pause meanwhile.
async fn repeat_failed_checkpoint(result: JobResult, connection: &mut Option<Connection>) -> JobResult {
    let has_failed = matches!(result, JobResult::Checkpoint(Err(_)));
    if has_failed && query(statement::CHECKPOINT_BRIEFLY, connection).await.as_deref() == Some("true") {
        return JobResult::Checkpoint(Ok(()));
    }
    result
}

/// Whether a working server has caused the error, unlike one that is starting, stopping or recovering from a crash.
fn is_rejection(error: &str) -> bool {
    let is_response = ["FATAL:", "ERROR:", "superuser", "password"].iter().any(|word| error.contains(word));
    let is_transient = ["the database system", "terminating", "recovery"].iter().any(|words| error.contains(words));
    is_response && !is_transient
}

/// Runs a checkpoint in a session of its own, so that the checks continue.
async fn checkpoint(docker: Docker, server: Option<ReadyServer>) -> Result<(), ConnectionError> {
    let server = server.ok_or_else(|| ConnectionError::Failed("the server is not running".to_owned()))?;
    let mut session = server.connect(&docker).await?;
    request(&mut session, statement::CHECKPOINT, CHECKPOINT_TIMEOUT).await.map(drop)
}

/// Asks the primary for its identity. It connects from the standby's container, in the same way as the standby does.
async fn identify_primary(docker: Docker, replica: ReplicaId) -> Option<PrimaryIdentity> {
    let command = format!(
        "PGSYSCONFDIR={ROLE_DIRECTORY_IN_CONTAINER} exec psql -XAtw -c IDENTIFY_SYSTEM \
         'service=orca_standby replication=true'"
    );
    let argv = ["/bin/sh".to_owned(), "-c".to_owned(), command];
    let result = docker.containers().run(replica, &argv, IDENTIFICATION_TIMEOUT).await.ok()?;
    PrimaryIdentity::parse(&result.output)
}
