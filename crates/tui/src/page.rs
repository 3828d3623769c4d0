//! Scrollable text pages: service details, the diagnosis, the TOML of a service, the runs of a job, and reports.

use orca_model::id::ServiceName;
use ratatui::text::Line;

use crate::paint::wrap;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Page {
    /// A service's status, problems, replicas, revisions and the traffic statistics of each rollout.
    Service(ServiceName),
    /// The diagnosis of a service, as `orca why` shows it.
    Why(ServiceName),
    /// The specification, as a `service.toml`.
    Spec(ServiceName),
    /// The recent runs of a job.
    Runs(ServiceName),
}

/// The result of an action that needs more than one line. It is discarded when its view is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub title: String,
    pub lines: Vec<String>,
}

impl Page {
    pub fn service(&self) -> &ServiceName {
        match self {
            Page::Service(name) | Page::Why(name) | Page::Spec(name) | Page::Runs(name) => name,
        }
    }
}

#[derive(Debug, Default)]
pub struct PageText {
    lines: Vec<Line<'static>>,
    /// The lines wrapped to the current width, which only changes with the terminal's size.
    rows: Vec<Line<'static>>,
    /// The index of the first visible row.
    pub top: usize,
}

impl PageText {
    pub fn set(&mut self, lines: Vec<Line<'static>>, width: usize) {
        // The text is supplied for every frame, and wrapping a long one is slow.
        if self.lines != lines {
            self.lines = lines;
            self.rewrap(width);
        }
    }

    pub fn rewrap(&mut self, width: usize) {
        self.rows = self.lines.iter().flat_map(|line| wrap(line, width)).collect();
    }

    /// Limits the scroll position, so that the last screen is full.
    pub fn clamp_scroll(&mut self, filter: &str, height: usize) {
        self.top = self.top.min(self.count(filter).saturating_sub(height));
    }

    pub fn count(&self, filter: &str) -> usize {
        self.matching_lines(filter).count()
    }

    pub fn visible_rows<'a>(&'a self, filter: &'a str, height: usize) -> impl Iterator<Item = &'a Line<'static>> {
        self.matching_lines(filter).skip(self.top).take(height)
    }

    fn matching_lines<'a>(&'a self, filter: &'a str) -> impl Iterator<Item = &'a Line<'static>> {
        self.rows.iter().filter(move |row| filter.is_empty() || crate::paint::contains(&row.to_string(), filter))
    }
}
