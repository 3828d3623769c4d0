//! Each service's traffic in the last minute. It is computed when it is read, because the counters change with most
//! reports, and few windows are read between two of them.

use std::fmt::Debug;
use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::replica::NodeReport;
use orca_model::state::Window;
use orca_model::time::Timestamp;

use super::View;

/// The source of [`View::recent_window`].
pub trait RecentTraffic: Debug + Send + Sync {
    fn window(&self, view: View<'_>, service: &ServiceName) -> Option<Window>;
}

/// The nodes' reports at one time. Its windows extend from that time to the view's reports.
#[derive(Debug)]
pub struct TrafficSample {
    pub at: Timestamp,
    pub nodes: SortedMap<NodeId, Arc<NodeReport>>,
}

impl RecentTraffic for TrafficSample {
    fn window(&self, view: View<'_>, service: &ServiceName) -> Option<Window> {
        view.state.services.get(service)?;
        let view = View { now: self.at, ..view };
        let counted = view.traffic_since_reports(service, &self.nodes, self.at);
        Some(Window::between(self.at, view.counters_read_at(), &counted))
    }
}

/// Fixed windows. The empty map stands for a leader that has no sample yet.
impl RecentTraffic for SortedMap<ServiceName, Window> {
    fn window(&self, _: View<'_>, service: &ServiceName) -> Option<Window> {
        self.get(service).cloned()
    }
}

impl View<'_> {
    /// A service's traffic in the last minute, if it has been measured.
    pub fn recent_window(&self, service: &ServiceName) -> Option<Window> {
        self.recent_traffic.window(*self, service)
    }
}
