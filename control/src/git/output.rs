//! The output of pushes: build logs, plans and results. The leader collects it in a [`PushOutput`], from which clients
//! can [`read`] it at once, and writes it to a [`file`] when the push ends. A later leader fetches that file.

pub mod file;
pub mod read;

use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutOutcome;
use orca_model::git::webhook::record::ProjectResult;
use orca_model::id::{Label, OperationId, ServiceName};
use orca_model::operation::deploy::bounded_line;
use orca_wire::message::build::BuildMessage;
use orca_wire::message::push::PushEntry;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::now;
use crate::core::{Core, RunningPushes};
use crate::image::build::BuildLog;
use crate::operation::deploy::AppliedDeploy;

/// The limit of the build logs of one project, so that it cannot displace those of the others.
const PROJECT_BYTES_MAX: usize = 2 << 20;
/// The limit of the build logs of one push, which are in memory while it runs.
const PUSH_BYTES_MAX: usize = 16 << 20;
/// The space that a line takes in addition to its text.
const LINE_OVERHEAD_BYTES: usize = 64;

/// The output of the push that this leader is working on.
#[derive(Debug)]
pub struct PushOutput {
    entries: watch::Sender<Vec<PushEntry>>,
    sizes: Mutex<Sizes>,
    /// The push under which clients find it.
    operation: Mutex<Option<OperationId>>,
    running: Arc<RunningPushes>,
}

#[derive(Debug, Default)]
struct Sizes {
    total_bytes: usize,
    project_bytes: SortedMap<Label, usize>,
    truncated: SortedSet<Label>,
}

impl PushOutput {
    pub fn new(core: &Core) -> PushOutput {
        PushOutput::registered_in(Arc::clone(&core.caches.running_pushes))
    }

    fn registered_in(running: Arc<RunningPushes>) -> PushOutput {
        let entries = watch::Sender::new(vec![PushEntry::Started { at: now() }]);
        PushOutput { entries, sizes: Mutex::default(), operation: Mutex::default(), running }
    }

    pub fn operation(&self) -> Option<OperationId> {
        *self.operation.lock()
    }

    /// Lets clients read it as the output of this push, or no longer.
    pub fn set_operation(&self, operation: Option<OperationId>) {
        let previous = std::mem::replace(&mut *self.operation.lock(), operation);
        let mut running = self.running.lock();
        running.retain(|id, _| Some(*id) != previous);
        running.extend(operation.map(|id| (id, self.entries.subscribe())));
    }

    pub fn write(&self, entry: PushEntry) {
        self.entries.send_modify(|entries| entries.push(entry));
    }

    pub fn write_applied(&self, deploy: &AppliedDeploy) {
        let AppliedDeploy { project, generation, outcome } = deploy;
        let mut outcome = Box::new(outcome.clone());
        outcome.services.retain(|_, service| !service.is_settled());
        if *outcome != PutOutcome::default() {
            self.write(PushEntry::Applied { project: project.clone(), generation: *generation, outcome });
        }
    }

    /// The lines after the first one of a summary are the end of a build log. They are kept only if the log lacks them.
    pub fn finish_project(&self, project: &Label, result: ProjectResult) {
        let mut lines = result.summary.lines();
        let summary = bounded_line(lines.next().unwrap_or_default());
        if self.sizes.lock().truncated.contains(project) {
            lines.for_each(|line| self.write(PushEntry::Notice { project: Some(project.clone()), text: line.into() }));
        }

        let result = ProjectResult { summary, hint: result.hint.as_deref().map(bounded_line), ..result };
        self.write(PushEntry::Finished { project: project.clone(), result });
    }

    pub fn project_results(&self) -> SortedMap<Label, ProjectResult> {
        let entries = self.entries.borrow();
        let results = entries.iter().filter_map(|entry| match entry {
            PushEntry::Finished { project, result } => Some((project.clone(), result.clone())),
            _ => None,
        });
        results.collect()
    }

    fn write_build_line(&self, service: &ServiceName, line: &str) {
        let project = &service.project;
        let mut sizes = self.sizes.lock();
        let Sizes { total_bytes, project_bytes, truncated } = &mut *sizes;
        if truncated.contains(project) {
            return;
        }

        let bytes = line.len() + LINE_OVERHEAD_BYTES;
        let project_bytes = project_bytes.entry(project.clone()).or_default();
        if *project_bytes + bytes > PROJECT_BYTES_MAX || *total_bytes + bytes > PUSH_BYTES_MAX {
            truncated.insert(project.clone());
            let text = format!(
                "the rest of the build log of {project} is omitted, apart from the last lines of a failure: the limit is \
                 {} MiB for a project, and {} MiB for a push",
                PROJECT_BYTES_MAX >> 20,
                PUSH_BYTES_MAX >> 20
            );
            return self.write(PushEntry::Notice { project: Some(project.clone()), text });
        }

        *project_bytes += bytes;
        *total_bytes += bytes;
        self.write(PushEntry::BuildLine { service: service.clone(), line: line.to_owned() });
    }
}

impl BuildLog for PushOutput {
    fn add(&self, service: &ServiceName, message: &BuildMessage) {
        match message {
            BuildMessage::Started { node } => {
                self.write(PushEntry::BuildStarted { service: service.clone(), node: node.clone() });
            }
            BuildMessage::Log { line } => self.write_build_line(service, line),
            BuildMessage::Missing { .. } | BuildMessage::Done(_) | BuildMessage::Refused(_) => {}
        }
    }
}

impl Drop for PushOutput {
    fn drop(&mut self) {
        self.set_operation(None);
    }
}

#[cfg(test)]
mod tests {
    use orca_model::git::webhook::record::FailureKind;

    use super::*;

    #[test]
    fn a_long_build_log_keeps_its_start_and_its_end_and_displaces_no_other() {
        let output = PushOutput::registered_in(Arc::default());
        let [noisy, quiet]: [ServiceName; 2] = ["noisy/web", "quiet/web"].map(|name| name.parse().unwrap());
        let line = "x".repeat(1024 - LINE_OVERHEAD_BYTES);
        (0..3000).for_each(|_| output.write_build_line(&noisy, &line));
        output.write_build_line(&quiet, "the cause");
        for service in [&noisy, &quiet] {
            let failure = ProjectResult::failed(FailureKind::Other, "it failed\nthe cause".to_owned(), None);
            output.finish_project(&service.project, failure);
        }

        let entries = output.entries.borrow().clone();
        let of = |service: &ServiceName| {
            Vec::from_iter(entries.iter().filter(|entry| entry.project() == Some(&service.project)))
        };
        let [kept @ .., PushEntry::Notice { text: limit, .. }, PushEntry::Notice { text: last, .. }, _] =
            &of(&noisy)[..]
        else {
            panic!("the log is not truncated");
        };
        assert_eq!((kept.len(), last.as_str()), (2048, "the cause"));
        assert!(limit.contains("2 MiB"), "{limit}");
        assert_eq!(of(&quiet).len(), 2);
        assert!(output.project_results().values().all(|result| result.summary == "it failed"));
    }
}
