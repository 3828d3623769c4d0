//! Copies the output of containers into the node's log store, while it is written. Each container has one task, which
//! sleeps until the kernel reports a write.
//!
//! The store itself is the record of what has been copied, so no separate position can disagree with it after a crash.
//! Only one process copies at a time: a successor starts where its predecessor has stopped.

mod container;
mod queue;
mod resume;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
pub use orca_logs::Logs;
use orca_model::collections::SortedMap;
use orca_model::desired::{DesiredState, Workload};
use orca_model::id::{ReplicaId, ServiceName};
use orca_wire::cause::error_chain;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::container::{ContainerLog, Inputs};
pub use self::queue::LogQueue;
use crate::docker::Docker;

/// How long a reader waits for the newest lines. It takes this long only if Docker hangs, or after a flood.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Stores the output of this node's containers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Collector(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    inputs: Arc<Inputs>,
    tasks: Mutex<SortedMap<ReplicaId, Task>>,
    stopped: CancellationToken,
}

#[derive(Debug)]
struct Task {
    service: ServiceName,
    /// The task of a replica that is not desired exits when it finds no container.
    is_desired: bool,
    /// The number of requests to read to the end.
    requests: watch::Sender<u64>,
    outcomes: watch::Receiver<Outcome>,
}

/// The result of the latest request.
#[derive(Debug, Clone, Default)]
struct Outcome {
    request: u64,
    error: Option<CatchUpError>,
}

/// Why the newest lines of a container may not be stored yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CatchUpError {
    #[error("{0}")]
    Unreadable(String),
    #[error("timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("Orca is stopping")]
    Stopped,
}

impl Collector {
    pub fn new(docker: Docker, logs: Logs) -> Collector {
        let inputs = Arc::new(Inputs::new(docker, logs));
        Collector(Arc::new(Shared { inputs, tasks: Mutex::default(), stopped: CancellationToken::new() }))
    }

    /// Never completes. Dropping the future stops the collection, so that another process can continue it.
    pub fn run(&self) -> impl Future<Output = ()> + Send + use<> {
        let guard = self.0.stopped.clone().drop_guard();
        async move {
            let _guard = guard;
            std::future::pending().await
        }
    }

    /// Collects the output of the desired containers, and that of others until they are removed.
    pub fn apply(&self, desired: &DesiredState) {
        let mut tasks = self.0.tasks.lock();
        for (replica, task) in tasks.iter_mut() {
            if task.is_desired && !desired.replicas.contains_key(replica) {
                task.is_desired = false;
                task.request();
            }
        }

        for (id, replica) in desired.replicas.iter() {
            if matches!(replica.workload, Workload::Container(_)) {
                self.task(&mut tasks, &replica.service, *id).is_desired = true;
            }
        }
    }

    /// Notifies the collector that a container has started.
    pub fn notify(&self, service: &ServiceName, replica: ReplicaId) {
        self.task(&mut self.0.tasks.lock(), service, replica).request();
    }

    /// Notifies the collector that a replica was removed.
    pub fn notify_removed(&self, replica: ReplicaId) {
        if let Some(task) = self.0.tasks.lock().get(&replica) {
            task.request();
        }
    }

    /// Stores everything that the containers of a service have written so far. Returns a message if that failed for one.
    pub async fn catch_up(&self, service: &ServiceName) -> Option<String> {
        let requests: Vec<_> = {
            let tasks = self.0.tasks.lock();
            let tasks = tasks.iter().filter(|(_, task)| task.service == *service);
            tasks.map(|(replica, task)| (*replica, task.catch_up(CATCH_UP_TIMEOUT))).collect()
        };

        let results = requests.into_iter().map(|(replica, result)| async move {
            result.await.err().map(|reason| format!("the newest lines of {replica} may be missing: {reason}"))
        });
        join_all(results).await.into_iter().flatten().next()
    }

    /// Stores everything that one container has written so far. After a timeout, the copy continues from the files that
    /// are open, even if the container is removed.
    pub async fn catch_up_replica(
        &self,
        service: &ServiceName,
        replica: ReplicaId,
        time_max: Duration,
    ) -> Result<(), CatchUpError> {
        let result = self.task(&mut self.0.tasks.lock(), service, replica).catch_up(time_max);
        result.await
    }

    /// The task of a replica, which is started if necessary.
    fn task<'a>(
        &self,
        tasks: &'a mut SortedMap<ReplicaId, Task>,
        service: &ServiceName,
        replica: ReplicaId,
    ) -> &'a mut Task {
        tasks.entry(replica).or_insert_with(|| {
            let (requests, request_receiver) = watch::channel(1);
            let (outcome_sender, outcomes) = watch::channel(Outcome::default());
            let log = ContainerLog::new(Arc::clone(&self.0.inputs), service.clone(), replica);
            let collecting = Box::pin(self.clone().collect(replica, log, request_receiver, outcome_sender));
            orca_task::spawn(self.0.stopped.clone().run_until_cancelled_owned(collecting));
            Task { service: service.clone(), is_desired: false, requests, outcomes }
        })
    }

    async fn collect(
        self,
        replica: ReplicaId,
        mut log: ContainerLog,
        mut requests: watch::Receiver<u64>,
        outcomes: watch::Sender<Outcome>,
    ) {
        loop {
            let request = *requests.borrow_and_update();
            let error = log.catch_up().await.err().map(|error| CatchUpError::Unreadable(error_chain(&error)));
            outcomes.send_replace(Outcome { request, error });
            if log.is_absent() && self.remove_if_unneeded(replica, request) {
                return;
            }
            log.follow(&mut requests).await;
        }
    }

    fn remove_if_unneeded(&self, replica: ReplicaId, last_request: u64) -> bool {
        let mut tasks = self.0.tasks.lock();
        let is_needed =
            tasks.get(&replica).is_some_and(|task| task.is_desired || *task.requests.borrow() > last_request);
        if !is_needed {
            tasks.remove(&replica);
        }
        !is_needed
    }
}

impl Task {
    /// Returns the number of the request.
    fn request(&self) -> u64 {
        self.requests.send_modify(|count| *count += 1);
        *self.requests.borrow()
    }

    fn catch_up(&self, time_max: Duration) -> impl Future<Output = Result<(), CatchUpError>> + Send + use<> {
        let request = self.request();
        let mut outcomes = self.outcomes.clone();
        async move {
            let error = async {
                let outcome = outcomes.wait_for(|outcome| outcome.request >= request).await;
                outcome.map_or_else(|_| Some(CatchUpError::Stopped), |outcome| outcome.error.clone())
            };
            match timeout(time_max, error).await {
                Ok(error) => error.map_or(Ok(()), Err),
                Err(_) => Err(CatchUpError::TimedOut(time_max)),
            }
        }
    }
}
