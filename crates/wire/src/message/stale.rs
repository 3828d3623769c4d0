//! Reads from one server's own copy of the state, for a cluster without quorum. A client must request such a read with
//! [`Request::Stale`], so it never receives stale data in place of current data.

use super::client::{EventsQuery, LogsQuery, Request};
use super::volume::VolumeRequest;

impl Request {
    /// Whether [`Request::Stale`] may contain this request. Plans and streams that follow changes need a leader.
    pub fn allows_stale(&self) -> bool {
        matches!(
            self,
            Request::Status { .. }
                | Request::Why { .. }
                | Request::History { .. }
                | Request::Nodes
                | Request::Events(EventsQuery { follow: false, .. })
                | Request::Logs(LogsQuery { follow: false, .. })
                | Request::Attempts { .. }
                | Request::ListSecrets { .. }
                | Request::ListTokens
                | Request::SaveSnapshot
                | Request::Certificates
                | Request::ListWebhooks
                | Request::Previews
                | Request::Spec { .. }
                | Request::Ask(_)
                | Request::Volume(VolumeRequest::List)
                | Request::Backups
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(follow: bool) -> Request {
        Request::Events(EventsQuery { service: None, project: None, since: None, last: None, follow })
    }

    #[test]
    fn only_reads_that_finish_may_be_stale() {
        for request in [Request::Nodes, Request::SaveSnapshot, events(false)] {
            assert!(request.allows_stale(), "{request:?}");
        }
        let watch = Request::Watch { services: Vec::new(), changes: false };
        let nested = Request::Stale(Box::new(Request::Nodes));
        for request in [events(true), watch, nested, Request::PlanRebalance, Request::RotateSecrets { project: None }] {
            assert!(!request.allows_stale(), "{request:?}");
        }
    }
}
