//! Decides whether a node counts as lost, and what happens to each volume that it had.

use orca_model::backup::VolumeName;
use orca_model::backup::status::VolumeBackups;
use orca_model::collections::SortedSet;
use orca_model::human::count;
use orca_model::id::{NodeId, ServiceName};
use orca_model::status::{NodeCondition, NodeStatus, Status};
use orca_model::time::Timestamp;
use orca_model::volume::VolumeStatus;
use orca_model::volume::status::{ListedVolume, StoredAt};
use serde::Serialize;

use crate::exit::{Exit, Failure};
use crate::output::{Screen, backup as display};

#[derive(Debug)]
pub struct Plan {
    pub node: String,
    /// Present if the node has not been removed yet.
    pub member: Option<NodeId>,
    pub volumes: Vec<PlannedVolume>,
}

#[derive(Debug, Serialize)]
pub struct PlannedVolume {
    pub volume: VolumeName,
    pub services: SortedSet<ServiceName>,
    pub action: Action,
    /// The other node that has the data.
    pub data_node: Option<String>,
    /// The time of the newest backup.
    pub backup_at: Option<Timestamp>,
    /// The end of the archived WAL that continues that backup.
    pub wal_until: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Restore,
    NoBackup,
    /// A standby has newer data than any backup, but is not the primary yet.
    AwaitStandby,
    /// The database runs on its other copy.
    TakenOver,
    /// The volume has already been restored or moved.
    Done,
}

impl Plan {
    pub fn new(
        name: &str,
        status: &Status,
        volumes: &[ListedVolume],
        backups: &[VolumeBackups],
    ) -> Result<Plan, Failure> {
        // A running member with this name may be the replacement of the lost node.
        let member = status.nodes.iter().find(|node| node.name == name);
        let lost_member = member.filter(|node| check_lost(node).is_ok()).map(|node| node.id);
        let is_on_node =
            |copy: &StoredAt| copy.node == name && (copy.node_removed || Some(copy.node_id) == lost_member);

        let planned = volumes.iter().filter_map(|volume| plan_volume(volume, &is_on_node, status, backups));
        let plan = Plan { node: name.to_owned(), member: lost_member, volumes: planned.collect() };

        match member {
            Some(node) if plan.volumes.is_empty() || node.condition != NodeCondition::Alive => check_lost(node)?,
            None if plan.volumes.is_empty() && !status.removed_nodes.contains(&plan.node) => {
                let message = format!("there is no node `{name}`, and none of that name was removed");
                return Err(Failure::new(Exit::NotFound, message)
                    .with_fix("`orca nodes` lists the nodes, and `orca volume ls` the node of each volume"));
            }
            Some(_) | None => {}
        }
        Ok(plan)
    }

    /// The services of the volumes with a selected action.
    pub fn services(&self, is_selected: fn(Action) -> bool) -> SortedSet<ServiceName> {
        let volumes = self.volumes.iter().filter(|volume| is_selected(volume.action));
        volumes.flat_map(|volume| &volume.services).cloned().collect()
    }

    pub fn describe(&self, screen: &Screen) -> String {
        if self.volumes.is_empty() {
            return format!("{} has no volumes.\n", self.node);
        }

        let names = Vec::from_iter(self.volumes.iter().map(|volume| volume.volume.to_string()));
        let width = names.iter().map(String::len).max().unwrap_or(0);
        let mut text = format!("Volumes of {}:\n", self.node);
        for (name, volume) in names.iter().zip(&self.volumes) {
            text.push_str(&format!("  {name:width$}  {}\n", volume.describe(screen)));
        }
        text
    }

    /// `None` if nothing is left to change.
    pub fn question(&self) -> Option<String> {
        let node = &self.node;
        let restore_count = self.volumes.iter().filter(|volume| volume.action == Action::Restore).count();
        let volumes = count(restore_count as u64, "volume");

        match (self.member, restore_count) {
            (None, 0) => None,
            (None, _) => Some(format!("Restore {volumes} on other nodes? Later writes are lost")),
            (Some(_), 0) => Some(format!("Remove {node} from the cluster? Its machine must stay off")),
            (Some(_), _) => Some(format!(
                "Remove {node} from the cluster, and restore {volumes} on other nodes? Later writes are lost, and the \
                 machine must stay off"
            )),
        }
    }
}

impl PlannedVolume {
    pub fn is_restored(&self, name: &VolumeName) -> bool {
        self.volume == *name && self.action == Action::Restore
    }

    fn describe(&self, screen: &Screen) -> String {
        let other = self.data_node.as_deref().unwrap_or_default();
        match (self.action, self.backup_at) {
            (Action::Restore, Some(at)) => {
                let wal = self.wal_until.map(|until| format!(", and WAL until {} ago", screen.age_of(until)));
                format!("backup from {} ago{}", screen.age_of(at), wal.unwrap_or_default())
            }
            (Action::Restore | Action::NoBackup, _) => "no backup, so it cannot be restored".to_owned(),
            (Action::AwaitStandby, _) => format!("not restored, because its standby on {other} has newer data"),
            (Action::TakenOver, _) => format!("not restored, because the database has its primary on {other}"),
            (Action::Done, _) => format!("already on {other}"),
        }
    }
}

/// Fails if the node may still run its services. A restore would then start a second writer, on older data.
pub fn check_lost(node: &NodeStatus) -> Result<(), Failure> {
    let name = &node.name;
    let (reason, fix) = match node.condition {
        NodeCondition::Alive => ("it is running", format!("to move its data: orca drain {name} --move-volumes")),
        _ if node.cut_off => {
            ("other nodes reach it", format!("allow UDP ports 6880 to 6884 between {name} and the servers"))
        }
        _ if node.tunnel_responds => {
            ("its machine responds, and only Orca does not", format!("run `systemctl restart orca` on {name}"))
        }
        NodeCondition::Dead => return Ok(()),
        NodeCondition::Suspect | NodeCondition::NotReported | NodeCondition::Unknown => {
            ("it may only be slow or restarting", "repeat the command when `orca nodes` shows it as dead".to_owned())
        }
    };

    Err(Failure::new(Exit::Conflict, format!("{name} is not lost: {reason}"))
        .with_fix(fix)
        .with_fix(format!("to give up its data, switch {name} off and repeat the command")))
}

/// `None` if the lost node had no data of the volume.
fn plan_volume(
    volume: &ListedVolume,
    is_on_node: &dyn Fn(&StoredAt) -> bool,
    status: &Status,
    backups: &[VolumeBackups],
) -> Option<PlannedVolume> {
    if matches!(volume.status, VolumeStatus::New | VolumeStatus::Deleting | VolumeStatus::Absent) {
        return None;
    }

    let backups = backups.iter().find(|backups| backups.backup.volume == volume.name);
    let backup_at = backups.and_then(display::newest_snapshot).map(|snapshot| snapshot.at);
    let archive_end = backups.and_then(|backups| backups.recoverable.last()).map(|period| period.to);

    let (action, data_copy) = if is_on_node(&volume.stored) {
        match volume.standby.as_ref().filter(|copy| !copy.node_removed && !volume.standby_incomplete) {
            Some(standby) => (Action::AwaitStandby, Some(standby)),
            None if backup_at.is_some() => (Action::Restore, None),
            None => (Action::NoBackup, None),
        }
    } else {
        let retained = volume.retained.iter().map(|copy| &copy.stored);
        let had_copy = retained.chain(&volume.standby).any(is_on_node);
        // A volume that has since been lost with another node belongs to the repair of that node.
        if !had_copy || volume.stored.node_removed {
            return None;
        }

        let mut users = status.services.iter().filter(|service| volume.services.contains(&service.name));
        let has_standby = users.any(|service| service.standby.is_some());
        (if has_standby { Action::TakenOver } else { Action::Done }, Some(&volume.stored))
    };

    Some(PlannedVolume {
        volume: volume.name.clone(),
        services: volume.services.clone(),
        action,
        data_node: data_copy.map(|copy| copy.node.clone()),
        backup_at,
        wal_until: archive_end.filter(|end| Some(*end) >= backup_at),
    })
}

#[cfg(test)]
mod tests {
    use orca_model::volume::status::ListedCopy;
    use orca_model::volume::{Location, RetainedReason};

    use super::*;
    use crate::output::sample;

    fn stored(id: u8, node_removed: bool) -> StoredAt {
        let location = Location::Docker("data".to_owned());
        let node_id = NodeId(id.into());
        StoredAt { copy_id: Default::default(), node: format!("n{id}"), node_id, node_removed, location, bytes: None }
    }

    fn volume(name: &str, stored: StoredAt) -> ListedVolume {
        let status = if stored.node_removed { VolumeStatus::Lost } else { VolumeStatus::Ready };
        ListedVolume { status, ..ListedVolume::without_record(name.parse().unwrap(), stored) }
    }

    fn n2(condition: NodeCondition) -> NodeStatus {
        NodeStatus { id: NodeId(2), name: "n2".to_owned(), condition, ..sample::node() }
    }

    /// Whether n2 is removed, and the action for each volume.
    fn plan(member: Option<NodeStatus>, volumes: &[ListedVolume]) -> Result<(bool, Vec<Action>), Exit> {
        let status = Status { nodes: Vec::from_iter(member), ..sample::status() };
        let backups = [sample::volume_backups("shop/data", &[sample::snapshot("shop/data")])];
        let plan = Plan::new("n2", &status, volumes, &backups).map_err(|failure| failure.exit)?;
        Ok((plan.member.is_some(), plan.volumes.iter().map(|volume| volume.action).collect()))
    }

    #[test]
    fn a_node_that_may_still_write_is_not_lost() {
        let volumes = [volume("shop/data", stored(2, false))];
        let dead = n2(NodeCondition::Dead);
        assert_eq!(plan(Some(dead.clone()), &volumes), Ok((true, vec![Action::Restore])));

        let cut_off = NodeStatus { cut_off: true, ..dead.clone() };
        let hanging = NodeStatus { tunnel_responds: true, ..dead };
        for node in [n2(NodeCondition::Alive), n2(NodeCondition::Suspect), cut_off, hanging] {
            assert_eq!(plan(Some(node), &volumes), Err(Exit::Conflict));
        }
        assert_eq!(plan(None, &[]), Err(Exit::NotFound));
    }

    #[test]
    fn the_repair_can_be_repeated_when_no_volume_names_the_removed_node() {
        let status = Status { nodes: Vec::new(), removed_nodes: vec!["n2".to_owned()], ..sample::status() };
        let question =
            |name: &str| Plan::new(name, &status, &[], &[]).map(|plan| plan.question()).map_err(|failure| failure.exit);

        assert_eq!(question("n2"), Ok(None));
        assert_eq!(question("n3"), Err(Exit::NotFound));
    }

    #[test]
    fn only_volumes_without_data_on_another_node_are_restored() {
        let lost = volume("shop/data", stored(2, true));
        let replicated = ListedVolume { standby: Some(stored(3, false)), ..lost.clone() };
        let copy = ListedCopy {
            stored: stored(2, true),
            status: RetainedReason::Superseded,
            generation: 1,
            since: None,
            expires: None,
            deleting: false,
        };
        let elsewhere = volume("shop/data", stored(3, false));
        let restored = ListedVolume { retained: vec![copy], ..elsewhere.clone() };

        let volumes = [lost, volume("shop/cache", stored(2, true)), replicated, restored, elsewhere];
        let actions = vec![Action::Restore, Action::NoBackup, Action::AwaitStandby, Action::Done];
        assert_eq!(plan(None, &volumes), Ok((false, actions)));
    }

    #[test]
    fn a_standby_that_was_still_being_copied_does_not_prevent_the_restore() {
        let lost = volume("shop/data", stored(2, true));
        let copying = ListedVolume { standby: Some(stored(3, false)), standby_incomplete: true, ..lost };

        assert_eq!(plan(None, &[copying]), Ok((false, vec![Action::Restore])));
    }

    #[test]
    fn a_replacement_with_the_same_name_keeps_its_membership_and_its_volumes() {
        let former = StoredAt { node_id: NodeId(1), ..stored(2, true) };
        let volumes = [volume("shop/data", former), volume("shop/new", stored(2, false))];

        assert_eq!(plan(Some(n2(NodeCondition::Alive)), &volumes), Ok((false, vec![Action::Restore])));
    }
}
