//! Predicts the [quorum risk](crate::quorum_risk) of the databases in a deploy.

use orca_model::command::put::PutServices;
use orca_model::id::{NodeId, ServiceName};
use orca_model::report::waiting::NodeRejection;

use crate::quorum_risk::QuorumRisk;
use crate::schedule::Capacity;
use crate::view::View;
use crate::warning::Warning;

/// The warnings of a plan about databases with a standby.
pub fn plan_warnings(view: View<'_>, put: &PutServices) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let Some(volume) = view.state.standby_volume_in(&name, spec) else { continue };

        let record = view.state.current_volume(&volume);
        let nodes = match record.and_then(|record| Some([record.node, record.standby.copy.as_ref()?.node])) {
            Some(pair) => pair.to_vec(),
            // The copies are not placed yet, so any node that the labels permit may get one.
            None => {
                let place = |node: NodeId| Capacity::new(view).place_standby_on(node, &name, spec);
                let workers = view.state.nodes.keys().copied().filter(|node| !view.state.is_witness(*node));
                workers.filter(|node| !matches!(place(*node), Err(NodeRejection::Label { .. }))).collect()
            }
        };

        if let Some(risk) = QuorumRisk::of_nodes(view, &nodes) {
            warnings.push(Warning::NoFailover { service: name, risk });
        }
    }
    warnings
}
