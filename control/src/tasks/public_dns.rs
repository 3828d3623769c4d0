//! Keeps the address records of `[public_dns]` up to date while this node is the leader.
//! [`orca_cluster::public_dns`] decides on the addresses. This module reads and changes the records at the provider.
//!
//! Each name and type has its own loop, so a provider that hangs or a record that is refused delays no other.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use orca_cluster::public_dns::addresses::NodeAddresses;
use orca_cluster::public_dns::report::{self, Attempt};
use orca_cluster::public_dns::{Controller, Target};
use orca_model::certificate::acme::DnsZone;
use orca_model::command::Entry;
use orca_model::event::Actor;
use orca_model::spec::public_dns::PublicDns;
use orca_model::state::State;
use orca_outbound::Client;
use orca_wire::cause::error_chain;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::certificate::acme::dns::Provider;
use crate::certificate::acme::error::DnsError;
use crate::certificate::acme::open_secret;
use crate::clock::monotonic_now;
use crate::core::Core;
use crate::notify::new_client;

/// How often the status of the nodes is compared with the records. Nodes report at the same interval.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// The settings that the loops depend on. A change restarts them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Configuration {
    settings: PublicDns,
    zones: Vec<(String, DnsZone)>,
    /// A corrected credential is used immediately, without the backoff.
    secret_versions: Vec<Option<u32>>,
}

struct Updater<'a> {
    core: &'a Core,
    client: &'a Client,
    settings: &'a PublicDns,
    zone: &'a DnsZone,
    target: Target,
    controller: Controller,
}

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error(transparent)]
    Provider(#[from] DnsError),
    #[error("this server has lost its quorum")]
    NotLeader,
    #[error("the provider accepted the update, but has {found} instead of {desired}")]
    OtherAddresses { found: String, desired: String },
    #[error("the provider did not accept a TTL of {0} s; set `ttl_secs` to a value that it supports")]
    OtherTtl(u32),
}

impl Configuration {
    fn of(state: &State) -> Option<Configuration> {
        let settings = state.active_public_dns()?.clone();
        let names = settings.names.iter();
        let zones = names.filter_map(|name| Some((name.clone(), state.settings.dns_zone(name)?.clone()))).collect();

        let secrets = state.settings.acme.iter().flat_map(|acme| acme.secrets());
        let secret_versions = secrets.map(|name| Some(state.settings_secret(name)?.1.version)).collect();
        Some(Configuration { settings, zones, secret_versions })
    }
}

impl Updater<'_> {
    async fn run(mut self) {
        loop {
            self.observe();
            if self.controller.is_due(monotonic_now()) {
                Box::pin(self.attempt()).await;
            }
            sleep(OBSERVATION_INTERVAL).await;
        }
    }

    /// At the start of a term the overview has no reports, so the status of every node is unknown.
    fn observe(&mut self) {
        let overview = self.core.overview.borrow().clone();
        let now = monotonic_now();
        self.controller.observe(NodeAddresses::new(overview.view(now), self.settings), now);
    }

    async fn attempt(&mut self) {
        let mut attempt = Attempt::default();
        match Box::pin(self.update(&mut attempt)).await {
            Ok(()) => {}
            Err(UpdateError::NotLeader) => return self.controller.handle_failure(monotonic_now()),
            Err(error) => {
                let error = error_chain(&error);
                warn!(name = self.target.name, record_type = %self.target.record_type, error, "cannot update DNS records");
                attempt.error = Some(error);
            }
        }

        let is_recorded = self.record(&attempt).await;
        match attempt.last_reading().filter(|_| is_recorded && attempt.error.is_none()) {
            Some(records) => self.controller.handle_success(records.clone(), monotonic_now()),
            None => self.controller.handle_failure(monotonic_now()),
        }
    }

    async fn update(&mut self, attempt: &mut Attempt) -> Result<(), UpdateError> {
        let state = self.core.raft.state();
        let provider = Provider::new(self.zone, self.client.clone(), |key| open_secret(&self.core.vault, &state, key))?;
        let current = attempt.before.insert(provider.read_addresses(&self.target).await?);

        // A deposed leader must not overwrite the change of its successor. Only RFC 2136 can refuse an outdated update.
        self.core.raft.read().await.map_err(|_| UpdateError::NotLeader)?;
        self.observe();
        let Some(desired) = self.controller.plan(current, monotonic_now()) else { return Ok(()) };
        provider.replace_addresses(&self.target, current, &desired).await?;

        let found = attempt.after.insert(provider.read_addresses(&self.target).await?);
        if found.addresses != desired {
            let found = report::list(&found.addresses);
            return Err(UpdateError::OtherAddresses { found, desired: report::list(&desired) });
        }
        if found.has_other_ttl(self.target.ttl_secs) {
            return Err(UpdateError::OtherTtl(self.target.ttl_secs));
        }
        Ok(())
    }

    /// Returns whether the state has the result.
    async fn record(&self, attempt: &Attempt) -> bool {
        let command = {
            let overview = self.core.overview.borrow().clone();
            let state = self.core.raft.state();
            let mut view = overview.view(monotonic_now());
            view.state = &state;
            report::command(view, &NodeAddresses::new(view, self.settings), &self.target, attempt)
        };
        let Some(command) = command else { return true };

        let entry = Entry { at: monotonic_now(), actor: Actor::Orca, source: None, command };
        let proposed = Box::pin(self.core.raft.propose(entry)).await;
        proposed.inspect_err(|error| debug!(error = error_chain(error), "cannot store the DNS records")).is_ok()
    }
}

/// Runs on every server until it is dropped.
pub async fn run(core: Arc<Core>) -> Infallible {
    core.raft.while_leading(|| lead(&core)).await
}

/// Runs for one term, or until Raft stops.
async fn lead(core: &Core) {
    let mut states = core.raft.watch();
    loop {
        let configuration = Configuration::of(&core.raft.state());
        let changed = async { states.wait_for(|state| Configuration::of(state) != configuration).await.is_ok() };

        let is_running = tokio::select! {
            never = Box::pin(maintain(core, configuration.as_ref())) => match never {},
            is_running = changed => is_running,
        };
        if !is_running {
            return;
        }
    }
}

async fn maintain(core: &Core, configuration: Option<&Configuration>) -> Infallible {
    if let Some(Configuration { settings, zones, .. }) = configuration {
        let client = new_client().await;
        let mut updaters = Vec::new();
        for (name, zone) in zones {
            for record_type in settings.types.iter().copied() {
                let target = Target { name: name.clone(), record_type, ttl_secs: settings.ttl_secs };
                let controller = Controller::new(target.clone());
                updaters.push(Updater { core, client: &client, settings, zone, target, controller }.run());
            }
        }
        join_all(updaters).await;
    }
    std::future::pending().await
}
