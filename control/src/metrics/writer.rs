//! Writes the Prometheus text format, and omits the samples that the caller may not see.

use std::fmt::{self, Write as _};

use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;

use super::catalog::Metric;

pub type Labels = Vec<(&'static str, String)>;

#[derive(Default)]
pub struct MetricsWriter {
    pub text: String,
    /// If false, metrics have a header but no samples. This is for a server that lacks the nodes' reports, whose zeros
    /// would look like counter resets.
    pub has_samples: bool,
    /// If set, only samples whose `project` label is one of these are written.
    pub visible_projects: Option<SortedSet<String>>,
}

impl MetricsWriter {
    /// Writes a metric that has a single sample.
    pub fn unlabelled(&mut self, metric: &Metric, value: u64) {
        self.header(metric);
        self.sample(metric, &[], value);
    }

    /// Writes a gauge with a sample for each subject that has a value.
    pub fn gauges<T, V: fmt::Display>(
        &mut self,
        metric: &Metric,
        subjects: &[(Labels, T)],
        value: impl Fn(&T) -> Option<V>,
    ) {
        self.header(metric);
        for (labels, subject) in subjects {
            if let Some(value) = value(subject) {
                self.sample(metric, labels, value);
            }
        }
    }

    pub fn header(&mut self, metric: &Metric) {
        let Metric { name, kind, help, .. } = metric;
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    pub fn sample(&mut self, metric: &Metric, labels: &[(&'static str, String)], value: impl fmt::Display) {
        if self.is_visible(labels) {
            self.write_sample(metric, "", labels, value);
        }
    }

    /// Writes a sample of the series `_bucket`, `_sum` or `_count`.
    pub fn histogram_sample(
        &mut self,
        metric: &Metric,
        suffix: &str,
        labels: &[(&'static str, String)],
        value: impl fmt::Display,
    ) {
        if self.is_visible(labels) {
            self.write_sample(metric, suffix, labels, value);
        }
    }

    /// Writes a sample that the caller may see although it has no `project` label.
    pub fn authorized_sample(&mut self, metric: &Metric, labels: &[(&'static str, String)], value: impl fmt::Display) {
        self.write_sample(metric, "", labels, value);
    }

    fn is_visible(&self, labels: &[(&'static str, String)]) -> bool {
        let Some(visible_projects) = &self.visible_projects else { return true };
        let project_label = labels.iter().find(|(label, _)| *label == "project");
        project_label.is_some_and(|(_, project)| visible_projects.contains(project))
    }

    fn write_sample(
        &mut self,
        metric: &Metric,
        suffix: &str,
        labels: &[(&'static str, String)],
        value: impl fmt::Display,
    ) {
        let name = metric.name;
        // `le` is the upper bound of a histogram's bucket. Metrics do not declare it.
        let label_names = labels.iter().map(|(label, _)| label).filter(|label| **label != "le");
        debug_assert!(label_names.eq(metric.labels), "the labels {labels:?} differ from the declaration of {name}");

        if !self.has_samples {
            return;
        }
        if labels.is_empty() {
            return self.line(format_args!("{name}{suffix} {value}"));
        }
        let labels: Vec<String> =
            labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escape(value))).collect();
        self.line(format_args!("{name}{suffix}{{{}}} {value}", labels.join(",")));
    }

    fn line(&mut self, line: fmt::Arguments<'_>) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "{line}");
    }
}

pub fn service_labels(name: &ServiceName) -> Labels {
    vec![("project", name.project.to_string()), ("service", name.service.to_string())]
}

pub fn with_label(labels: &[(&'static str, String)], label: &'static str, value: &str) -> Labels {
    labels.iter().cloned().chain([(label, value.to_owned())]).collect()
}

pub fn epoch_seconds(time: Timestamp) -> u64 {
    time.0 / 1_000
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::catalog::NODE_ALIVE;

    #[test]
    fn a_label_value_cannot_end_its_sample() {
        let mut page = MetricsWriter { has_samples: true, ..MetricsWriter::default() };
        page.sample(NODE_ALIVE, &[("node", "a\"} 1\n\\".to_owned())], 2);
        assert_eq!(page.text, "orca_node_alive{node=\"a\\\"} 1\\n\\\\\"} 2\n");
    }
}
