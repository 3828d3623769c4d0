//! Records the host name of a replica with data if its successors would otherwise get another one; see
//! [`State::host_name`](orca_model::state::State::host_name). The running container is not affected.

use orca_model::collections::SortedSet;
use orca_model::command::step::Step;
use orca_model::id::ServiceName;
use orca_model::state::PlacementState;

use crate::view::View;
use crate::volume;

/// The next steps for host names, at most one for each service.
pub(super) fn next(view: View<'_>) -> Vec<Step> {
    let reports = view.state.nodes.keys().filter_map(|node| volume::plan::report(view, *node));
    let replicas = reports.flat_map(|report| report.host_names.keys());
    let services: SortedSet<&ServiceName> =
        replicas.filter_map(|replica| Some(&view.state.placements.get(replica)?.service)).collect();
    services.into_iter().filter_map(|service| step(view, service)).collect()
}

fn step(view: View<'_>, service: &ServiceName) -> Option<Step> {
    let state = view.state;
    let deployed = state.services.get(service)?;
    let assigned = state.host_name(service, deployed.spec())?;

    let is_source = volume::plan::data_source_filter(state, service, deployed);
    let (id, placement) = state.placements_of(service).find(|(id, placement)| {
        is_source(*id, placement)
            && deployed.attempts.of(*id).is_none()
            && !volume::plan::lacks_data(view, *id, placement, deployed.spec())
    })?;

    // Only a serving replica is known to have the newest data, so no other replaces a record.
    if placement.state != PlacementState::Serve && state.volume_history.host_names.contains_key(service) {
        return None;
    }

    // These settings replace Docker's default name, which a node reports for the containers of earlier releases.
    let template = &deployed.revisions.get(&placement.revision)?.spec;
    if template.container.hostname.is_some() || template.host.network {
        return None;
    }

    let report = volume::plan::report(view, placement.node).filter(|report| !report.unscanned.contains(&id))?;
    let host_name = report.host_names.get(&id).filter(|name| name.as_str() != assigned)?;
    Some(Step::RecordHostName { service: service.clone(), host_name: host_name.clone() })
}

#[cfg(test)]
mod tests {
    use orca_model::backup::VolumeName;
    use orca_model::command::{Command, NewNode};
    use orca_model::id::{Label, NodeId};
    use orca_model::report::replica::NodeReport;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::state::State;
    use orca_model::time::Timestamp;
    use orca_model::volume::{Location, VolumeKind, VolumeStatus};

    use super::*;
    use crate::apply::service::tests::deploy;
    use crate::inventory::Inventory;
    use crate::testing;

    const NOW: Timestamp = Timestamp(1_000);
    const VOLUME: &str = "volume = { name = \"data\", path = \"/data\" }\n";
    const DOCKER_NAME: &str = "0123456789ab";

    fn db() -> ServiceName {
        "shop/db".parse().unwrap()
    }

    fn node(state: &State) -> NodeId {
        *state.nodes.keys().next().unwrap()
    }

    fn apply_steps(state: &mut State, steps: Vec<Step>) {
        let command = Command::ApplyPlan { parent: state.generation, steps, announcements: Vec::new() };
        testing::apply_change(state, NOW, command);
    }

    /// A cluster with one replica of `db`, which has the additional keys in `text`.
    fn cluster(text: &str) -> State {
        let mut state = State::default();
        let server = NewNode::server("a", "a:1".to_owned(), SealingPublicKey(OpaqueBytes(vec![1])));
        testing::apply_change(&mut state, NOW, Command::Admit(server));
        deploy(&mut state, "shop", &format!("[[service]]\nname = \"db\"\nimage = \"db:1\"\n{text}"));
        let place = Step::Place { service: db(), node: node(&state) };
        apply_steps(&mut state, vec![place]);
        state
    }

    /// The steps that follow when the node reports this host name for the replica.
    fn steps_after_report(state: &State, host_name: &str) -> Vec<Step> {
        let mut report = NodeReport { at: NOW, ..NodeReport::default() };
        for (id, _) in state.placements_of(&db()) {
            report.volumes.host_names.insert(id, Label::new(host_name).unwrap());
        }
        let mut inventory = Inventory::new(NOW);
        inventory.record(node(state), report, NOW);
        next(testing::view(state, &inventory, NOW))
    }

    fn assigned(state: &State) -> Option<String> {
        state.host_name(&db(), state.services[&db()].spec())
    }

    #[test]
    fn a_new_service_with_a_named_volume_gets_the_derived_name_without_a_record() {
        let state = cluster(VOLUME);
        assert_eq!(assigned(&state).as_deref(), Some("orca-db"));
        assert!(steps_after_report(&state, "orca-db").is_empty());
    }

    #[test]
    fn a_deployed_replica_keeps_its_present_name() {
        let mut state = cluster(VOLUME);
        let steps = steps_after_report(&state, DOCKER_NAME);
        apply_steps(&mut state, steps);
        assert_eq!(assigned(&state).as_deref(), Some(DOCKER_NAME));
        assert!(steps_after_report(&state, DOCKER_NAME).is_empty());
    }

    #[test]
    fn the_name_is_recorded_when_an_image_volume_is_adopted() {
        let mut state = cluster("");
        assert_eq!(assigned(&state), None);
        assert!(steps_after_report(&state, DOCKER_NAME).is_empty());

        let kind = VolumeKind::Image { service: db().service, path: "/data".to_owned() };
        let copy = (node(&state), Location::Docker("anonymous".to_owned()));
        state.put_volume(&VolumeName::of_image_path(&db(), "/data"), copy, kind, VolumeStatus::Ready, NOW);
        let steps = steps_after_report(&state, DOCKER_NAME);
        apply_steps(&mut state, steps);
        assert_eq!(assigned(&state).as_deref(), Some(DOCKER_NAME));
    }

    #[test]
    fn no_name_is_assigned_to_several_replicas_or_in_place_of_a_configured_one() {
        let several = "replicas = 2\nvolume = { name = \"data\", path = \"/data\", shared = true }\n";
        for state in [cluster(several), cluster(&format!("hostname = \"own\"\n{VOLUME}"))] {
            assert_eq!(assigned(&state), None);
            assert!(steps_after_report(&state, DOCKER_NAME).is_empty());
        }
    }
}
