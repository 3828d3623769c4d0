//! Draws requests, errors, latency, CPU and memory, and the pressure on a node, as bar charts over one time axis.
//!
//! A column shows the maximum of its samples, so a short spike is visible at any width. An interval that was not
//! measured is blank, and a measured zero is an underscore.

use std::time::Duration;

use orca_model::human::{age, format_thousands, latency};
use orca_model::resource::Memory;
use orca_model::state::Outcome;
use orca_model::status::metrics::{
    DeployMarker, MetricHistory, MetricLimits, MetricPeriod, MetricSample, MetricSubject, SAMPLES_MAX,
};
use orca_model::time::Timestamp;
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use crate::paint::{BLUE, BOLD, CYAN, DIM, GREEN, MAGENTA, RED, YELLOW, sanitize};

/// A cell filled to 0 to 8 eighths.
const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The rows below the charts: the axis, its labels and the latest deploy.
const AXIS_ROWS: usize = 3;

struct Series {
    name: &'static str,
    style: Style,
    value: fn(&MetricSample) -> Option<f64>,
    format: fn(f64) -> String,
    limit: fn(&MetricLimits) -> Option<f64>,
}

const REQUESTS: Series = Series {
    name: "Requests",
    style: CYAN,
    value: |sample| Some(sample.requests.into()),
    format: rate,
    limit: |_| None,
};
const ERRORS: Series = Series { name: "Errors", style: RED, value: |sample| Some(sample.errors.into()), ..REQUESTS };
const LATENCY: Series = Series {
    name: "Latency p99",
    style: MAGENTA,
    value: |sample| sample.p99_us.map(f64::from),
    format: |micros| latency(micros as u64),
    limit: |_| None,
};
const CPU: Series = Series {
    name: "CPU",
    style: GREEN,
    value: |sample| Some(sample.cpu_millis.into()),
    format: |millis| format!("{:.2}", millis / 1000.0),
    limit: |limits| limits.cpu_millis.map(f64::from),
};
const MEMORY: Series = Series {
    name: "Memory",
    style: BLUE,
    value: |sample| Some(sample.memory_bytes as f64),
    format: |bytes| Memory(bytes as u64).to_string(),
    limit: |limits| limits.memory_bytes.map(|bytes| bytes as f64),
};
const CPU_PRESSURE: Series = Series {
    name: "CPU pressure",
    style: YELLOW,
    value: |sample| sample.host?.cpu_pressure.map(f64::from),
    format: |percent| format!("{percent}%"),
    limit: |_| None,
};

const REPLICA_SERIES: &[Series] = &[REQUESTS, ERRORS, LATENCY, CPU, MEMORY];
/// For a node that reports its load, CPU and memory include the processes that are not replicas.
const HOST_SERIES: &[Series] = &[
    REQUESTS,
    ERRORS,
    LATENCY,
    Series { value: |sample| Some(sample.host?.cpu_millis.into()), ..CPU },
    Series { value: |sample| Some(sample.host?.memory_bytes as f64), ..MEMORY },
    CPU_PRESSURE,
    Series { name: "Mem pressure", value: |sample| sample.host?.memory_pressure.map(f64::from), ..CPU_PRESSURE },
    Series { name: "I/O pressure", value: |sample| sample.host?.io_pressure.map(f64::from), ..CPU_PRESSURE },
];

impl Series {
    fn format_value(&self, value: Option<f64>) -> String {
        value.map_or_else(|| "-".to_owned(), self.format)
    }
}

pub fn title(subject: &MetricSubject, period: MetricPeriod) -> String {
    let name = match subject {
        MetricSubject::Cluster => "the cluster".to_owned(),
        MetricSubject::Service(service) => service.to_string(),
        MetricSubject::Node(node) => sanitize(node),
    };
    let note = if period.is_hour() { String::new() } else { format!(", peaks of {}", age(period.step())) };

    format!("Last {} of {name}{note}", period.name())
}

/// Only the headings are returned if the height leaves no row for each chart.
pub fn lines(history: &MetricHistory, now: Timestamp, width: usize, height: usize) -> Vec<Line<'static>> {
    let has_host = history.samples.iter().flatten().any(|sample| sample.host.is_some());
    let charts = if has_host { HOST_SERIES } else { REPLICA_SERIES };
    let rows = (height.saturating_sub(AXIS_ROWS) / charts.len()).saturating_sub(1);
    let mut lines = Vec::new();
    for series in charts {
        let values = values(history, series);
        let peak = values.iter().flatten().copied().reduce(f64::max);
        let limit = (series.limit)(&history.limits).map(|limit| format!("  limit {}", (series.format)(limit)));

        lines.push(Line::from(vec![
            Span::styled(format!("{:<12} ", series.name), BOLD),
            Span::raw(format!("{:<10}", series.format_value(values.last().copied().flatten()))),
            Span::styled(format!(" max {}{}", series.format_value(peak), limit.unwrap_or_default()), DIM),
        ]));
        let bars = bars(&columns(&values, width), peak.unwrap_or(0.0), rows);
        lines.extend(bars.into_iter().map(|row| Line::from(Span::styled(row, series.style))));
    }

    if rows > 0 {
        lines.extend([axis(history, width), axis_labels(history, width)]);
    }

    lines.extend(history.deploys.last().map(|deploy| latest_deploy(deploy, now)));
    lines
}

fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 0.05 {
        "<0.1/s".to_owned()
    } else if per_second < 99.95 {
        format!("{per_second:.1}/s")
    } else {
        format!("{}/s", format_thousands(per_second.round() as u64))
    }
}

/// One value for each interval of the period. A shorter history is aligned to the right.
fn values(history: &MetricHistory, series: &Series) -> Vec<Option<f64>> {
    let mut values = vec![None; SAMPLES_MAX];
    for (value, sample) in values.iter_mut().rev().zip(history.samples.iter().rev()) {
        *value = sample.as_ref().and_then(series.value);
    }
    values
}

/// Resamples the values to one for each column, by taking their maximum.
fn columns(values: &[Option<f64>], width: usize) -> Vec<Option<f64>> {
    (0..width)
        .map(|x| {
            let start = x * values.len() / width;
            let end = ((x + 1) * values.len() / width).max(start + 1);
            values[start..end].iter().flatten().copied().reduce(f64::max)
        })
        .collect()
}

/// The rows of one chart, from the top.
fn bars(columns: &[Option<f64>], peak: f64, rows: usize) -> Vec<String> {
    (0..rows).rev().map(|row| columns.iter().map(|value| bar_cell(*value, peak, row, rows)).collect()).collect()
}

/// The character of one bar in `row`, which is counted from the bottom.
fn bar_cell(value: Option<f64>, peak: f64, row: usize, rows: usize) -> char {
    match value {
        Some(value) if value > 0.0 => {
            let eighths = (value / peak * (8 * rows) as f64).ceil() as usize;
            BLOCKS[eighths.saturating_sub(8 * row).min(8)]
        }
        Some(_) if row == 0 => '_',
        Some(_) | None => ' ',
    }
}

fn period(history: &MetricHistory) -> Duration {
    Duration::from_secs(u64::from(history.step_secs.max(1)) * SAMPLES_MAX as u64)
}

/// The time axis, with a marker for each deploy.
fn axis(history: &MetricHistory, width: usize) -> Line<'static> {
    let mut cells = vec![Span::styled("─", DIM); width];
    for deploy in &history.deploys {
        let age = history.end.since(deploy.at).as_secs_f64() / period(history).as_secs_f64();
        if let Some(x) = width.checked_sub(1 + (age * width as f64) as usize) {
            cells[x] = Span::styled("▲", outcome_label(deploy).0);
        }
    }
    Line::from(cells)
}

fn axis_labels(history: &MetricHistory, width: usize) -> Line<'static> {
    let start = format!("-{}", age(period(history)));
    let middle = match (period(history) / 2).as_secs() {
        half @ 86_400.. => format!("-{:.1}d", half as f64 / 86_400.0),
        half => format!("-{}", age(Duration::from_secs(half))),
    };
    let left = (width / 2).saturating_sub(middle.len() / 2);
    let right = width.saturating_sub(left + middle.len());
    Line::from(Span::styled(format!("{start:<left$}{middle}{:>right$}", "now"), DIM))
}

fn latest_deploy(deploy: &DeployMarker, now: Timestamp) -> Line<'static> {
    let DeployMarker { at, service, revision, note, .. } = deploy;
    let (style, result) = outcome_label(deploy);
    let text = format!(" {service} {revision}, {} ago: {}{result}", age(now.since(*at)), sanitize(note));
    Line::from(vec![Span::styled("▲", style), Span::raw(text)])
}

fn outcome_label(deploy: &DeployMarker) -> (Style, &'static str) {
    match deploy.outcome {
        None | Some(Outcome::Done) => (CYAN, ""),
        Some(Outcome::RolledBack) => (YELLOW, " (rolled back)"),
        Some(Outcome::Failed) => (RED, " (failed)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_a_zero_and_a_small_value_look_different() {
        let columns = [None, Some(0.0), Some(0.001), Some(50.0), Some(75.0), Some(100.0)];
        assert_eq!(bars(&columns, 100.0, 2), ["    ▄█", " _▁███"]);
    }

    #[test]
    fn a_spike_is_visible_at_any_width() {
        for spike in [0, 123, SAMPLES_MAX - 1] {
            let mut values = vec![Some(1.0); SAMPLES_MAX];
            values[spike] = Some(9.0);
            for width in [1, 7, 78, 359, 360, 500] {
                assert!(columns(&values, width).contains(&Some(9.0)), "sample {spike} at width {width}");
            }
        }
    }
}
