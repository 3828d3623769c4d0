//! The results of one service's requests by path. A path that always fails may be a small share of the traffic, and a 404
//! means something else for a path that used to work than for one that a crawler has guessed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::{LATEST_REQUESTS_MAX, MINUTE, PathCounts, PathProblems, RETENTION, RequestPath};
use crate::id::Revision;
use crate::time::Timestamp;

/// Each takes about 200 bytes, and up to 2 KiB while it has problems.
const PATHS_MAX: usize = 128;
const REPORTED_PATHS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct PathHistory {
    paths: BTreeMap<(RequestPath, Revision), PathState>,
    /// The sums of the workers' current samples.
    pending: BTreeMap<(RequestPath, Revision), PathCounts>,
}

#[derive(Debug, Default)]
struct PathState {
    last_request_at: Timestamp,
    successes: u64,
    /// The number of consecutive quick successes up to the latest request.
    quick_run: u64,
    series: Option<ProblemSeries>,
}

/// The requests from a path's first problem until its recent requests have none.
#[derive(Debug)]
struct ProblemSeries {
    since: Timestamp,
    quick_before: u64,
    is_lost: bool,
    samples: VecDeque<(Timestamp, PathCounts)>,
}

impl PathHistory {
    pub(super) fn add(&mut self, path: RequestPath, revision: Revision, counts: &PathCounts) {
        self.pending.entry((path, revision)).or_default().add(counts);
    }

    /// The successful requests for a path in all revisions.
    pub(super) fn successes(&self, path: RequestPath) -> u64 {
        let states = self.paths.range((path, Revision(0))..=(path, Revision(u64::MAX)));
        states.map(|(_, state)| state.successes).sum()
    }

    /// Applies the added counts, and returns the paths with the most problems.
    pub(super) fn advance(&mut self, now: Timestamp) -> Vec<PathProblems> {
        for ((path, revision), counts) in std::mem::take(&mut self.pending) {
            self.apply(path, revision, counts, now);
        }
        self.paths.retain(|_, state| now.since(state.last_request_at) < RETENTION);
        self.remove_excess();

        let mut problems = Vec::new();
        for ((path, revision), state) in &self.paths {
            problems.extend(state.series.as_ref().and_then(|series| series.problems(*path, *revision)));
        }

        // Old problems must not displace current ones.
        let newest = problems.iter().map(|path| path.last).max().unwrap_or_default();
        problems.sort_by_key(|path| {
            let is_current = newest.since(path.last) < 10 * MINUTE;
            Reverse((is_current, path.revision, problem_count(&path.counts, path.is_lost), path.last))
        });
        problems.truncate(REPORTED_PATHS_MAX);
        problems
    }

    fn apply(&mut self, path: RequestPath, revision: Revision, counts: PathCounts, now: Timestamp) {
        let earlier = self.paths.range((path, Revision(0))..(path, revision)).next_back().map(|(_, state)| state);
        let was_served = earlier.is_some_and(|state| state.successes > 0);
        let earlier_quick_run = earlier.map_or(0, |state| state.quick_run);

        // Crawlers request any number of paths that do not exist.
        let is_known = was_served || self.paths.contains_key(&(path, revision));
        if !is_known && counts.client_errors == counts.requests {
            return;
        }

        let new_state = PathState { quick_run: earlier_quick_run, ..PathState::default() };
        let state = self.paths.entry((path, revision)).or_insert(new_state);
        state.last_request_at = now;
        state.successes = state.successes.saturating_add(counts.successes);
        let is_lost = was_served && state.successes == 0;

        if state.series.is_none() && problem_count(&counts, is_lost) > 0 {
            let quick_before = state.quick_run;
            state.series = Some(ProblemSeries { since: now, quick_before, is_lost, samples: VecDeque::new() });
        }
        if let Some(series) = &mut state.series {
            series.is_lost = is_lost;
            series.add(counts, now);
        }
        state.series.take_if(|series| series.problems(path, revision).is_none());

        let is_quick = counts.quick_successes == counts.successes && counts.slow == 0;
        state.quick_run = if is_quick { state.quick_run.saturating_add(counts.quick_successes) } else { 0 };
    }

    /// Removes the least recently used paths, and those with problems last.
    fn remove_excess(&mut self) {
        let excess = self.paths.len().saturating_sub(PATHS_MAX);
        if excess == 0 {
            return;
        }

        let ranked = self.paths.iter().map(|(key, state)| (state.series.is_some(), state.last_request_at, *key));
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        for (_, _, key) in &ranked[..excess] {
            self.paths.remove(key);
        }
    }
}

impl ProblemSeries {
    fn add(&mut self, counts: PathCounts, now: Timestamp) {
        self.samples.push_back((now, counts));

        let mut requests: u64 = self.samples.iter().map(|(_, counts)| counts.requests).sum();
        while let Some((at, oldest)) = self.samples.front()
            && now.since(*at) >= MINUTE
            && requests - oldest.requests >= LATEST_REQUESTS_MAX as u64
        {
            requests -= oldest.requests;
            self.samples.pop_front();
        }
    }

    /// `None` if the samples have no problem.
    fn problems(&self, path: RequestPath, revision: Revision) -> Option<PathProblems> {
        let mut counts = PathCounts::default();
        let mut times: Option<(Timestamp, Timestamp)> = None;
        let mut requests_after = 0;
        for (at, sample) in &self.samples {
            counts.add(sample);
            requests_after += sample.requests;
            if problem_count(sample, self.is_lost) > 0 {
                times = Some((times.map_or(*at, |(first, _)| first), *at));
                requests_after = 0;
            }
        }

        let (first, last) = times?;
        let ProblemSeries { since, quick_before, is_lost, .. } = *self;
        Some(PathProblems { path, revision, counts, since, first, last, requests_after, quick_before, is_lost })
    }
}

fn problem_count(counts: &PathCounts, is_lost: bool) -> u64 {
    counts.failures.max(counts.slow).max(if is_lost { counts.client_errors } else { 0 })
}
