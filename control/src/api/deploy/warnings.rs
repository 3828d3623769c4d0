//! Collects the warnings that the stages of a deploy or a plan find.

use orca_cluster::warning::{Warning, render};
use orca_model::collections::{SortedMap, SortedSet};

/// The subject of a warning. Warnings are shown in this order, regardless of the stage that found them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The plan that the client showed before this deploy.
    EarlierPlan,
    DataLoss,
    /// The conversion of Compose files.
    Files,
    Secrets,
    Builds,
    Images,
    Configuration,
    /// The edits that the deploy does not apply, such as a port that is in use, and the services that stay stopped.
    Unapplied,
}

#[derive(Clone, Default)]
pub struct Warnings {
    by_topic: SortedMap<Topic, Vec<Warning>>,
}

impl Warnings {
    pub fn add(&mut self, topic: Topic, warnings: impl IntoIterator<Item = Warning>) {
        self.by_topic.entry(topic).or_default().extend(warnings);
    }

    pub fn of_topic(&self, topic: Topic) -> Vec<String> {
        render(self.by_topic.get(&topic).into_iter().flatten())
    }

    /// All warnings in order. A deploy finds most warnings of its plan again, and lists each of them once.
    pub fn into_list(self) -> Vec<String> {
        let mut seen = SortedSet::new();
        render(self.by_topic.values().flatten()).into_iter().filter(|warning| seen.insert(warning.clone())).collect()
    }
}
