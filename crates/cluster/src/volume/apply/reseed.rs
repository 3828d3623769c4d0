//! Replaces a lost volume that services only read with a new copy of its initial content.

use orca_model::backup::VolumeName;
use orca_model::volume::VolumeStatus;

use super::copies::superseded_copy;
use crate::state_change::StateChange;

impl StateChange<'_> {
    /// Gives up the current copy, and restarts its readers. The deploy that sent the seed waits for their rollouts.
    pub(super) fn replace_lost_seed(&mut self, volume: &VolumeName) {
        let since = self.wall_time();
        let record = self.state.volumes.get_mut(volume).expect("a lost volume has a record");
        if std::mem::replace(&mut record.status, VolumeStatus::Absent) == VolumeStatus::Lost {
            record.retained.push(superseded_copy(record.node, record.location.clone(), record.generation, since));
        }

        self.clear_backup_failure(volume);

        for service in self.state.services_mounting(volume) {
            if self.state.services.get(&service).is_some_and(|deployed| deployed.runs_or_sleeps()) {
                // A service that is being rolled out or removed needs no restart.
                let _ = self.restart(&service, false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::put::ServiceOutcome;
    use orca_model::command::{Command, NewNode};
    use orca_model::id::{NodeId, ServiceName};
    use orca_model::rights::Rights;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::state::State;
    use orca_model::version::ClusterVersion;
    use orca_model::volume::Location;
    use orca_model::volume::command::VolumeUpdate;

    use super::*;
    use crate::apply::put::dry_run;
    use crate::apply::put::tests::put;
    use crate::apply::service::tests::{apply, deploy};

    const READER: &str = r#"
[[service]]
name = "web"
image = "web:1"
volume = [{ name = "media", path = "/media", read_only = true }]
"#;
    const WRITER: &str = r#"
[[service]]
name = "upload"
image = "upload:1"
volume = [{ name = "media", path = "/media", backup = false }]
"#;

    fn media() -> VolumeName {
        "shop/media".parse().unwrap()
    }

    fn web() -> ServiceName {
        "shop/web".parse().unwrap()
    }

    fn seed(state: &mut State, node: u64) {
        let location = Location::Docker(format!("seed{node}"));
        let update = VolumeUpdate::Seed { volume: media(), node: NodeId(node), location, is_complete: true };
        apply(state, Command::Volume(update));
    }

    /// Two nodes, of which the first has the seed. The rollout of `web` has finished.
    fn seeded_state(file: &str) -> State {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        for name in ["a", "b"] {
            apply(&mut state, Command::Admit(NewNode::server(name, name, SealingPublicKey(OpaqueBytes(Vec::new())))));
        }
        seed(&mut state, 1);
        deploy(&mut state, "shop", file);

        let deployed = state.services.get_mut(&web()).unwrap();
        deployed.rollout = None;
        deployed.settled = Some(deployed.target);
        state
    }

    fn planned_outcome(state: &State) -> ServiceOutcome {
        dry_run(state, &put("shop", READER), &Rights::CLUSTER_ADMIN).unwrap().services[&web()].clone()
    }

    #[test]
    fn a_seed_is_backed_up_and_a_deploy_waits_until_a_lost_one_is_replaced() {
        let mut state = seeded_state(READER);
        assert_eq!(state.backed_up_volumes(&web()), [media()].into());
        assert!(planned_outcome(&state).is_settled() && !state.accepts_seed(&media()));

        state.mark_volumes_lost(|node| node == NodeId(1));
        assert!(!planned_outcome(&state).is_settled());

        seed(&mut state, 2);
        let record = &state.volumes[&media()];
        assert_eq!((record.node, record.status, record.generation), (NodeId(2), VolumeStatus::Ready, 2));
        assert!(matches!(planned_outcome(&state), ServiceOutcome::Unchanged { rolling_out: true, .. }));
    }

    #[test]
    fn a_volume_with_a_writer_is_not_a_seed_for_its_readers() {
        let mut state = seeded_state(&format!("{READER}{WRITER}"));
        assert!(state.backed_up_volumes(&web()).is_empty());

        state.mark_volumes_lost(|node| node == NodeId(1));
        assert!(!state.accepts_seed(&media()) && state.lacks_volume(&web()));
    }
}
