//! Applies the entries of the Raft log to the [`State`]. [`orca_model::command`] defines the commands, and each
//! submodule, or the module `apply` of a feature, implements those for one kind of object.
//!
//! Every server applies the same log to its own copy of the state, and the copies must stay equal. [`Apply`] therefore
//! depends only on the state and the entry: even the current time comes from the entry. It is also atomic: an invalid
//! command changes nothing and results in [`CommandResult::Refused`].

pub mod adopt;
mod deploy;
mod finished;
mod job;
pub mod limited;
pub mod node;
pub mod ownership;
mod problem;
mod public_dns;
pub mod put;
mod rebalance;
pub mod rollback_dry_run;
mod secret;
pub mod secret_warning;
pub mod service;
mod sleep;
#[cfg(test)]
mod tests;
mod token;
mod version;
pub mod warning;
mod work;

use orca_model::command::{Announcement, BootstrapConfig, Command, CommandDetail, CommandResult, Entry, Refusal};
use orca_model::event::{DeliveryCursors, EventKind};
use orca_model::spec::Settings;
use orca_model::state::{Cluster, DataKey, Removal, State};
use orca_model::version::ClusterVersion;
use orca_rules::settings_change;

pub use crate::state_change::Apply;
use crate::state_change::StateChange;
use crate::{notify, volume};

impl Apply for State {
    fn apply(&mut self, index: u64, entry: Entry) -> CommandResult {
        let Entry { at, actor, source, command } = entry;
        let mut change = StateChange::new(self, index, at, actor, source);

        match change.execute(command) {
            Ok(Some(detail)) => {
                // Many commands can affect standbys, overlay addresses and volumes, so these are updated here after
                // every change instead of by each command.
                change.retire_obsolete_standbys();
                let now = change.wall_time();
                self.allocate_overlay();
                volume::apply::protect_mounted_seeds(self);
                volume::apply::record_epochs(self, now);

                // The generation counts the entries that have changed the state.
                self.generation.0 += 1;
                CommandResult::Done { generation: self.generation, detail }
            }
            Ok(None) => CommandResult::Unchanged { generation: self.generation },
            Err(refusal) => CommandResult::Refused(refusal),
        }
    }
}

impl StateChange<'_> {
    /// Returns `Some` if the command changed the state, with [`CommandDetail::None`] if there is nothing more to tell
    /// the client. Returns `Ok(None)` if the command had no effect. An `Err` leaves the state unchanged.
    fn execute(&mut self, command: Command) -> Result<Option<CommandDetail>, Refusal> {
        match command {
            Command::Bootstrap(config) => self.bootstrap(*config),
            Command::Admit(node) => self.admit(node),
            Command::CreateJoinToken { id, token } => self.create_join_token(id, token),
            Command::SetNodeAvailability { node, availability } => self.set_node_availability(node, availability),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::MoveNode { node, address } => self.move_node(node, address),
            Command::Rebalance { parent, targets } => self.rebalance(parent, targets),
            Command::SetSettings(settings) => self.set_settings(*settings),
            Command::PutServices(put) => self.put_project(put),
            Command::Scale { service, replicas } => self.scale(&service, replicas),
            Command::Stop { service } => self.request_stopped(&service, /* stopped */ true),
            Command::Start { service }
                if self.state.services.get(&service).is_some_and(|it| it.sleep_phase().is_some()) =>
            {
                self.wake(&service)
            }
            Command::Start { service } => self.start_service(&service),
            Command::Wake { service } => self.wake(&service),
            Command::SetMaintenance { service, enabled } => self.set_maintenance(&service, enabled),
            Command::Restart { service, pull } => self.restart(&service, pull),
            Command::Remove { service, volumes } => {
                self.remove(&service, Removal { volumes, awaits_route_handover: false })
            }
            Command::RunOnce { service, command } => self.run_once(&service, command, /* attached */ false, None),
            Command::RunAttached { service, command, input } => {
                self.run_once(&service, command, /* attached */ true, input)
            }
            Command::StopAttempt { service, attempt } => self.stop_attempt(&service, attempt),
            Command::Image(command) => self.apply_image(command),
            Command::Promote { service, revision } => self.promote(&service, revision),
            Command::Rollback { service, to, if_generation } => self.rollback(&service, to, if_generation),
            Command::ApplyPlan { parent, steps, announcements } => self.apply_plan(parent, steps, announcements),
            Command::AddDataKey(key) => self.add_data_key(key),
            Command::NewDataKey { key, rotates } => self.new_data_key(key, rotates),
            Command::SetSecret { name, version, value } => self.set_secret(name, version, value),
            Command::SetSecrets { values } => self.set_secrets(values),
            Command::RestoreSecret { name, version } => self.restore_secret(name, version),
            Command::RestartForSecret { service, secret } => self.restart_for_secret(&service, &secret),
            Command::RemoveSecret { name, if_unused } => self.remove_secret(name, if_unused),
            Command::RotateDataKey { key, values } => self.rotate(key, values),
            Command::ResealSecrets { key, values } => self.reseal(&key, values),
            Command::FinishRotation { key } => self.finish_rotation(&key),
            Command::CreateToken { id, token } => self.create_token(id, token),
            Command::RevokeToken { id } => self.revoke_token(&id),
            Command::Certificate(update) => self.update_certificates(*update),
            Command::Domain(update) => self.update_domains(*update),
            Command::Webhook(update) => self.update_webhooks(*update),
            Command::Work(update) => Ok(self.update_work(update)),
            Command::Operation(update) => Ok(self.state.operations.apply(*update).then_some(CommandDetail::None)),
            Command::StartDeploy { start, commands } => self.start_deploy(*start, commands),
            Command::FinishDeploy { id, result } => Ok(self.finish_deploy(id, result)),
            Command::PutPreview(preview) => self.put_preview(*preview),
            Command::RemovePreview { project } => self.remove_preview(&project),
            Command::Backup(update) => self.update_backups(*update),
            Command::Volume(update) => self.update_volumes(update),
            Command::Announce(announcements) => self.announce(announcements),
            Command::UpdatePublicDns(update) => Ok(self.update_public_dns(*update)),
            Command::Notified(progress) => Ok(self.advance_delivery_cursors(progress)),
            Command::UpdateProblems(changes) => Ok(self.update_problems(changes)),
            Command::RaiseVersion { parent, to } => self.raise_version(parent, to),
            Command::Limited { limits, command } => self.execute_within_limits(&limits, *command),
        }
    }

    fn bootstrap(&mut self, config: BootstrapConfig) -> Result<Option<CommandDetail>, Refusal> {
        if self.state.cluster.is_some() {
            return Err(Refusal::AlreadyBootstrapped);
        }

        let BootstrapConfig { id, name, ca_certificate, ca_key, root, data_key, token, node, version } = config;
        self.state.version = version;
        self.emit(EventKind::ClusterBootstrapped, None, format!("cluster {name} bootstrapped"));
        self.state.cluster = Some(Cluster { id, name, created_at: self.wall_time(), ca_certificate, ca_key, root });

        // The data key starts with one use, because it seals the CA's key.
        self.state.data_keys.insert(data_key.id.clone(), DataKey { key: data_key, uses: 1, rotating: false });
        let (token_id, token) = token;
        self.state.tokens.insert(token_id, token);

        self.admit(node)
    }

    pub(super) fn set_settings(&mut self, settings: Settings) -> Result<Option<CommandDetail>, Refusal> {
        if self.state.settings == settings {
            return Ok(None);
        }

        let differences = settings_change::describe(&self.state.settings, &settings);
        let before = std::mem::replace(&mut self.state.settings, settings);

        self.retry_certificates_after_settings_change(&before);
        self.reschedule_backups(&before);
        self.forget_repositories(&before);
        self.cancel_pushes_of_unpolled_repo();
        notify::sync_cursors(&mut self.state.notified, &self.state.settings, self.index);

        self.emit(EventKind::SettingsChanged, None, format!("cluster settings changed: {}", differences.join(", ")));
        Ok(Some(CommandDetail::None))
    }

    /// Records how far each receiver of notifications has been sent the events. A cursor never moves back.
    fn advance_delivery_cursors(&mut self, cursors: DeliveryCursors) -> Option<CommandDetail> {
        let mut has_advanced = false;
        for (key, index) in cursors {
            // A receiver that was removed in the meantime is not added back.
            let Some(cursor) = self.state.notified.get_mut(&key) else { continue };
            if *cursor < index {
                *cursor = index;
                has_advanced = true;
            }
        }

        has_advanced.then_some(CommandDetail::None)
    }

    /// Appends events that the proposer has already composed, such as the exit of a replica.
    fn announce(&mut self, announcements: Vec<Announcement>) -> Result<Option<CommandDetail>, Refusal> {
        for Announcement { kind, service, replica, text } in announcements {
            if kind == EventKind::ClusterRecovered && !self.state.version.is_replay_before(ClusterVersion::V4) {
                let wall_time = self.wall_time();
                node::skip_lost_replica_ids(self.state, wall_time);
            }
            self.emit_for_replica(kind, service.as_ref(), replica, text);

            // This announcement is the only entry that `orca recover` applies. The recovered log may lack a failover
            // between a database and its standby, so each such pair is stopped here.
            if kind == EventKind::ClusterRecovered {
                self.stop_pairs_after_recovery();
            }
        }
        Ok(Some(CommandDetail::None))
    }
}
