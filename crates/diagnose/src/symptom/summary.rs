//! The figures that accompany a verdict, so that "nothing is wrong" can be checked and is not confused with "no traffic".

use orca_cluster::view::View;
use orca_model::id::ServiceName;
use orca_model::report::requests::RequestCounts;
use orca_model::status::requests::RequestSummary;
use orca_model::time::Timestamp;

use super::measurements::{Measurements, NodeSymptoms, RequestWindow};

/// The recent requests of a service's current replicas. `None` for a service that should have no replicas, and if no
/// node measures requests.
pub fn summary(view: View<'_>, name: &ServiceName) -> Option<RequestSummary> {
    NodeSymptoms::all(view).next()?;
    let service = Measurements::collect(view, name)?;

    let mut window = service.requests.clone();
    window.add(&service.unserved);
    let mut summary = RequestSummary { open: service.open_requests(), ..of_window(&window, view.now) };

    if !summary.statuses.contains_key("5xx") {
        summary.other_errors = view.recent_window(name).map(|window| window.errors).filter(|errors| *errors > 0);
    }

    // The proxy has responded to these itself.
    if summary.requests == 0 && summary.other_errors.is_none() {
        let nodes = NodeSymptoms::all(view).filter(|node| !node.symptoms.requests.contains_key(name));
        let counts = nodes.filter_map(|node| node.symptoms.services.get(name));
        summary.requests = counts.map(|counts| counts.requests.last_minute).fold(0, u64::saturating_add);
        summary.period_secs = if summary.requests > 0 { 60 } else { 0 };
    }
    Some(summary)
}

pub(super) fn of_window(window: &RequestWindow, now: Timestamp) -> RequestSummary {
    let Some(oldest) = window.records().next() else { return RequestSummary::default() };
    if window.last_minute.requests >= window.latest.len() as u64 {
        return of_counts(&window.last_minute, 60);
    }

    let mut counts = RequestCounts::default();
    for request in window.records() {
        counts.record(request);
    }

    // The unit in which the period is displayed, so that rounding never excludes a request.
    let age_secs = now.since(oldest.at).as_secs().max(1);
    let unit_secs = if age_secs > 3600 { 3600 } else { 60 };
    of_counts(&counts, age_secs.next_multiple_of(unit_secs))
}

fn of_counts(counts: &RequestCounts, period_secs: u64) -> RequestSummary {
    let classes = (1..=5).zip(counts.statuses).filter(|(_, responses)| *responses > 0);
    RequestSummary {
        requests: counts.requests,
        period_secs,
        statuses: classes.map(|(class, responses)| (format!("{class}xx"), responses)).collect(),
        abandoned: counts.abandoned,
        p99_us: counts.waits.quantile(0.99).map(|wait| u64::try_from(wait.as_micros()).unwrap_or(u64::MAX)),
        open: 0,
        other_errors: None,
    }
}
