//! Runs the [checks](orca_cluster::domain::checks) that precede the orders of attached domains, and records their results.

use std::sync::Arc;

use orca_cluster::domain::checks::DnsChecks;
use orca_model::command::Command;
use orca_model::domain::DomainUpdate;
use orca_task::SpawnBoxed as _;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::Client;
use super::{AcmeIssuer, SLEEP_MAX, check};
use crate::clock::{monotonic_now, now};

impl AcmeIssuer {
    /// Runs for one term. Stops when dropped or when Raft stops.
    pub(super) async fn check_domains(self: &Arc<Self>) {
        let mut states = self.raft.watch();
        let mut checks = DnsChecks::default();
        let mut running = JoinSet::new();
        let client = OnceCell::new();
        states.mark_changed();

        loop {
            if states.has_changed().unwrap_or(false) || checks.needs_state(now()) {
                let state = Arc::clone(&states.borrow_and_update());
                checks.handle_state(&state, now());
            }
            while let Some(host) = checks.poll_check(now()) {
                let client = client.get_or_init(|| self.client()).await.clone();
                running.spawn_boxed(Arc::clone(self).check_domain(client, host));
            }

            let delay = checks.poll_timeout().map_or(SLEEP_MAX, |at| at.since(now()).min(SLEEP_MAX));
            tokio::select! {
                changed = states.changed() => match changed {
                    Ok(()) => states.mark_changed(),
                    Err(_) => return,
                },
                Some(ended) = running.join_next() => {
                    let host = ended.expect("a check neither panics nor is cancelled");
                    checks.handle_end(&host, now());
                    // The host may have been added again during its check.
                    if self.raft.state().domains.get(&host).is_some_and(|domain| domain.dns.is_none()) {
                        states.mark_changed();
                    }
                }
                () = sleep(delay) => {}
            }
        }
    }

    async fn check_domain(self: Arc<Self>, client: Client, host: String) -> String {
        let state = self.raft.state();
        let overview = Arc::clone(&self.overview.borrow());
        let node_addresses = orca_cluster::plan::route::node_addresses(overview.view(monotonic_now()));

        let result =
            Box::pin(check::check_attached(&client.0, &state, &node_addresses, &host, self.check_address)).await;
        if self.raft.state().domains.get(&host).is_some_and(|domain| domain.dns != Some(result)) {
            self.propose(Command::Domain(Box::new(DomainUpdate::RecordCheck { host: host.clone(), result }))).await;
        }
        host
    }
}
