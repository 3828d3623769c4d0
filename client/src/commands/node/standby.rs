//! The part of a drain that concerns databases with a standby. They leave a node by a switchover instead of a volume move,
//! and their standby stays if no other node can take it.

use orca_model::id::ServiceName;
use orca_model::report::waiting::{StandbyWait, WaitReason};
use orca_model::status::ServiceStatus;
use orca_model::volume::status::ListedVolume;

/// The databases that have a copy on a drained node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Databases {
    /// Their standby keeps running on the node.
    pub(super) standbys: Vec<ServiceName>,
    /// Their primary cannot leave, because no node can run a standby.
    pub(super) blocked: Vec<ServiceName>,
    /// Another one is still switching over or moving its standby.
    pub(super) is_moving: bool,
}

impl Databases {
    pub(super) fn on_node(services: &[ServiceStatus], node: &str) -> Databases {
        let mut databases = Databases::default();
        for service in services.iter().filter(|service| is_running_with_standby(service)) {
            let Some(copies) = &service.standby else { continue };
            let lacks_node = service.waiting.contains(&WaitReason::ForStandby { awaited: StandbyWait::Node });
            let is_placed = service.replicas.iter().any(|replica| replica.node_name == node && !replica.leaving);

            match (copies.primary_node == node, copies.standby_node.as_deref() == Some(node)) {
                (false, false) => {}
                (true, _) if lacks_node && is_placed => databases.blocked.push(service.name.clone()),
                (false, true) if lacks_node && is_placed => databases.standbys.push(service.name.clone()),
                (true, _) | (_, true) => databases.is_moving = true,
            }
        }
        databases
    }

    /// Whether the service keeps a replica on the node.
    pub(super) fn contains(&self, service: &ServiceName) -> bool {
        self.standbys.contains(service) || self.blocked.contains(service)
    }

    /// Whether the node has no other replicas than those that stay.
    pub(super) fn are_alone(&self, replica_count: u32) -> bool {
        !self.is_moving && replica_count as usize == self.standbys.len() + self.blocked.len()
    }
}

/// Whether a volume leaves its node by a switchover.
pub(super) fn is_replicated(volume: &ListedVolume, services: &[ServiceStatus]) -> bool {
    services.iter().any(|service| is_running_with_standby(service) && volume.services.contains(&service.name))
}

/// What the switchovers of the primaries on a node would discard.
pub(super) fn switchover_warnings<'a>(services: &'a [ServiceStatus], node: &str) -> Vec<&'a str> {
    let databases = services.iter().filter_map(|service| service.standby.as_deref());
    let leaving = databases.filter(|database| database.primary_node == node);
    leaving.filter_map(|database| database.switchover_warning.as_deref()).collect()
}

pub(super) fn join_names(services: &[ServiceName]) -> String {
    services.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn is_running_with_standby(service: &ServiceStatus) -> bool {
    service.standby.is_some() && service.desired_replicas > 0
}

#[cfg(test)]
mod tests {
    use orca_model::postgres::standby::Mode;
    use orca_model::postgres::status::StandbyStatus;
    use orca_model::report::replica::Phase;

    use super::*;
    use crate::output::sample::{replica, service};

    /// The result for a database with a replica on n1.
    fn databases(primary_node: &str, standby_node: &str, awaited: StandbyWait) -> Databases {
        let copies = StandbyStatus {
            state: Mode::Protected,
            protected: true,
            failover_possible: Some(true),
            serving: true,
            epoch: 3,
            primary_node: primary_node.to_owned(),
            standby_node: Some(standby_node.to_owned()),
            lag_bytes: None,
            copied_bytes: None,
            switchover_warning: None,
            reason: None,
        };
        let database = ServiceStatus {
            replicas: vec![replica(1, 1, Phase::Ready)],
            waiting: vec![WaitReason::ForStandby { awaited }],
            standby: Some(Box::new(copies)),
            ..service("shop/db", "postgres:18", 1)
        };
        Databases::on_node(&[database], "n1")
    }

    #[test]
    fn a_drain_ends_when_only_a_standby_without_another_node_remains() {
        assert!(databases("n1", "n2", StandbyWait::Switchover).is_moving);
        assert!(databases("n2", "n1", StandbyWait::Copy).is_moving);
        assert_eq!(databases("n1", "n2", StandbyWait::Node).blocked.len(), 1);

        let staying = databases("n2", "n1", StandbyWait::Node);
        assert!(staying.blocked.is_empty() && staying.are_alone(1) && !staying.are_alone(2));
    }
}
