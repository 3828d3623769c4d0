//! Request rates and success rates as text.

use crate::human::format_percent;
use crate::human::format_thousands;
use crate::report::traffic::Counters;
use crate::state::Window;

/// Formats the requests per second, such as `0.3`, `12.4` or `1,204`.
pub fn rate(window: &Window) -> String {
    let seconds = window.to.since(window.from).as_secs_f64();
    let rate = if seconds > 0.0 { window.requests as f64 / seconds } else { 0.0 };
    if rate > 0.0 && rate < 0.05 {
        "<0.1".to_owned()
    } else if rate < 99.95 {
        format!("{rate:.1}")
    } else {
        format_thousands(rate.round() as u64)
    }
}

/// Formats the success rate, such as `99.93% of 1500 requests succeeded`.
pub fn format_success_rate(counters: &Counters) -> String {
    let requests = counters.requests;
    let failures = counters.failures();
    match requests {
        0 => "no requests".to_owned(),
        _ => format!("{} of {requests} requests succeeded", format_percent(requests - failures, requests)),
    }
}
