//! Executes the node's [`Claim`] to the floating address, and reports the result. Without an assignment, it has no timer.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use orca_cluster::floating_claim::{Claim, ClaimInputs, ConflictPolicy, Holding, RENEWAL_INTERVAL, delays_stop};
use orca_dataplane::DataPlane;
use orca_dataplane::floating_address::{self, Binding, BindingError};
use orca_dataplane::socket_diagnostics::query_connections;
use orca_model::collections::SortedSet;
use orca_model::floating_address::{FloatingAssignment, FloatingReport, FloatingRole, FloatingStatus};
use orca_model::time::Timestamp;
use orca_task::SpawnBoxed as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use crate::blocking::run_in_place;
use crate::clock::{monotonic_now, sleep_until_deadline};

/// The interval at which a node that is not the holder checks whether it could be.
const STANDBY_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a release counts the open connections.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between the first announcements, which are repeated because one may be lost.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node reports a failure to add an address after the leader has moved it. It would otherwise get the address
/// back immediately if every node fails.
const FAILURE_RETENTION: Duration = Duration::from_secs(60);
/// How long a restart waits for the extension of the lifetime.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which a stopping node checks its time limit.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The interface to the task. The default has no task.
#[derive(Debug, Clone, Default)]
pub struct FloatingAddress {
    /// `None` until the driver has started.
    inputs: watch::Sender<Option<ClaimInputs>>,
    is_stopping: watch::Sender<bool>,
    /// The lifetime has been extended for a restart.
    is_prepared: watch::Sender<bool>,
    report: watch::Sender<Option<FloatingReport>>,
}

#[derive(Debug)]
struct AddressTask {
    dataplane: DataPlane,
    claim: Claim,
    /// The addresses of the last assignment, which are removed when the next one lacks them.
    addresses: SortedSet<IpAddr>,
    /// `None` if the rule could not be removed.
    is_paused: Option<bool>,
    /// The last failure to hold the addresses, and its time.
    failure: Option<(Timestamp, String)>,
}

impl FloatingAddress {
    pub fn start(dataplane: DataPlane, tasks: &mut JoinSet<()>) -> FloatingAddress {
        let handle = FloatingAddress::default();
        let task = AddressTask {
            dataplane,
            claim: Claim::default(),
            addresses: SortedSet::new(),
            is_paused: None,
            failure: None,
        };

        tasks.spawn_boxed(task.run(handle.clone()));
        handle
    }

    /// Replaces the inputs, except for an [announced restart](FloatingAddress::prepare_restart).
    pub fn configure(&self, mut inputs: ClaimInputs) {
        self.inputs.send_if_modified(|current| {
            inputs.is_restarting = current.as_ref().is_some_and(|current| current.is_restarting);
            let has_changed = current.as_ref() != Some(&inputs);
            *current = Some(inputs);
            has_changed
        });
    }

    /// Extends the lifetime of the addresses, so that they outlast the start of the next process.
    pub async fn prepare_restart(&self) {
        self.inputs.send_modify(|inputs| inputs.get_or_insert_default().is_restarting = true);

        if self.role() != FloatingRole::Standby {
            let mut is_prepared = self.is_prepared.subscribe();
            // The ordinary lifetime is enough for a fast restart.
            let _ = timeout(PREPARATION_TIMEOUT, is_prepared.wait_for(|is_prepared| *is_prepared)).await;
        }
    }

    pub fn reports(&self) -> watch::Receiver<Option<FloatingReport>> {
        self.report.subscribe()
    }

    /// Requests a move to another node. Completes when this one does not have the addresses, or after a time limit.
    pub async fn hand_over(&self) {
        self.is_stopping.send_replace(true);

        let started_at = Instant::now();
        let mut inputs = self.inputs.subscribe();
        while delays_stop(self.role(), started_at.elapsed()) {
            // After a timeout, the time limit is checked again.
            let _ = timeout(STOP_CHECK_INTERVAL, inputs.changed()).await;
        }
    }

    fn role(&self) -> FloatingRole {
        let inputs = self.inputs.borrow();
        let assignment = inputs.as_ref().and_then(|inputs| inputs.assignment.as_ref());
        assignment.map_or(FloatingRole::Standby, |assignment| assignment.role)
    }
}

impl AddressTask {
    async fn run(mut self, handle: FloatingAddress) {
        let mut inputs = handle.inputs.subscribe();
        let mut is_stopping = handle.is_stopping.subscribe();
        // A process that was killed during a release has left its rule.
        self.is_paused = run_in_place(floating_address::resume_connections).is_ok().then_some(false);

        loop {
            let current = inputs.borrow_and_update().clone();
            let wake_at = match current {
                Some(current) => self.reconcile(&current, &handle).await,
                None => None,
            };

            // The handle keeps both channels open.
            tokio::select! {
                _ = inputs.changed() => {}
                _ = is_stopping.changed() => {}
                () = sleep_until_deadline(wake_at) => {}
            }
        }
    }

    /// Returns the time of the next call.
    async fn reconcile(&mut self, inputs: &ClaimInputs, handle: &FloatingAddress) -> Option<Timestamp> {
        let holding = self.claim.update(inputs, monotonic_now());
        if inputs.assignment.is_none() && self.addresses.is_empty() {
            return None;
        }

        let addresses = inputs.assignment.as_ref().map(|assignment| assignment.addresses.clone()).unwrap_or_default();
        let previous = std::mem::replace(&mut self.addresses, addresses.clone());
        if previous != addresses {
            self.failure = None;
            run_in_place(|| previous.difference(&addresses).copied().for_each(remove));
        }

        // A client that is no longer delayed must not find the address on a node that gives it up.
        if holding.is_none() {
            run_in_place(|| addresses.iter().copied().for_each(remove));
        }
        self.set_paused(holding.is_some_and(|holding| holding.is_paused)).await;

        let status = inputs.assignment.as_ref().map(|assignment| match holding {
            Some(holding) => run_in_place(|| self.hold(assignment, holding)),
            None if inputs.is_isolated => FloatingStatus::Isolated,
            None => run_in_place(|| self.standby_status(assignment)),
        });

        handle.is_prepared.send_replace(inputs.is_restarting);

        let interval = status.as_ref().map(|status| interval(holding, status));
        let is_stopping = *handle.is_stopping.borrow();
        let report = status.map(|status| FloatingReport { addresses, status, is_stopping });
        if *handle.report.borrow() != report {
            info!(?report, "the status of the floating address has changed");
            handle.report.send_replace(report);
        }

        interval.map(|interval| monotonic_now() + interval)
    }

    async fn set_paused(&mut self, is_paused: bool) {
        if self.is_paused == Some(is_paused) {
            return;
        }

        let result = run_in_place(|| match is_paused {
            true => floating_address::pause_connections(&self.addresses),
            false => floating_address::resume_connections(),
        });
        if let Err(error) = &result {
            warn!(%error, is_paused, "cannot change the rule that delays connections to the floating address");
        }

        // A rule that stays would block all clients, so its removal is repeated.
        self.is_paused = (is_paused || result.is_ok()).then_some(is_paused);
        self.dataplane.suspend_keep_alive(is_paused).await;
    }

    /// A problem with one address does not affect the other.
    fn hold(&mut self, assignment: &FloatingAssignment, holding: Holding) -> FloatingStatus {
        let mut status = FloatingStatus::Held;
        self.failure = None;

        for address in &assignment.addresses {
            match self.select(*address, assignment).map(|binding| hold_address(&binding, holding)) {
                Ok(Ok(Some(conflict))) if status == FloatingStatus::Held => status = conflict,
                Ok(Ok(_)) => {}
                Err(error) => status = failed(error.to_string()),
                Ok(Err(error)) => {
                    let reason = format!("cannot add {address}: {error}");
                    self.failure = Some((monotonic_now(), reason.clone()));
                    status = failed(reason);
                }
            }
        }

        let is_releasing = status == FloatingStatus::Held && assignment.role == FloatingRole::Release;
        if is_releasing && (holding.has_drain_timed_out || !has_connections(&assignment.addresses)) {
            return FloatingStatus::Released;
        }
        status
    }

    fn standby_status(&self, assignment: &FloatingAssignment) -> FloatingStatus {
        let recent = self.failure.clone().filter(|(at, _)| monotonic_now().since(*at) < FAILURE_RETENTION);
        let current = assignment.addresses.iter().find_map(|address| self.select(*address, assignment).err());

        current
            .map(|error| error.to_string())
            .or(recent.map(|(_, reason)| reason))
            .map_or(FloatingStatus::Available, failed)
    }

    fn select(&self, address: IpAddr, assignment: &FloatingAssignment) -> Result<Binding, BindingError> {
        let binding = Binding::select(address, assignment)?;
        if !self.dataplane.addresses().iter().any(|listener| accepts(*listener, address)) {
            return Err(BindingError::NoListener(address));
        }

        Ok(binding)
    }
}

fn failed(reason: String) -> FloatingStatus {
    FloatingStatus::Failed { reason }
}

/// A wildcard IPv6 socket also accepts IPv4.
fn accepts(listener: SocketAddr, address: IpAddr) -> bool {
    listener.ip().is_unspecified() && (listener.is_ipv6() || address.is_ipv4())
}

/// Returns the conflict with another host, if there is one.
fn hold_address(binding: &Binding, holding: Holding) -> io::Result<Option<FloatingStatus>> {
    let address = binding.address;
    let other_host = match holding.on_conflict {
        ConflictPolicy::Ignore => None,
        // A probe would delay the move.
        ConflictPolicy::Yield if holding.is_paused => None,
        ConflictPolicy::Defend | ConflictPolicy::Yield => binding.probe().unwrap_or_else(|error| {
            debug!(%error, %address, "cannot probe for the floating address");
            None
        }),
    };

    let is_held = other_host.is_none() || holding.on_conflict == ConflictPolicy::Defend;
    if !is_held {
        remove(address);
    } else if holding.is_paused {
        binding.renew(holding.lifetime)?;
    } else {
        let was_missing = binding.add(holding.lifetime)?;
        if (was_missing || holding.repeats_announcement)
            && let Err(error) = binding.announce()
        {
            // The interface may be down, or its link-local address still tentative. The next renewal repeats it.
            debug!(%error, %address, "cannot announce the floating address");
        }
    }

    Ok(other_host.map(|other| FloatingStatus::InUse { address, mac_address: other.to_string(), is_held }))
}

fn remove(address: IpAddr) {
    match floating_address::remove(address) {
        Ok(true) => info!(%address, "removed the floating address"),
        Ok(false) => {}
        Err(error) => warn!(%error, %address, "cannot remove the floating address; it expires with its lifetime"),
    }
}

/// If the connections cannot be listed, the release waits for its timeout.
fn has_connections(addresses: &SortedSet<IpAddr>) -> bool {
    let Ok(connections) = query_connections() else { return true };
    connections.iter().any(|local| addresses.contains(&local.ip().to_canonical()))
}

fn interval(holding: Option<Holding>, status: &FloatingStatus) -> Duration {
    match holding {
        None => STANDBY_INTERVAL,
        Some(holding) if holding.is_paused && *status == FloatingStatus::Held => RELEASE_INTERVAL,
        Some(holding) if holding.is_paused || holding.is_taking_over => TAKEOVER_INTERVAL,
        Some(_) => RENEWAL_INTERVAL,
    }
}
