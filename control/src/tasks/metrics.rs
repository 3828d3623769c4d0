//! Samples the nodes' reports for the [metric history](orca_cluster::metrics).

use std::convert::Infallible;
use std::sync::Arc;

use orca_cluster::metrics::MetricRecorder;
use tokio::time::sleep;

use crate::clock::monotonic_now;
use crate::core::Core;

/// Runs whenever this node is the leader, until dropped. The history is kept in memory across Raft terms.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| sample_periodically(&core)).await
}

async fn sample_periodically(core: &Core) {
    loop {
        let now = monotonic_now();
        sleep(MetricRecorder::next_sample(now).since(now)).await;
        let overview = Arc::clone(&core.overview.borrow());
        let view = overview.view(monotonic_now());
        if overview.term.is_some() && view.has_initial_reports() {
            core.metrics.lock().record(view);
        }
    }
}
