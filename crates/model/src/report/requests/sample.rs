//! The requests that one worker has sent to one replica since the node last collected them. The buffers are reused while
//! the replica has traffic, so recording a request allocates nothing.

use std::collections::VecDeque;

use super::{Endpoint, LATEST_REQUESTS_MAX, PathCounts, RequestCounts, RequestRecord};
use crate::id::{ReplicaId, Revision, ServiceName};
use crate::report::traffic::Histogram;
use crate::time::Timestamp;

/// The number of paths that are counted whatever their result.
const ANY_PATHS_MAX: usize = 24;
/// The further paths must have failed, so that a site with many pages does not hide the failing one.
const PATHS_MAX: usize = 40;

#[derive(Debug)]
pub struct RequestSample {
    counts: RequestCounts,
    latest: VecDeque<RequestRecord>,
    paths: Vec<(Endpoint, PathCounts)>,
}

/// The destination of sampled requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SampleSource {
    pub service: ServiceName,
    /// The replica and its template. `None` for requests that reached no replica.
    pub replica: Option<(ReplicaId, Revision)>,
}

/// The content of a [`RequestSample`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SampledRequests {
    pub counts: RequestCounts,
    pub latest: Vec<RequestRecord>,
    pub paths: Vec<(Endpoint, PathCounts)>,
}

impl Default for RequestSample {
    fn default() -> RequestSample {
        RequestSample {
            counts: empty_counts(),
            latest: VecDeque::with_capacity(LATEST_REQUESTS_MAX),
            paths: Vec::with_capacity(PATHS_MAX),
        }
    }
}

impl RequestSample {
    pub fn record(&mut self, request: &RequestRecord) {
        self.counts.record(request);

        if self.latest.len() == LATEST_REQUESTS_MAX {
            self.latest.pop_front();
        }
        self.latest.push_back(*request);

        let paths_max = if request.is_failure() { PATHS_MAX } else { ANY_PATHS_MAX };
        let kind = request.kind();
        let known = self.paths.iter_mut().find(|(endpoint, _)| endpoint.path == request.path && endpoint.kind == kind);
        if let Some((_, counts)) = known {
            counts.record(request);
        } else if self.paths.len() < paths_max {
            let mut counts = PathCounts::default();
            counts.record(request);
            self.paths.push((request.endpoint(), counts));
        }
    }

    /// Removes and returns the content, or `None` if there was no request. The times of the records are converted from
    /// the clock that now shows `recorder_now` to the clock that shows `now`.
    pub fn take(&mut self, recorder_now: Timestamp, now: Timestamp) -> Option<SampledRequests> {
        if self.latest.is_empty() {
            return None;
        }

        let counts = std::mem::replace(&mut self.counts, empty_counts());
        let latest = self.latest.drain(..);
        let latest = latest.map(|request| RequestRecord { at: now - recorder_now.since(request.at), ..request });
        let latest = latest.collect();
        let paths = self.paths.iter().copied().filter(|(_, counts)| counts.requests > 0).collect();

        // A path that has failed stays, or a full table would count only its failures.
        self.paths.retain(|(_, counts)| counts.failures > 0);
        self.paths.truncate(PATHS_MAX - ANY_PATHS_MAX);
        for (_, counts) in &mut self.paths {
            *counts = PathCounts::default();
        }

        Some(SampledRequests { counts, latest, paths })
    }
}

fn empty_counts() -> RequestCounts {
    RequestCounts { waits: Histogram::preallocated(), ..RequestCounts::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::requests::RequestPath;

    fn request(path: &str, status: u16) -> RequestRecord {
        RequestRecord { path: RequestPath::new(path.as_bytes()), status: Some(status), ..RequestRecord::default() }
    }

    #[test]
    fn a_failing_path_is_counted_among_many_others_without_growing_the_buffers() {
        let mut sample = RequestSample::default();
        let capacities = (sample.latest.capacity(), sample.paths.capacity());
        for status in [500, 200] {
            for length in 1..=32 {
                sample.record(&request(&format!("/a/{}", "b".repeat(length)), 200));
            }
            sample.record(&request("/checkout", status));

            let taken = sample.take(Timestamp(0), Timestamp(0)).unwrap();
            let (_, counts) = taken.paths.iter().find(|(endpoint, _)| endpoint.path.as_str() == "/checkout").unwrap();
            assert_eq!((counts.requests, counts.status), (1, status));
            assert_eq!((taken.counts.requests, taken.latest.len()), (33, LATEST_REQUESTS_MAX));
        }

        assert_eq!((sample.latest.capacity(), sample.paths.capacity()), capacities);
        assert_eq!(sample.take(Timestamp(0), Timestamp(0)), None);
    }
}
