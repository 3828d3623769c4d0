//! The parts of the dashboard that a token may use. They only select the pages and buttons that are offered: the
//! cluster authorizes each request.

use orca_model::state::Role;
use orca_wire::message::permission::{Action, Verb};
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Rights {
    pub operate: bool,
    pub change_nodes: bool,
    pub read_configuration: bool,
    /// The charts of nodes and of the cluster, which include the traffic of every project.
    read_cluster_metrics: bool,
    read_node_logs: bool,
    list_webhooks: bool,
}

impl Rights {
    pub fn new(role: Role, is_limited_to_project: bool) -> Rights {
        let is_cluster_wide = !is_limited_to_project;
        Rights {
            operate: role >= Verb::Operate.minimum_role(),
            change_nodes: is_cluster_wide && role >= Verb::ChangeNodes.minimum_role(),
            read_configuration: role >= Action::EXPORT_SERVICES.verb.minimum_role(),
            read_cluster_metrics: is_cluster_wide,
            read_node_logs: is_cluster_wide && role >= Action::READ_NODE_LOGS.verb.minimum_role(),
            list_webhooks: role >= Action::LIST_WEBHOOKS.verb.minimum_role(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_admin_of_a_project_is_offered_nothing_that_concerns_nodes() {
        let rights = Rights::new(Role::Admin, true);

        assert!(rights.operate && rights.read_configuration && rights.list_webhooks);
        assert!(!rights.change_nodes && !rights.read_cluster_metrics && !rights.read_node_logs);
    }
}
