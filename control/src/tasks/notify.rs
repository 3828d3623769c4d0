//! Dispatches events to notification targets while this node is the leader. [`orca_cluster::notify`] decides
//! which target receives an event and when to retry.
//!
//! Dispatching stops when the term ends. The next leader resumes from the positions recorded in the cluster state.

use std::convert::Infallible;
use std::time::Duration;

use orca_cluster::notify::{Delivery, LogLosses, targets};
use orca_model::collections::SortedMap;
use orca_model::command::{Announcement, Command, Entry};
use orca_model::event::text::NotifyFailureText;
use orca_model::event::{Actor, EventKind};
use orca_model::report::log_export::ExportResult;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_outbound::Client;
use orca_task::SpawnBoxed as _;
use orca_wire::cause::error_chain;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, error, warn};

use crate::clock::{monotonic_now, now};
use crate::notify::{Notifier, Outcome, new_client};

/// The delay before retrying a failed proposal.
const PROPOSAL_PAUSE: Duration = Duration::from_millis(300);
/// The minimum interval for recording each target's last delivered event. Losing the leader in between causes
/// duplicates.
const RECORD_INTERVAL: Duration = Duration::from_secs(2);

impl Notifier {
    /// Runs whenever this node is the leader, until dropped.
    pub async fn run(self) -> Infallible {
        self.raft.while_leading(|| self.lead()).await
    }

    /// Runs for one term. Stops when dropped or when Raft stops.
    async fn lead(&self) {
        let mut states = self.raft.watch();
        let mut deliveries: SortedMap<String, Delivery> = SortedMap::new();
        let mut sending: JoinSet<(String, Outcome)> = JoinSet::new();
        let mut client = None;
        let mut record_at = Instant::now();
        let mut overviews = self.overview.clone();
        // Tracks the log lines that nodes could not export to a collector.
        let mut losses = LogLosses::default();

        loop {
            let state = states.borrow_and_update().clone();
            deliveries.retain(|key, _| state.notified.contains_key(key));
            for target in targets(&state.settings) {
                let key = target.key();
                let Some(position) = state.notified.get(&key) else { continue };
                let delivery = deliveries.entry(key.clone()).or_insert_with(|| Delivery::after(*position));
                let events = delivery.poll(&state, target, monotonic_now(), now());
                if events.is_empty() {
                    continue;
                }

                let client = match &client {
                    Some(client) => Client::clone(client),
                    None => client.insert(new_client().await).clone(),
                };
                let notifier = self.clone();
                let state = state.clone();
                sending.spawn_boxed(async move {
                    let target = targets(&state.settings).find(|target| target.key() == key);
                    let sent = match target {
                        Some(target) => notifier.send(&state, target, &events, &client).await,
                        None => (ExportResult::Refused, None),
                    };
                    (key, sent)
                });
            }

            // A successful `orca notify test` may have moved the stored position further.
            let has_unrecorded =
                !deliveries.iter().all(|(key, delivery)| state.notified.get(key) >= Some(&delivery.done()));
            if has_unrecorded && Instant::now() >= record_at {
                record_at = Instant::now() + RECORD_INTERVAL;
                let progress = deliveries.iter().map(|(key, delivery)| (key.clone(), delivery.done())).collect();
                self.propose(Command::Notified(progress)).await;
                continue;
            }

            let retry_at = deliveries.values().filter_map(Delivery::poll_timeout).min();
            // The overview changes every second, and each wake-up polls the server's other tasks too.
            let exports_logs = state.settings.observability.is_some();
            tokio::select! {
                changed = states.changed() => if changed.is_err() {
                    return;
                },
                Some(sent) = sending.join_next() => self.handle_sent(&state, &mut deliveries, sent).await,
                Ok(()) = overviews.changed(), if exports_logs => {
                    let overview = overviews.borrow_and_update().clone();
                    let messages = losses.take_announcements(&state, &overview.inventory, monotonic_now());
                    if !messages.is_empty() {
                        self.propose(Command::Announce(messages.into_iter().map(log_loss_announcement).collect())).await;
                    }
                }
                () = sleep_until_monotonic(retry_at) => {}
                () = sleep_until(record_at), if has_unrecorded => {}
            }
        }
    }

    /// Passes the result of a request to its delivery, and announces a failure that is new.
    async fn handle_sent(
        &self,
        state: &State,
        deliveries: &mut SortedMap<String, Delivery>,
        sent: Result<(String, Outcome), JoinError>,
    ) {
        let (key, (result, reason)) = match sent {
            Ok(sent) => sent,
            Err(failed) => return error!(%failed, "sending a notification panicked"),
        };
        let Some(delivery) = deliveries.get_mut(&key) else { return };
        let is_new_failure = delivery.handle_result(result, monotonic_now());
        let Some(reason) = reason else { return };

        let target = targets(&state.settings).find(|target| target.key() == key);
        let name = target.map_or_else(String::new, |target| target.to_string());
        warn!(to = name, why = reason, "events cannot be sent");
        if is_new_failure {
            let text = NotifyFailureText { target: &name, reason: &reason }.to_string();
            let announcement = Announcement { kind: EventKind::NotifyFailed, service: None, replica: None, text };
            self.propose(Command::Announce(vec![announcement])).await;
        }
    }

    async fn propose(&self, command: Command) {
        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
        if let Err(error) = self.raft.propose(entry).await {
            debug!(error = error_chain(&error), "cannot save the notification position");
            sleep(PROPOSAL_PAUSE).await;
        }
    }
}

/// Waits until this time of the monotonic clock, or forever if there is none.
async fn sleep_until_monotonic(time: Option<Timestamp>) {
    match time {
        Some(time) => sleep(time.since(monotonic_now())).await,
        None => std::future::pending().await,
    }
}

fn log_loss_announcement(text: String) -> Announcement {
    Announcement { kind: EventKind::LogsLost, service: None, replica: None, text }
}
