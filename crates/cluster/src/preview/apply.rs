//! Commands about preview environments. Users create, update and remove them; the leader removes them when they expire.

use std::time::Duration;

use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::command::put::{PutPreview, PutServices, ServiceOutcome};
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::{Label, ServiceName};
use orca_model::spec::merge::version_stem;
use orca_model::state::Removal;
use orca_model::state::preview::PreviewError;
use orca_model::version::ClusterVersion;
use orca_model::volume::command::VolumeRefusal;
use orca_model::volume::{CopiedVolume, VolumeStatus};

use crate::preview::Preview;
use crate::state_change::StateChange;

/// The number of removed previews that are remembered, which bounds the state. The oldest entry is dropped.
const ENDED_PREVIEWS_MAX: usize = 2_000;

/// Also deletes the volumes and their data.
const WITH_VOLUMES: Removal = Removal { volumes: true, awaits_route_handover: false };

impl StateChange<'_> {
    pub(crate) fn put_preview(&mut self, preview: PutPreview) -> Result<Option<CommandDetail>, Refusal> {
        // A refusal of the services must also undo the secrets and their events.
        let before = (!preview.secrets.is_empty()).then(|| self.state.clone());
        let result = self.link_and_put(preview);
        if let Some(before) = before.filter(|_| result.is_err()) {
            *self.state = before;
        }
        result
    }

    /// Deploys a regular project. The API has already checked that it is not a preview, but a preview can be created
    /// between that check and this entry.
    pub(crate) fn put_project(&mut self, put: PutServices) -> Result<Option<CommandDetail>, Refusal> {
        if !self.state.version.is_replay_before(ClusterVersion::V2) {
            self.state.check_not_preview(&put.project, false).map_err(Refusal::Preview)?;
        }
        self.put_services(put)
    }

    fn link_and_put(&mut self, preview: PutPreview) -> Result<Option<CommandDetail>, Refusal> {
        let PutPreview { name, from, lifetime, limit, put, secrets, volumes } = preview;
        let project = put.project.clone();
        self.state.can_preview(&project, &from, limit).map_err(Refusal::Preview)?;
        for (volume, copy) in &volumes {
            if !self.state.nodes.contains_key(&copy.node) {
                return Err(Refusal::NoNode(copy.node));
            }
            // Another request has created the preview during the copy. Only versions are copied for an update.
            let is_version =
                !self.state.version.is_replay_before(ClusterVersion::V3) && version_stem(&volume.volume).is_some();
            if self.state.current_volume(volume).is_some() || self.state.previews.contains_key(&project) && !is_version
            {
                return Err(VolumeRefusal::Changed(volume.clone()).into());
            }
        }

        for (name, value) in secrets {
            self.set_secret(name, value.version, value)?;
        }

        let text = format!("{project}, a preview of {from}, is kept for {}", HumanDuration(lifetime));
        let preview = Preview { name, from, since: self.at, lifetime, announced: false };
        // Link the preview first, because its services need the original's secrets.
        let before = self.state.previews.insert(project.clone(), preview);
        let detail = match self.put_services(put) {
            Ok(detail) => detail.unwrap_or(CommandDetail::None),
            Err(refusal) => {
                match before {
                    Some(before) => self.state.previews.insert(project, before),
                    None => self.state.previews.remove(&project),
                };
                return Err(refusal);
            }
        };

        if let CommandDetail::Put(outcome) = &detail {
            let removed = outcome.services.iter().filter(|(_, change)| matches!(change, ServiceOutcome::Removed));
            for (name, _) in removed {
                self.remove(name, WITH_VOLUMES)?;
            }
        }

        self.record_copied_volumes(volumes);
        self.emit(EventKind::PreviewCreated, None, text);
        Ok(Some(detail))
    }

    fn record_copied_volumes(&mut self, volumes: SortedMap<VolumeName, CopiedVolume>) {
        if volumes.is_empty() {
            return;
        }
        let now = self.wall_time();
        for (volume, CopiedVolume { kind, node, location }) in volumes {
            self.state.put_volume(&volume, (node, location), kind, VolumeStatus::Ready, now);
            let text =
                format!("volume {volume} was created on {} from the original's data", self.state.node_name(node));
            let service = self.state.services_using(&volume).pop_first();
            self.emit(EventKind::VolumeAdopted, service.as_ref(), text);
        }
        self.state.update_data_nodes();
    }

    /// Removes the preview and its volumes. The leader drops the record once the last service is gone.
    pub(crate) fn remove_preview(&mut self, project: &Label) -> Result<Option<CommandDetail>, Refusal> {
        if !self.state.previews.contains_key(project) {
            return Err(Refusal::Preview(PreviewError::Absent(project.clone())));
        }

        let services = self
            .state
            .services
            .iter()
            .filter(|(name, deployed)| name.project == *project && deployed.removal != Some(WITH_VOLUMES));
        let services: Vec<ServiceName> = services.map(|(name, _)| name.clone()).collect();
        for name in &services {
            self.remove(name, WITH_VOLUMES)?;
        }

        Ok((!services.is_empty()).then_some(CommandDetail::None))
    }

    pub(crate) fn announce_preview_expiry(&mut self, project: &Label) -> Option<()> {
        let at = self.at;
        let preview = self.state.previews.get_mut(project)?;
        preview.announced = true;
        let remaining = HumanDuration(preview.expires_at().since(at));
        let renew_command = format!("orca env create {} --from {}", preview.name, preview.from);
        let text = format!("{project} will be removed in {remaining}, with its volumes; to keep it: {renew_command}");
        self.emit(EventKind::PreviewEnds, None, text);
        Some(())
    }

    pub(crate) fn end_preview(&mut self, project: &Label) -> Option<()> {
        let lifetime = HumanDuration(self.state.previews.get(project)?.lifetime);
        self.emit(
            EventKind::PreviewEnds,
            None,
            format!("{project} is being removed: its lifetime of {lifetime} has expired"),
        );
        self.remove_preview(project).ok().map(|_| ())
    }

    /// Also removes the preview's own secrets.
    pub(crate) fn forget_preview(&mut self, project: &Label) -> Option<()> {
        self.state.previews.remove(project)?;
        self.state.secrets.retain(|name, _| name.project() != Some(project));
        if !self.state.version.is_replay_before(ClusterVersion::V2) {
            let now = self.wall_time();
            self.state.backups.volumes.retain(|volume, _| volume.project != *project);
            self.state.volume_history.renames.remove(project);
            let ended = &mut self.state.ended_previews;
            ended.insert(project.clone(), now);
            if ended.len() > ENDED_PREVIEWS_MAX {
                let oldest = ended.values().min().copied();
                ended.retain(|_, at| Some(*at) > oldest);
            }
        }

        self.emit(EventKind::PreviewRemoved, None, format!("{project} was removed"));
        Some(())
    }
}

/// A length of time in its largest unit.
struct HumanDuration(Duration);

impl std::fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let secs = self.0.as_secs();
        match secs {
            172_800.. => write!(f, "{} days", secs / 86_400),
            7_200.. => write!(f, "{} hours", secs / 3_600),
            120.. => write!(f, "{} minutes", secs / 60),
            _ => write!(f, "{secs} seconds"),
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::step::Step;
    use orca_model::command::{Command, CommandResult};
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealedValue, SecretName};
    use orca_model::state::State;
    use orca_model::time::Timestamp;
    use orca_model::volume::{Location, VolumeKind};

    use super::*;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::{apply, deploy};

    const SERVICE_FILE: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nenv = { KEY = \"${secrets.KEY}\" }\n";

    fn label(text: &str) -> Label {
        Label::new(text).unwrap()
    }

    fn preview(name: &str, from: &str, limit: u64) -> Command {
        let put = PutServices { prune: true, ..put(&format!("{from}-{name}"), SERVICE_FILE) };
        let name = label(name);
        let from = label(from);
        Command::PutPreview(Box::new(PutPreview {
            name,
            from,
            lifetime: Duration::from_secs(60),
            limit,
            put,
            secrets: SortedMap::new(),
            volumes: SortedMap::new(),
        }))
    }

    fn ciphertext() -> Ciphertext {
        Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![1]) }
    }

    fn set_secret(state: &mut State, name: &str) {
        let name: SecretName = name.parse().unwrap();
        let key = DataKeyId { scope: name.scope(), version: 1 };
        let data_key = SealedDataKey { id: key.clone(), root: 1, created: Timestamp(1), key: ciphertext() };
        apply(state, Command::AddDataKey(data_key));
        let value = SealedValue { key, version: 1, value: ciphertext() };
        let applied = apply(state, Command::SetSecret { name, version: 1, value });
        assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
    }

    fn shop() -> State {
        let mut state = State::default();
        set_secret(&mut state, "shop/KEY");
        deploy(&mut state, "shop", SERVICE_FILE);
        state
    }

    fn refusal_message(applied: &CommandResult) -> String {
        match applied {
            CommandResult::Refused(refusal) => refusal.to_string(),
            CommandResult::Done { .. } | CommandResult::Unchanged { .. } => panic!("not refused: {applied:?}"),
        }
    }

    #[test]
    fn only_a_preview_reads_the_secrets_of_another_project_and_only_of_its_original() {
        let mut state = shop();
        // An ordinary project with the same name and services cannot read the secret.
        let other = apply(&mut state, Command::PutServices(put("shop-pr-1", SERVICE_FILE)));
        assert!(refusal_message(&other).contains("needs secret KEY"), "{other:?}");
        assert!(matches!(apply(&mut state, preview("pr-1", "shop", 5)), CommandResult::Done { .. }));

        let (name, _) = state.secret(&label("shop-pr-1"), "KEY").unwrap();
        assert_eq!(name.to_string(), "shop/KEY");
        assert_eq!(state.owner(&label("shop-pr-1")), &label("shop"));

        // The preview's own secret takes precedence.
        set_secret(&mut state, "shop-pr-1/KEY");
        assert_eq!(state.secret(&label("shop-pr-1"), "KEY").unwrap().0.to_string(), "shop-pr-1/KEY");
        assert_eq!(state.secret(&label("shop"), "KEY").unwrap().0.to_string(), "shop/KEY");

        let steps = vec![Step::ForgetPreview { project: label("shop-pr-1") }];
        let parent = state.generation;
        apply(&mut state, Command::ApplyPlan { parent, steps, announcements: Vec::new() });
        assert!(state.secret(&label("shop-pr-1"), "KEY").is_none(), "the link ends with the preview");
    }

    #[test]
    fn a_refused_preview_leaves_nothing_behind() {
        let mut state = State::default();
        deploy(&mut state, "shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        let missing = apply(&mut state, preview("pr-1", "shop", 5));
        assert!(refusal_message(&missing).contains("needs secret KEY"), "{missing:?}");
        assert!(state.previews.is_empty());

        let mut state = shop();
        assert!(matches!(apply(&mut state, preview("pr-1", "shop", 1)), CommandResult::Done { .. }));
        let over_limit = apply(&mut state, preview("pr-2", "shop", 1));
        assert!(refusal_message(&over_limit).contains("shop has 1 previews"), "{over_limit:?}");

        // The project name alone does not grant access to the project's secrets.
        set_secret(&mut state, "shop-pr-3/KEY");
        let taken = apply(&mut state, preview("pr-3", "shop", 5));
        assert!(refusal_message(&taken).contains("already exists"), "{taken:?}");
    }

    fn ledger_service(image: &str) -> String {
        format!("[[service]]\nname = \"ledger\"\nimage = \"{image}\"\n")
    }

    /// Whether each of the previews `pr-1` and `pr-2` is permanent.
    fn permanence(state: &State) -> [bool; 2] {
        ["shop-pr-1", "shop-pr-2"].map(|project| state.is_permanent_preview(&label(project)))
    }

    #[test]
    fn a_preview_becomes_permanent_if_a_regular_project_was_deployed_over_it_in_version_1() {
        let mut state = State { version: ClusterVersion::V1, ..shop() };
        for name in ["pr-1", "pr-2"] {
            apply(&mut state, preview(name, "shop", 5));
        }
        assert!(matches!(deploy(&mut state, "shop-pr-1", &ledger_service("a")), CommandResult::Done { .. }));
        assert_eq!(permanence(&state), [true, false]);

        let parent = state.generation;
        apply(&mut state, Command::RaiseVersion { parent, to: ClusterVersion::V2 });
        state.events.clear();
        assert_eq!(permanence(&state), [true, false]);
        assert!(matches!(deploy(&mut state, "shop-pr-1", &ledger_service("b")), CommandResult::Done { .. }));
        assert!(
            refusal_message(&deploy(&mut state, "shop-pr-2", &ledger_service("b"))).contains("is a preview of shop")
        );
    }

    fn docker_volume(name: &str) -> Location {
        Location::Docker(name.to_owned())
    }

    #[test]
    fn copied_volumes_belong_to_a_new_preview_and_never_replace_data() {
        use orca_model::command::NewNode;
        use orca_model::secret::SealingPublicKey;

        let mut state = shop();
        state.version = ClusterVersion::V2;
        apply(&mut state, Command::Admit(NewNode::server("a", "", SealingPublicKey(OpaqueBytes(vec![])))));
        let node = *state.nodes.keys().next().unwrap();
        let volume: VolumeName = "shop-pr-1/data".parse().unwrap();
        let with_data = |name: &str| {
            let Command::PutPreview(mut command) = preview("pr-1", "shop", 5) else { unreachable!("it is a preview") };
            command.put = put("shop-pr-1", &format!("{SERVICE_FILE}volume = {{ name = \"data\", path = \"/d\" }}\n"));
            let copy = CopiedVolume { kind: VolumeKind::Named, node, location: docker_volume(name) };
            command.volumes.insert(volume.clone(), copy);
            Command::PutPreview(command)
        };
        assert!(matches!(apply(&mut state, with_data("first")), CommandResult::Done { .. }));
        assert_eq!(state.data_node(&"shop-pr-1/web".parse().unwrap()), Some(node));
        assert!(refusal_message(&apply(&mut state, with_data("second"))).contains("in the meantime"));
        assert_eq!(state.volumes[&volume].location, docker_volume("first"));
    }

    #[test]
    fn repeating_a_preview_only_renews_its_lifetime() {
        let mut state = shop();
        apply(&mut state, preview("pr-1", "shop", 1));
        let first = state.previews[&label("shop-pr-1")].since;
        let services = state.services.clone();
        assert!(matches!(
            apply(&mut state, preview("pr-1", "shop", 1)),
            CommandResult::Done { detail: CommandDetail::None, .. }
        ));
        assert!(state.previews[&label("shop-pr-1")].since > first);
        assert_eq!(state.services, services);
        assert!(matches!(
            apply(&mut state, Command::RemovePreview { project: label("shop-pr-1") }),
            CommandResult::Done { .. }
        ));

        let removal = state.services[&"shop-pr-1/web".parse().unwrap()].removal;
        assert_eq!(removal, Some(WITH_VOLUMES));
        assert!(state.services[&"shop/web".parse().unwrap()].removal.is_none());

        let again = apply(&mut state, Command::RemovePreview { project: label("shop") });
        assert!(refusal_message(&again).contains("no preview shop"), "{again:?}");
    }
}
