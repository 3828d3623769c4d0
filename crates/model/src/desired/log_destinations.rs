//! The destinations to which a node exports the logs of its replicas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::secret::SecretName;
use crate::spec::Observability;
use crate::state::State;

/// The log export destinations. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogDestinations {
    /// What the node is called in each line.
    pub node: String,
    pub to: Observability,
    /// Which secret each name in `to` means. A name that is absent has no secret behind it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SecretName>,
}

impl LogDestinations {
    pub fn is_nowhere(&self) -> bool {
        *self == LogDestinations::default()
    }

    pub fn of(state: &State, node: NodeId) -> LogDestinations {
        let Some(to) = &state.settings.observability else { return LogDestinations::default() };
        let named = to.headers.values().flat_map(|header| header.secrets());
        // What is the cluster's has the secrets of no project.
        let means = |name: &str| state.settings_secret(name).map(|(full, _)| full.clone());
        let secrets = named.filter_map(|name| Some((name.to_owned(), means(name)?))).collect();
        LogDestinations { node: state.node_name(node), to: (**to).clone(), secrets }
    }
}
