//! The destinations to which a node exports the logs of its replicas.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::NodeId;
use crate::secret::SecretName;
use crate::spec::Observability;
use crate::state::State;

/// The log export destinations. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogDestinations {
    /// The node name in each exported line.
    pub node: String,
    /// The collector endpoints and their request headers.
    pub to: Observability,
    /// The secret that each name in `to` resolves to. Names that resolve to no secret are absent.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub secrets: SortedMap<String, SecretName>,
}

impl LogDestinations {
    pub fn is_empty(&self) -> bool {
        *self == LogDestinations::default()
    }

    /// The destinations that the cluster settings configure for this node.
    pub fn of(state: &State, node: NodeId) -> LogDestinations {
        let to = state.settings.observability.as_ref().filter(|_| !state.recovery.is_rehearsal);
        let Some(to) = to else { return LogDestinations::default() };
        let names = to.headers.values().flat_map(|header| header.secrets());
        // Cluster settings cannot use project secrets.
        let secrets =
            names.filter_map(|name| Some((name.to_owned(), state.settings_secret(name)?.0.clone()))).collect();

        LogDestinations { node: state.node_name(node), to: (**to).clone(), secrets }
    }
}
