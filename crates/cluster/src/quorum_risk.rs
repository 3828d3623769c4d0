//! Finds the nodes of a database whose loss would also end the quorum. Only the leader promotes a standby or releases
//! the commits that wait for one, so the database would then accept no writes.

use orca_model::id::{NodeId, ServiceName};

use crate::view::View;

/// The cluster cannot lose another voter, and some nodes of a database are voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumRisk {
    /// The database's nodes that vote.
    nodes: Vec<String>,
    voter_count: usize,
    dead_voters: Vec<String>,
}

impl QuorumRisk {
    /// The risk for the nodes that have the two copies of a database.
    pub fn of(view: View<'_>, name: &ServiceName) -> Option<QuorumRisk> {
        let (_, record) = view.state.standby_record(name)?;
        QuorumRisk::of_nodes(view, &[record.node, record.standby.copy.as_ref()?.node])
    }

    pub(crate) fn of_nodes(view: View<'_>, candidates: &[NodeId]) -> Option<QuorumRisk> {
        let mut risk =
            QuorumRisk { nodes: Vec::new(), voter_count: view.inventory.voter_count(), dead_voters: Vec::new() };
        let mut live_count = 0_usize;
        for (id, node) in view.state.nodes.iter().filter(|(id, _)| view.inventory.is_voter(**id) == Some(true)) {
            if node.dead {
                risk.dead_voters.push(node.name.clone());
                continue;
            }
            live_count += 1;
            if candidates.contains(id) {
                risk.nodes.push(node.name.clone());
            }
        }

        let survives_loss = live_count.saturating_sub(1) * 2 > risk.voter_count;
        // A removed node keeps its vote for a moment, and the message must not count it.
        risk.voter_count = live_count + risk.dead_voters.len();
        (!survives_loss && !risk.nodes.is_empty()).then_some(risk)
    }

    /// A clause whose subject is the database.
    pub fn cause(&self) -> String {
        let reason = match (self.dead_voters.as_slice(), self.voter_count) {
            ([], 1) => "that is the only voter".to_owned(),
            ([], count) => format!("the cluster has only {count} voters"),
            ([dead], _) => format!("the voter {dead} is down"),
            (dead, _) => format!("the voters {} are down", dead.join(" and ")),
        };
        format!(
            "it accepts no writes if {} fails, because {reason} and a failover needs a quorum",
            self.nodes.join(" or ")
        )
    }

    pub fn fix(&self) -> String {
        const ADD_WITNESS: &str = "orca node add --witness USER@HOST";
        match (self.dead_voters.first(), self.voter_count) {
            (Some(dead), _) => format!(
                "start Orca on {dead}; if that machine is lost, run `orca node rm {dead} --force` and `{ADD_WITNESS}`"
            ),
            (None, 1) => format!("add a second and a third voter, each on its own machine: {ADD_WITNESS}"),
            (None, _) => format!("add a third voter, which can be a small machine: {ADD_WITNESS}"),
        }
    }
}
