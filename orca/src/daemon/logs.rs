//! Connects the log of this process and that of its proxy to the node's log store.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use orca_agent::log_store::{LogQueue, Logs};
use orca_client::exit::Failure;
use orca_client::host::ServerArgs;
use orca_client::log;
use orca_client::options::LogFormat;
use orca_dataplane::RequestSink;
use tracing::Level;

use super::general_failure;

/// Logging starts before the data directory is known, so the lines wait here.
static QUEUE: LazyLock<LogQueue> = LazyLock::new(LogQueue::default);

/// Logs to standard error from `level`, and to the store once it is open.
pub fn init(format: LogFormat, level: Level) {
    log::init_for_node(format, level, |line| QUEUE.push_line(line));
}

pub fn request_sink(args: &ServerArgs) -> Option<Arc<dyn RequestSink>> {
    match args.request_log {
        Some(false) => None,
        Some(true) | None => Some(Arc::new(QUEUE.clone())),
    }
}

/// Opens the store and starts its threads. The caller must hold the lock on the data directory.
pub fn open_store(args: &ServerArgs, agent_directory: &Path) -> Result<Logs, Failure> {
    let logs = Logs::open(agent_directory.join("logs"));
    let started = logs.start_retention(args.log_budget.map(|budget| budget.0)).and_then(|()| QUEUE.start(logs.clone()));
    started.map_err(|error| general_failure(&error))?;
    Ok(logs)
}

/// Writes the last lines before the process exits.
pub fn flush() {
    QUEUE.flush();
}
