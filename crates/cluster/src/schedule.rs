//! The scheduler: it filters nodes by a replica's requirements, ranks them by spread and free capacity, and gives a
//! reason for every rejected node. Resources are reserved, never overcommitted: a service's limits are subtracted from
//! the node's total.
//!
//! Among nodes that spread the service equally well, the one with the least total load is chosen. A node's load is the
//! share of its memory plus the share of its CPU that its replicas reserve. Every replica counts with a minimum of
//! both, so that services without `resources` are spread too.
//!
//! With the strategy `binpack`, the node with the largest share of its resources reserved is chosen instead.
//!
//! A witness (a server that only votes in Raft) is not a candidate. A placed replica moves only if its node is declared
//! dead or drained, by `orca rebalance`, or to [spread](crate::plan::spread) its service again.

pub mod space;

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::step::Step;
use orca_model::gpu::{GpuId, GpuShortage};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::replica::{Engine, NodeReport, Phase};
use orca_model::report::waiting::NodeRejection;
use orca_model::resource::{Cpu, Memory, Resources};
use orca_model::spec::{PlacementStrategy, Service, Source};
use orca_model::state::{Availability, Placement, PlacementState};

use self::space::SpaceShortage;
use crate::host_directory;
use crate::view::View;

/// The implicit label of every node: its CPU architecture, as named in images.
const ARCHITECTURE: &str = "arch";

/// The minimum memory and CPU that a replica adds to a node's load. They affect only the ranking and are not reserved.
const LOAD_MEMORY_MIN: Memory = Memory(512 << 20);
const LOAD_CPU_MIN: Cpu = Cpu(500);
/// Load is counted in millionths of a node's memory or CPU.
const LOAD_SCALE: u128 = 1_000_000;

/// The free capacity of every node, tracked while one plan places several replicas.
#[derive(Debug, Clone)]
pub struct Capacity<'a> {
    view: View<'a>,
    nodes: NodeUsages<'a>,
    /// The nodes to which this plan has assigned new volumes, by project and name.
    volumes: SortedMap<(Label, Label), NodeId>,
    /// The node that this plan has last chosen for each service with a host directory.
    planned: SortedMap<&'a ServiceName, NodeId>,
    /// The GPUs of the last reservation.
    assigned: Vec<&'a GpuId>,
}

/// The usage of every node. It is computed on first use, because that visits every replica and most plans place none.
#[derive(Debug, Clone)]
struct NodeUsages<'a> {
    view: View<'a>,
    computed: OnceCell<SortedMap<NodeId, NodeUsage<'a>>>,
}

/// The reservations and the load of one node.
#[derive(Debug, Clone, Default)]
struct NodeUsage<'a> {
    memory: u64,
    cpu: u64,
    /// The assigned GPUs. A device is listed twice while a prepared replica waits for it.
    gpus: Vec<&'a GpuId>,
    /// The size of the new standbys that this plan has assigned to the node.
    copy_bytes: u64,
    /// The node's total memory and CPU, as last reported.
    capacity: (Memory, Cpu),
    /// The load of the replicas that stay, and of old ones that have no successor yet.
    load: u64,
    /// The load of jobs and other one-off containers.
    transient_load: u64,
    replicas: SortedMap<&'a ServiceName, ReplicaCount>,
    /// One entry for each stopped replica of a sleeping service. The other fields count it like a running one.
    sleeping: Vec<&'a ServiceName>,
}

/// Replicas of one service on one node.
#[derive(Debug, Clone, Copy, Default)]
struct ReplicaCount {
    all: u32,
    /// The replicas that stay. Only these count for spread, because a rollout is about to remove the others.
    staying: u32,
    /// Old replicas that have no successor yet, and their load. Other services expect the successors on the same node.
    outgoing: u32,
    outgoing_load: u64,
}

/// The sort key for choosing a node. The lowest is best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Only a replica that no other node can take is placed there, such as one whose volume is there.
    is_disk_full: bool,
    /// The availability of the node's engine is not known yet.
    is_engine_unknown: bool,
    /// The node lacks the label over whose values the replicas are spread.
    lacks_label: bool,
    /// Replicas with the same value of that label.
    same_label: u32,
    /// With `binpack`, the share of the node that stays unreserved. Otherwise zero.
    unreserved: u64,
    /// The replicas of the service that stay on this node.
    same_node: u32,
    /// The load including this replica.
    load: u64,
    /// Includes replicas that are about to be removed.
    all: u32,
    memory: u64,
}

/// The reasons for which [`Capacity::relocate`] moves a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelocationReason {
    Spread,
    SpreadOrLoad,
}

impl Rank {
    fn spread(&self) -> (bool, bool, bool, u32, u32) {
        (self.is_disk_full, self.is_engine_unknown, self.lacks_label, self.same_label, self.same_node)
    }
}

impl<'a> Capacity<'a> {
    pub fn new(view: View<'a>) -> Capacity<'a> {
        let nodes = NodeUsages { view, computed: OnceCell::new() };
        Capacity { view, nodes, volumes: SortedMap::new(), planned: SortedMap::new(), assigned: Vec::new() }
    }

    /// Releases the capacity of this replica.
    pub fn release_replica(&mut self, placement: &'a Placement) {
        if let Some(usage) = self.nodes.get_mut(&placement.node)
            && let Some((spec, stays)) = spec_of(self.view, placement)
        {
            usage.release(&placement.service, spec, stays);
            for gpu in &placement.gpus {
                if let Some(index) = usage.gpus.iter().position(|assigned| *assigned == gpu) {
                    usage.gpus.swap_remove(index);
                }
            }
        }
    }

    /// Ignores the load of one-off containers, for decisions that outlast the current jobs.
    pub fn without_transient_load(view: View<'a>) -> Capacity<'a> {
        let mut capacity = Capacity::new(view);
        capacity.nodes.values_mut().for_each(|usage| usage.transient_load = 0);
        capacity
    }

    /// Chooses a node for one more replica of this service and reserves its resources there.
    pub fn place(&mut self, name: &'a ServiceName, spec: &Service) -> Result<NodeId, SortedMap<NodeId, NodeRejection>> {
        if let Some(node) = self.release_sleeping(name)
            && self.place_on(node, name, spec).is_ok()
        {
            return Ok(node);
        }

        let (_, node) = self.best_node(name, spec, None)?;
        self.reserve_with_gpus(node, name, spec);
        Ok(node)
    }

    /// Releases the resources of one replica that was stopped when its service fell asleep, and returns its node.
    fn release_sleeping(&mut self, name: &'a ServiceName) -> Option<NodeId> {
        let deployed = self.view.state.services.get(name).filter(|deployed| deployed.sleep.is_some())?;
        self.nodes.iter_mut().find_map(|(node, usage)| {
            usage.sleeping.swap_remove(usage.sleeping.iter().position(|sleeping| *sleeping == name)?);
            usage.release(name, deployed.spec(), true);
            Some(*node)
        })
    }

    /// Places a replica of the old revision during a rollout. It is spread among the replicas of all revisions.
    pub fn place_old(
        &mut self,
        name: &'a ServiceName,
        spec: &Service,
    ) -> Result<NodeId, SortedMap<NodeId, NodeRejection>> {
        let mut all_revisions = self.clone();
        for count in all_revisions.nodes.values_mut().filter_map(|usage| usage.replicas.get_mut(name)) {
            count.staying = count.all;
        }
        let (_, node) = all_revisions.best_node(name, spec, None)?;
        self.reserve_with_gpus(node, name, spec);
        Ok(node)
    }

    /// Reserves resources for one more replica on this node, or returns why the node cannot take it.
    pub fn place_on(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service) -> Result<(), NodeRejection> {
        let usage = self.nodes.get(&node).ok_or(NodeRejection::Unreachable)?;
        let volume_nodes = self.volume_nodes(name, spec);
        self.check_node(node, usage, (name, spec), &volume_nodes)?;
        self.check_host_nodes(node, &self.host_nodes(name, spec, &volume_nodes))?;
        self.reserve_with_gpus(node, name, spec);
        Ok(())
    }

    /// The best node for a new PostgreSQL standby. It is never that of the primary, and never a drained or dead one.
    /// The error omits the [nodes without space](Capacity::nodes_without_space).
    pub fn node_for_standby(
        &self,
        name: &ServiceName,
        spec: &Service,
        primary: NodeId,
    ) -> Result<NodeId, SortedMap<NodeId, NodeRejection>> {
        let mut except = vec![primary];
        except.extend(self.nodes_without_space(name, spec, primary).into_iter().map(|(node, _)| node));

        let (_, node) = self.best_node_with_volumes(name, spec, &except, &SortedSet::new())?;
        Ok(node)
    }

    /// The nodes that could run a new standby if its copy fitted on their disks.
    pub fn nodes_without_space(
        &self,
        name: &ServiceName,
        spec: &Service,
        primary: NodeId,
    ) -> Vec<(NodeId, SpaceShortage)> {
        let mut shortages = Vec::new();
        for (node, usage) in self.nodes.iter().filter(|(node, _)| **node != primary) {
            if let Some(shortage) = space::standby_shortage(self.view, name, *node, usage.copy_bytes)
                && self.check_node(*node, usage, (name, spec), &SortedSet::new()).is_ok()
            {
                shortages.push((*node, shortage));
            }
        }
        shortages
    }

    /// Reserves resources for a standby on the node that has or gets its copy. For a new copy, the node counts as
    /// unreachable until both nodes have reported their measurements.
    pub fn place_standby_on(
        &mut self,
        node: NodeId,
        name: &'a ServiceName,
        spec: &Service,
    ) -> Result<(), NodeRejection> {
        let usage = self.nodes.get(&node).ok_or(NodeRejection::Unreachable)?;
        self.check_node(node, usage, (name, spec), &SortedSet::from([node]))?;

        let is_new_copy = self.view.state.standby_record(name).is_some_and(|(_, record)| record.standby.copy.is_none());
        if is_new_copy {
            if space::awaits_measurement(self.view, name, node) {
                return Err(NodeRejection::Unreachable);
            }
            let bytes = space::remaining_bytes(self.view, name).unwrap_or(0);
            let usage = self.nodes.get_mut(&node).expect("it was found above");
            usage.copy_bytes = usage.copy_bytes.saturating_add(bytes);
        }

        self.reserve_with_gpus(node, name, spec);
        Ok(())
    }

    /// Moves a replica that stays from this node to a better one, if there is one. Its memory and CPU remain reserved
    /// on both, since it runs until its successor is ready.
    pub fn relocate(
        &mut self,
        name: &'a ServiceName,
        spec: &Service,
        from: NodeId,
        reason: RelocationReason,
    ) -> Option<NodeId> {
        let node_report = self.view.inventory.node_report(from)?;
        self.nodes.get_mut(&from)?.uncount_replica(name, spec, true);
        let usage = &self.nodes[&from];
        let current = usage.rank(node_report, (name, spec), &self.spread(name, spec));

        // Without a margin, nodes of almost the same size would exchange replicas for no gain.
        let margin = usage.load_of(spec).div_ceil(2);
        let better = self.best_node(name, spec, Some(from)).ok().filter(|(rank, _)| {
            let has_lower_load = reason == RelocationReason::SpreadOrLoad && rank.load + margin <= current.load;
            rank.spread() < current.spread() || rank.spread() == current.spread() && has_lower_load
        });

        match better {
            Some((_, node)) => self.reserve_with_gpus(node, name, spec),
            None => self.nodes.get_mut(&from)?.count_replica(name, spec, true),
        }

        better.map(|(_, node)| node)
    }

    /// Each other node's reason, if there are other nodes and none can take a replica of this service.
    pub fn refused_elsewhere(
        &self,
        name: &ServiceName,
        spec: &Service,
        node: NodeId,
    ) -> Option<SortedMap<NodeId, NodeRejection>> {
        self.best_node(name, spec, Some(node)).err().filter(|refused| !refused.is_empty())
    }

    pub fn load(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |usage| usage.load + usage.transient_load)
    }

    /// Whether a node whose disk is not full can take another replica of this service.
    pub fn has_node_with_space(&self, name: &ServiceName, spec: &Service) -> bool {
        self.best_node(name, spec, None).is_ok_and(|(rank, _)| !rank.is_disk_full)
    }

    fn best_node(
        &self,
        name: &ServiceName,
        spec: &Service,
        except: Option<NodeId>,
    ) -> Result<(Rank, NodeId), SortedMap<NodeId, NodeRejection>> {
        self.best_node_with_volumes(name, spec, except.as_slice(), &self.volume_nodes(name, spec))
    }

    fn best_node_with_volumes(
        &self,
        name: &ServiceName,
        spec: &Service,
        except: &[NodeId],
        volume_nodes: &SortedSet<NodeId>,
    ) -> Result<(Rank, NodeId), SortedMap<NodeId, NodeRejection>> {
        let mut refused = SortedMap::new();
        let mut best: Option<(Rank, NodeId)> = None;
        let host_nodes = self.host_nodes(name, spec, volume_nodes);
        let label_counts = self.spread(name, spec);

        for (node, usage) in self.nodes.iter().filter(|(node, _)| !except.contains(*node)) {
            let checked = self.check_node(*node, usage, (name, spec), volume_nodes);
            match checked.and_then(|node_report| self.check_host_nodes(*node, &host_nodes).map(|()| node_report)) {
                Ok(node_report) => {
                    let rank = usage.rank(node_report, (name, spec), &label_counts);
                    best = best.into_iter().chain([(rank, *node)]).min();
                }
                Err(reason) => _ = refused.insert(*node, reason),
            }
        }

        best.ok_or(refused)
    }

    /// The nodes that have the service's host directories, or none if any node will do. The service's own volumes take
    /// precedence, because they cannot follow.
    fn host_nodes(&self, name: &ServiceName, spec: &Service, volume_nodes: &SortedSet<NodeId>) -> SortedSet<NodeId> {
        let nodes = || host_directory::allowed_nodes(self.view.state, name, spec, &self.planned);
        volume_nodes.is_empty().then(nodes).flatten().unwrap_or_default()
    }

    fn check_host_nodes(&self, node: NodeId, host_nodes: &SortedSet<NodeId>) -> Result<(), NodeRejection> {
        match host_nodes.first().filter(|_| !host_nodes.contains(&node)) {
            Some(other) => Err(NodeRejection::VolumeElsewhere { on: self.view.state.node_name(*other) }),
            None => Ok(()),
        }
    }

    /// Reserves capacity on this node for a replica of this service.
    fn reserve_with_gpus(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service) {
        let gpus = self.select_gpus(node, spec).unwrap_or_default();
        self.reserve(node, name, spec, gpus);
    }

    /// Repeats the last reservation of `simulated`, a copy in which other replicas had released their capacity.
    pub fn repeat_reservation(
        &mut self,
        simulated: &Capacity<'a>,
        node: NodeId,
        name: &'a ServiceName,
        spec: &Service,
    ) {
        self.reserve(node, name, spec, simulated.assigned.clone());
    }

    /// The step that must follow the placement of the last reservation, if that has GPUs.
    pub fn gpu_step(&self) -> Option<Step> {
        (!self.assigned.is_empty()).then(|| Step::AssignGpus { gpus: self.assigned.iter().copied().cloned().collect() })
    }

    /// Whether the last reservation has one of the GPUs of this replica, which is on the same node.
    pub fn has_assigned_gpu_of(&self, placement: &Placement) -> bool {
        self.assigned.iter().any(|gpu| placement.gpus.contains(gpu))
    }

    /// The GPUs that one more replica of this service would get on this node.
    fn select_gpus(&self, node: NodeId, spec: &Service) -> Result<Vec<&'a GpuId>, GpuShortage> {
        let Some(request) = spec.resources.gpu else { return Ok(Vec::new()) };
        let View { state, inventory, .. } = self.view;
        let node_report = inventory.node_report(node);

        // A node that was declared dead still runs its old replicas when it returns, and their devices are not
        // recorded.
        let has_orphan = node_report.into_iter().flat_map(|node_report| &node_report.replicas).any(|(id, report)| {
            !matches!(report.phase, Phase::Ended | Phase::Gone)
                && !state.placements.contains_key(id)
                && state
                    .services
                    .get(&report.service)
                    .and_then(|deployed| deployed.revisions.get(&report.revision))
                    .is_none_or(|record| record.spec.resources.gpu.is_some())
        });

        let installed = node_report.map_or(&[][..], |node_report| node_report.facts.gpus.as_slice());
        request.select(installed, |gpu: &GpuId| {
            !has_orphan && self.nodes.get(&node).is_some_and(|usage| usage.gpus.iter().all(|assigned| *assigned != gpu))
        })
    }

    fn reserve(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service, gpus: Vec<&'a GpuId>) {
        if let Some(usage) = self.nodes.get_mut(&node) {
            usage.reserve(name, spec, true);
            usage.gpus.extend(gpus.iter().copied());
        }

        self.assigned = gpus;
        self.release_outgoing(node, name);
        self.planned.extend(spec.host_mounts().next().map(|_| (name, node)));
        for volume in spec.named_volumes() {
            self.volumes.entry((name.project.clone(), volume.clone())).or_insert(node);
        }
    }

    /// A successor was placed on this node: one old replica, on the same node if there is one, no longer counts as
    /// load.
    fn release_outgoing(&mut self, node: NodeId, name: &ServiceName) {
        let holders = self
            .nodes
            .iter_mut()
            .filter(|(_, usage)| usage.replicas.get(name).is_some_and(|count| count.outgoing_load > 0));
        let Some((_, usage)) = holders.min_by_key(|(id, _)| **id != node) else { return };
        let Some(count) = usage.replicas.get_mut(name) else { return };

        let replica_load = count.outgoing_load / u64::from(count.outgoing);
        count.outgoing -= 1;
        count.outgoing_load -= replica_load;
        usage.load -= replica_load;
    }

    /// The nodes that have the service's own and shared volumes. Each volume's data exists on one node only.
    fn volume_nodes(&self, name: &ServiceName, spec: &Service) -> SortedSet<NodeId> {
        let state = self.view.state;
        let unrecorded =
            spec.named_volumes().filter(|volume| state.current_volume(&VolumeName::of(name, volume)).is_none());
        let new = unrecorded.filter_map(|volume| {
            let planned = self.volumes.get(&(name.project.clone(), volume.clone())).copied();
            planned.or_else(|| state.reader_of_volume(name, volume))
        });
        state.mounted_volumes(name, spec).map(|(_, record)| record.node).chain(new).collect()
    }

    /// How many replicas stay for each value of the label that they are spread over, if there is one.
    fn spread(&self, name: &ServiceName, spec: &Service) -> SortedMap<Option<&'a str>, u32> {
        let mut label_counts = SortedMap::new();
        let Some(key) = &spec.placement.spread else { return label_counts };
        for (node, usage) in self.nodes.iter() {
            let value = self.view.inventory.node_report(*node).and_then(|node_report| label(node_report, key));
            *label_counts.entry(value).or_default() += usage.replicas.get(name).map_or(0, |count| count.staying);
        }
        label_counts
    }

    fn has_node_with_architecture(&self, architecture: &str) -> bool {
        let mut reports = self.nodes.keys().filter_map(|node| self.view.inventory.node_report(*node));
        reports.any(|node_report| node_report.facts.architecture == architecture)
    }

    /// The node's last report, if it can take the replica.
    fn check_node(
        &self,
        id: NodeId,
        usage: &NodeUsage<'_>,
        (name, spec): (&ServiceName, &Service),
        volume_nodes: &SortedSet<NodeId>,
    ) -> Result<&'a NodeReport, NodeRejection> {
        let View { state, inventory, now, .. } = self.view;
        let node = state.nodes.get(&id).filter(|node| !node.dead && !inventory.is_unreachable(id, now));
        let node = node.ok_or(NodeRejection::Unreachable)?;
        let node_report = inventory.node_report(id).filter(|node_report| !node_report.facts.is_shutting_down);
        let node_report = node_report.ok_or(NodeRejection::Unreachable)?;

        if let Some(pin) = state.effective_pin(name, spec)
            && *pin != node.name
        {
            return Err(NodeRejection::Pinned { to: pin.clone() });
        }

        if let Some(data_node) = volume_nodes.iter().find(|data_node| **data_node != id) {
            return Err(NodeRejection::VolumeElsewhere { on: state.node_name(*data_node) });
        }

        let deployed = state.services.get(name);
        match node.availability {
            Availability::Serve => {}
            // A volume move off this node has failed, and its services return to their data.
            Availability::Drain | Availability::Leave
                if volume_nodes.contains(&id) && (state.is_stopped_for_move(name) || state.is_switching_copy(name)) => {
            }
            // A standby on a drained node is better than none, and its primary must run to switch over.
            Availability::Drain if volume_nodes.contains(&id) && state.standby_volume_in(name, spec).is_some() => {}
            Availability::Drain | Availability::Leave => return Err(NodeRejection::Drained),
        }

        for (key, required) in &spec.placement.labels {
            let actual = label(node_report, key);
            if actual != Some(required) {
                return Err(NodeRejection::Label {
                    key: key.clone(),
                    required: required.clone(),
                    has: actual.map(str::to_owned),
                });
            }
        }

        if let Engine::Unreachable { reason } = &node_report.facts.container_engine
            && !spec.is_module()
        {
            return Err(NodeRejection::NoEngine { reason: reason.clone() });
        }

        if let Source::Image(image) = &spec.source
            && let Some(deployed) = deployed
        {
            // Two revisions can have different images of one name.
            let record = deployed.target_and_fallback_records().find(|record| record.spec == *spec);
            let record = record
                .or_else(|| deployed.target_and_fallback_records().find(|record| record.spec.source == spec.source));
            let record = record.unwrap_or_else(|| deployed.target_record());
            if let Some(local) = &record.local_image {
                let required = &local.architecture;
                let actual = &node_report.facts.architecture;
                // Without a suitable node, the replica is placed and fails immediately, instead of waiting for
                // capacity.
                if actual != required && self.has_node_with_architecture(required) {
                    return Err(NodeRejection::Architecture { required: required.clone(), has: actual.clone() });
                }
            } else if !record.built_on.is_empty() && !record.built_on.contains(&id) {
                let on = record.built_on.iter().map(|node| state.node_name(*node)).collect();
                return Err(NodeRejection::ImageElsewhere { image: image.clone(), on });
            }
        }

        self.select_gpus(id, spec).map_err(NodeRejection::Gpu)?;
        if let Some(requested) = spec.resources.memory {
            let free = Memory(node_report.facts.memory.0.saturating_sub(usage.memory));
            let total = node_report.facts.memory;
            if requested > free {
                return Err(NodeRejection::Memory { required: requested, free, total });
            }
        }

        if let Some(requested) = spec.resources.cpu {
            let total = node_report.facts.cpu;
            let free = Cpu(u32::try_from(u64::from(total.0).saturating_sub(usage.cpu)).unwrap_or(0));
            if requested > free {
                return Err(NodeRejection::Cpu { required: requested, free, total });
            }
        }

        Ok(node_report)
    }
}

/// The share of a total that is not reserved, in units of [`LOAD_SCALE`].
fn unreserved_share(reserved: u64, total: u64) -> u64 {
    share(total.saturating_sub(reserved), total)
}

/// A part of a total, in units of [`LOAD_SCALE`]. An unknown total counts as fully used by any part.
fn share(part: u64, total: u64) -> u64 {
    let total = total.max(1);
    let share = u128::from(part.min(total)) * LOAD_SCALE / u128::from(total);
    u64::try_from(share).expect("a share is at most LOAD_SCALE")
}

/// The value of a node's label.
fn label<'a>(node_report: &'a NodeReport, key: &str) -> Option<&'a str> {
    let architecture = node_report.facts.architecture.as_str();
    let implicit = (key == ARCHITECTURE && !architecture.is_empty()).then_some(architecture);
    node_report.facts.labels.get(key).map(String::as_str).or(implicit)
}

impl<'a> NodeUsages<'a> {
    fn compute(view: View<'a>) -> SortedMap<NodeId, NodeUsage<'a>> {
        let workers = view.state.nodes.keys().filter(|node| !view.state.is_witness(**node));
        let mut nodes: SortedMap<NodeId, NodeUsage<'_>> =
            workers.map(|node| (*node, NodeUsage::empty(view, *node))).collect();

        for (name, deployed) in &view.state.services {
            let mut missing = deployed.desired_replicas() as usize;
            let mut old = Vec::new();
            for (_, placement) in view.state.placements_of(name) {
                let Some(usage) = nodes.get_mut(&placement.node) else { continue };
                let Some((spec, stays)) = spec_of(view, placement) else { continue };
                usage.reserve(name, spec, stays);
                usage.gpus.extend(&placement.gpus);
                match placement.state {
                    _ if stays => missing = missing.saturating_sub(1),
                    PlacementState::Serve => old.push((placement.node, usage.load_of(spec))),
                    PlacementState::RunOnce { .. } => usage.transient_load += usage.load_of(spec),
                    PlacementState::Standby
                    | PlacementState::Prepare
                    | PlacementState::Drain { .. }
                    | PlacementState::Stop { .. } => {}
                }
            }
            let sleep = deployed.sleep.as_ref().filter(|_| deployed.removal.is_none());
            let mut sleeping_nodes = sleep.map(|sleep| sleep.nodes.clone()).unwrap_or_default();
            for (_, placement) in view.state.placements_of(name).take(sleeping_nodes.len()) {
                let index = sleeping_nodes.iter().position(|node| *node == placement.node);
                sleeping_nodes.swap_remove(index.unwrap_or(0));
            }
            for node in sleeping_nodes {
                let Some(usage) = nodes.get_mut(&node) else { continue };
                usage.reserve(name, deployed.spec(), true);
                usage.sleeping.push(name);
            }

            // The oldest are replaced first.
            for (node, load) in old.into_iter().rev().take(missing) {
                let Some(usage) = nodes.get_mut(&node) else { continue };
                usage.load += load;
                let count = usage.replicas.entry(name).or_default();
                count.outgoing += 1;
                count.outgoing_load += load;
            }
        }

        nodes
    }
}

impl<'a> Deref for NodeUsages<'a> {
    type Target = SortedMap<NodeId, NodeUsage<'a>>;

    fn deref(&self) -> &Self::Target {
        self.computed.get_or_init(|| NodeUsages::compute(self.view))
    }
}

impl DerefMut for NodeUsages<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.computed.get_or_init(|| NodeUsages::compute(self.view));
        self.computed.get_mut().expect("it was just initialized")
    }
}

impl<'a> NodeUsage<'a> {
    fn empty(view: View<'_>, node: NodeId) -> NodeUsage<'a> {
        let facts = view.inventory.node_report(node).map(|node_report| &node_report.facts);
        let capacity = facts.map(|facts| (facts.memory, facts.cpu)).unwrap_or_default();
        NodeUsage { capacity, ..NodeUsage::default() }
    }

    /// The load that one replica adds to this node.
    fn load_of(&self, spec: &Service) -> u64 {
        let memory = spec.resources.memory.map_or(LOAD_MEMORY_MIN.0, |memory| memory.0.max(LOAD_MEMORY_MIN.0));
        let cpu = spec.resources.cpu.map_or(LOAD_CPU_MIN.0, |cpu| cpu.0.max(LOAD_CPU_MIN.0));
        let (Memory(memory_total), Cpu(cpu_total)) = self.capacity;
        share(memory, memory_total) + share(cpu.into(), cpu_total.into())
    }

    /// The shares of this node's memory, CPU and GPUs that stay unreserved with one more replica. GPUs count only for a
    /// replica that needs some.
    fn unreserved_with(&self, node_report: &NodeReport, spec: &Service) -> u64 {
        let Resources { memory, cpu, gpu } = spec.resources;
        let (Memory(memory_total), Cpu(cpu_total)) = self.capacity;

        let memory_share = unreserved_share(self.memory + memory.map_or(0, |memory| memory.0), memory_total);
        let cpu_share = unreserved_share(self.cpu + cpu.map_or(0, |cpu| u64::from(cpu.0)), cpu_total.into());
        let gpu_share = gpu.map_or(0, |request| {
            unreserved_share(self.gpus.len() as u64 + u64::from(request.count), node_report.facts.gpus.len() as u64)
        });
        memory_share + cpu_share + gpu_share
    }

    /// Ranks this node for one more replica of this service. `label_counts` is the result of [`Capacity::spread`].
    fn rank<'s>(
        &self,
        node_report: &'s NodeReport,
        (name, spec): (&ServiceName, &Service),
        label_counts: &SortedMap<Option<&'s str>, u32>,
    ) -> Rank {
        let value = spec.placement.spread.as_ref().map(|key| label(node_report, key));
        let count = self.replicas.get(name).copied().unwrap_or_default();
        Rank {
            is_disk_full: space::is_disk_full(&node_report.facts),
            is_engine_unknown: !spec.is_module() && node_report.facts.container_engine == Engine::Unknown,
            lacks_label: value == Some(None),
            same_label: value.and_then(|value| label_counts.get(&value)).copied().unwrap_or(0),
            unreserved: match spec.placement.strategy {
                PlacementStrategy::Spread => 0,
                PlacementStrategy::Binpack => self.unreserved_with(node_report, spec),
            },
            same_node: count.staying,
            load: self.load - count.outgoing_load + self.transient_load + self.load_of(spec),
            all: count.all,
            memory: self.memory,
        }
    }

    fn reserve(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.memory += spec.resources.memory.map_or(0, |memory| memory.0);
        self.cpu += spec.resources.cpu.map_or(0, |cpu| u64::from(cpu.0));
        self.count_replica(name, spec, stays);
    }

    fn release(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.memory -= spec.resources.memory.map_or(0, |memory| memory.0);
        self.cpu -= spec.resources.cpu.map_or(0, |cpu| u64::from(cpu.0));
        self.uncount_replica(name, spec, stays);
    }

    /// Counts a replica for spread and load, without reserving anything.
    fn count_replica(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.load += u64::from(stays) * self.load_of(spec);
        let count = self.replicas.entry(name).or_default();
        count.all += 1;
        count.staying += u32::from(stays);
    }

    fn uncount_replica(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.load -= u64::from(stays) * self.load_of(spec);
        let count = self.replicas.entry(name).or_default();
        count.all -= 1;
        count.staying -= u32::from(stays);
    }
}

/// A replica's specification, and whether the replica stays: it has the target template and is not terminating.
fn spec_of<'a>(view: View<'a>, placement: &Placement) -> Option<(&'a Service, bool)> {
    let deployed = view.state.services.get(&placement.service)?;
    let stays = match placement.state {
        PlacementState::Serve | PlacementState::Standby | PlacementState::Prepare => {
            placement.revision == deployed.template()
        }
        PlacementState::Drain { .. } | PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => false,
    };
    deployed.revisions.get(&placement.revision).map(|record| (&record.spec, stays))
}
