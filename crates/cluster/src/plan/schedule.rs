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
//! A witness is not a candidate. A placed replica moves only if its node is declared dead or drained, or by `orca rebalance`.

use std::collections::{BTreeMap, BTreeSet};

use orca_model::backup::VolumeName;
use orca_model::command::step::Step;
use orca_model::gpu::{GpuId, GpuShortage};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::report::replica::{Engine, Observed, Phase};
use orca_model::report::waiting::NodeRejection;
use orca_model::resource::{Cpu, GpuRequest, Memory, Resources};
use orca_model::spec::{PlacementStrategy, Service, Source, VolumeSource};
use orca_model::state::{Availability, Placement, PlacementState};
use orca_model::volume::Location;

use crate::view::View;

/// The implicit label of every node: its CPU architecture, as named in images.
const ARCHITECTURE: &str = "arch";

/// The least memory and CPU that a replica counts with in a node's load. Nothing is reserved by these.
const LOAD_MEMORY_MIN: Memory = Memory(512 << 20);
const LOAD_CPU_MIN: Cpu = Cpu(500);
/// Load is counted in millionths of a node's memory or CPU.
const LOAD_SCALE: u128 = 1_000_000;

/// The free capacity of every node, tracked while one plan places several replicas.
#[derive(Debug, Clone)]
pub struct Capacity<'a> {
    view: View<'a>,
    nodes: BTreeMap<NodeId, Used<'a>>,
    /// The nodes to which this plan has assigned new volumes, by project and name.
    volumes: BTreeMap<(Label, Label), NodeId>,
    /// The GPUs of the last reservation.
    assigned: Vec<&'a GpuId>,
}

#[derive(Debug, Clone, Default)]
struct Used<'a> {
    memory: u64,
    cpu: u64,
    /// The assigned GPUs. A device is listed twice while a prepared replica waits for it.
    gpus: Vec<&'a GpuId>,
    /// The node's total memory and CPU, as last reported.
    capacity: (Memory, Cpu),
    /// The load of the replicas that stay, and of old ones that have no successor yet.
    load: u64,
    /// The load of jobs and other one-off containers.
    transient_load: u64,
    replicas: BTreeMap<&'a ServiceName, Count>,
}

/// Replicas of one service on one node.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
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
    /// The availability of the node's engine is not known yet.
    unsure: bool,
    /// It lacks the label over whose values the replicas are spread.
    apart: bool,
    /// Replicas with the same value of that label.
    beside: u32,
    /// With `binpack`, the share of the node that stays unreserved. Otherwise zero.
    unreserved: u64,
    here: u32,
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
    fn spread(&self) -> (bool, bool, u32, u32) {
        (self.unsure, self.apart, self.beside, self.here)
    }
}

impl<'a> Capacity<'a> {
    pub fn new(view: View<'a>) -> Capacity<'a> {
        let empty = |node: &NodeId| {
            let facts = view.inventory.observed(*node).map(|seen| &seen.facts);
            let capacity = facts.map(|facts| (facts.memory, facts.cpu)).unwrap_or_default();
            (*node, Used { capacity, ..Used::default() })
        };
        let workers = view.state.nodes.keys().filter(|node| !view.state.is_witness(**node));
        let mut nodes: BTreeMap<NodeId, Used<'_>> = workers.map(empty).collect();
        for (name, deployed) in &view.state.services {
            let mut missing = deployed.wanted() as usize;
            let mut old = Vec::new();
            for (_, placement) in view.state.placements_of(name) {
                let (Some(used), Some((spec, stays))) = (nodes.get_mut(&placement.node), spec_of(view, placement))
                else {
                    continue;
                };
                used.take(name, spec, stays);
                used.gpus.extend(&placement.gpus);
                match placement.state {
                    _ if stays => missing = missing.saturating_sub(1),
                    PlacementState::Serve => old.push((placement.node, used.load_of(spec))),
                    PlacementState::Once { .. } => used.transient_load += used.load_of(spec),
                    PlacementState::Prepare | PlacementState::Drain { .. } | PlacementState::Stop { .. } => {}
                }
            }
            // The oldest are replaced first.
            for (node, load) in old.into_iter().rev().take(missing) {
                let Some(used) = nodes.get_mut(&node) else { continue };
                used.load += load;
                let count = used.replicas.entry(name).or_default();
                count.outgoing += 1;
                count.outgoing_load += load;
            }
        }
        Capacity { view, nodes, volumes: BTreeMap::new(), assigned: Vec::new() }
    }

    /// Releases the capacity of this replica.
    pub fn give_back(&mut self, placement: &'a Placement) {
        if let (Some(used), Some((spec, stays))) = (self.nodes.get_mut(&placement.node), spec_of(self.view, placement))
        {
            used.give_back(&placement.service, spec, stays);
            for gpu in &placement.gpus {
                if let Some(index) = used.gpus.iter().position(|assigned| *assigned == gpu) {
                    used.gpus.swap_remove(index);
                }
            }
        }
    }

    /// For decisions that outlast the jobs that run now.
    pub fn without_transient_load(view: View<'a>) -> Capacity<'a> {
        let mut room = Capacity::new(view);
        room.nodes.values_mut().for_each(|used| used.transient_load = 0);
        room
    }

    /// Chooses a node for one more replica of this service and reserves its resources there.
    pub fn place(&mut self, name: &'a ServiceName, spec: &Service) -> Result<NodeId, BTreeMap<NodeId, NodeRejection>> {
        let (_, node) = self.best(name, spec, None)?;
        self.set_aside(node, name, spec);
        Ok(node)
    }

    /// The same for a replica of the old revision during a rollout: it is spread among the replicas of all revisions.
    pub fn place_old(
        &mut self,
        name: &'a ServiceName,
        spec: &Service,
    ) -> Result<NodeId, BTreeMap<NodeId, NodeRejection>> {
        let mut all = self.clone();
        for count in all.nodes.values_mut().filter_map(|used| used.replicas.get_mut(name)) {
            count.staying = count.all;
        }
        let (_, node) = all.best(name, spec, None)?;
        self.set_aside(node, name, spec);
        Ok(node)
    }

    /// The same on this node only.
    pub fn place_on(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service) -> Result<(), NodeRejection> {
        let used = self.nodes.get(&node).ok_or(NodeRejection::NotHeard)?;
        self.refusal(node, used, (name, spec), &self.homes(name, spec))?;
        self.set_aside(node, name, spec);
        Ok(())
    }

    /// Moves a replica that stays from this node to a better one, if there is one. Its memory and CPU remain reserved on
    /// both, since it runs until its successor is ready.
    pub fn relocate(
        &mut self,
        name: &'a ServiceName,
        spec: &Service,
        from: NodeId,
        improve: RelocationReason,
    ) -> Option<NodeId> {
        let seen = self.view.inventory.observed(from)?;
        self.nodes.get_mut(&from)?.leave(name, spec, true);
        let used = &self.nodes[&from];
        let present = used.rank(seen, (name, spec), &self.spread(name, spec));
        // Without a margin, nodes of almost the same size would exchange replicas for no gain.
        let margin = used.load_of(spec).div_ceil(2);
        let better = self.best(name, spec, Some(from)).ok().filter(|(rank, _)| {
            let is_lighter = improve == RelocationReason::SpreadOrLoad && rank.load + margin <= present.load;
            rank.spread() < present.spread() || rank.spread() == present.spread() && is_lighter
        });
        match better {
            Some((_, node)) => self.set_aside(node, name, spec),
            None => self.nodes.get_mut(&from)?.enter(name, spec, true),
        }
        better.map(|(_, node)| node)
    }

    /// Each other node's reason, if there are other nodes and none can take a replica of this service.
    pub fn refused_elsewhere(
        &self,
        name: &ServiceName,
        spec: &Service,
        node: NodeId,
    ) -> Option<BTreeMap<NodeId, NodeRejection>> {
        self.best(name, spec, Some(node)).err().filter(|refused| !refused.is_empty())
    }

    pub fn load(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |used| used.load + used.transient_load)
    }

    fn best(
        &self,
        name: &ServiceName,
        spec: &Service,
        except: Option<NodeId>,
    ) -> Result<(Rank, NodeId), BTreeMap<NodeId, NodeRejection>> {
        let mut refused = BTreeMap::new();
        let mut best: Option<(bool, Rank, NodeId)> = None;
        let preferred = self.nodes_of_host_paths(name, spec);
        let beside = self.spread(name, spec);
        let homes = self.homes(name, spec);
        for (node, used) in self.nodes.iter().filter(|(node, _)| Some(**node) != except) {
            match self.refusal(*node, used, (name, spec), &homes) {
                Ok(seen) => {
                    let rank = used.rank(seen, (name, spec), &beside);
                    best = best.into_iter().chain([(!preferred.contains(node), rank, *node)]).min();
                }
                Err(reason) => _ = refused.insert(*node, reason),
            }
        }
        best.map(|(_, rank, node)| (rank, node)).ok_or(refused)
    }

    /// The nodes on which services of the project, present or removed, have written to a host directory that this one
    /// mounts. They are only preferred: the same path may be a separate directory on each node.
    fn nodes_of_host_paths(&self, name: &ServiceName, spec: &Service) -> BTreeSet<NodeId> {
        let is_mounted = |location: &Location| {
            spec.volumes.iter().any(
                |volume| matches!((&volume.source, location), (VolumeSource::Host(own), Location::Host(path)) if own == path),
            )
        };
        let records = self.view.state.volumes.iter().filter(|(volume, record)| {
            spec.replicas_max() <= 1 && is_mounted(&record.location) && volume.project == name.project
        });
        records.map(|(_, record)| record.node).collect()
    }

    /// Reserves capacity on this node for a replica of this service.
    fn set_aside(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service) {
        let gpus = self.select_gpus(node, spec).unwrap_or_default();
        self.reserve(node, name, spec, gpus);
    }

    /// Repeats the last reservation of a trial in which other replicas had released their capacity.
    pub fn set_aside_as(&mut self, trial: &Capacity<'a>, node: NodeId, name: &'a ServiceName, spec: &Service) {
        self.reserve(node, name, spec, trial.assigned.clone());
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
        let seen = inventory.observed(node);
        // A node that was declared dead still runs its old replicas when it returns, and their devices are not recorded.
        let has_orphan = seen.into_iter().flat_map(|seen| &seen.replicas).any(|(id, report)| {
            let record = || state.services.get(&report.service)?.revisions.get(&report.revision);
            !matches!(report.phase, Phase::Ended | Phase::Gone)
                && !state.placements.contains_key(id)
                && record().is_none_or(|record| record.spec.resources.gpu.is_some())
        });
        let is_free = |gpu: &GpuId| {
            !has_orphan && self.nodes.get(&node).is_some_and(|used| used.gpus.iter().all(|assigned| *assigned != gpu))
        };
        request.select(seen.map_or(&[][..], |seen| seen.facts.gpus.as_slice()), is_free)
    }

    fn reserve(&mut self, node: NodeId, name: &'a ServiceName, spec: &Service, gpus: Vec<&'a GpuId>) {
        if let Some(used) = self.nodes.get_mut(&node) {
            used.take(name, spec, true);
            used.gpus.extend(gpus.iter().copied());
        }
        self.assigned = gpus;
        self.release_outgoing(node, name);
        for volume in spec.named_volumes() {
            self.volumes.entry((name.project.clone(), volume.clone())).or_insert(node);
        }
    }

    /// A successor was placed on this node: one old replica, on the same node if there is one, no longer counts as load.
    fn release_outgoing(&mut self, node: NodeId, name: &ServiceName) {
        let has_outgoing = |used: &Used<'_>| used.replicas.get(name).is_some_and(|count| count.outgoing_load > 0);
        let holders = self.nodes.iter_mut().filter(|(_, used)| has_outgoing(used));
        let Some((_, used)) = holders.min_by_key(|(id, _)| **id != node) else { return };
        let Some(count) = used.replicas.get_mut(name) else { return };
        let one = count.outgoing_load / u64::from(count.outgoing);
        count.outgoing -= 1;
        count.outgoing_load -= one;
        used.load -= one;
    }

    /// The nodes that have the service's own and shared volumes. Each volume's data exists on one node only.
    fn homes(&self, name: &ServiceName, spec: &Service) -> BTreeSet<NodeId> {
        let state = self.view.state;
        if state.has_volume_records() {
            let is_new = |volume: &&Label| state.current_volume(&VolumeName::of(name, volume)).is_none();
            let new = spec.named_volumes().filter(is_new).filter_map(|volume| {
                let planned = self.volumes.get(&(name.project.clone(), volume.clone())).copied();
                planned.or_else(|| state.reader_of_volume(name, volume))
            });
            return state.mounted_volumes(name, spec).map(|(_, record)| record.node).chain(new).collect();
        }
        let own = state.services.get(name).and_then(|deployed| deployed.home).filter(|_| spec.keeps_data());
        let placed = spec.named_volumes().filter_map(|volume| {
            let new = self.volumes.get(&(name.project.clone(), volume.clone())).copied();
            state.volume_home(&name.project, volume).or(new).or_else(|| state.reader_of_volume(name, volume))
        });
        own.into_iter().chain(placed).collect()
    }

    /// How many replicas stay for each value of the label that they are spread over, if there is one.
    fn spread(&self, name: &ServiceName, spec: &Service) -> BTreeMap<Option<&'a str>, u32> {
        let mut beside = BTreeMap::new();
        let Some(key) = &spec.placement.spread else { return beside };
        for (node, used) in &self.nodes {
            let value = self.view.inventory.observed(*node).and_then(|seen| label(seen, key));
            *beside.entry(value).or_default() += used.replicas.get(name).map_or(0, |count| count.staying);
        }
        beside
    }

    /// The node's last report, if it can take the replica.
    fn refusal(
        &self,
        id: NodeId,
        used: &Used<'_>,
        (name, spec): (&ServiceName, &Service),
        homes: &BTreeSet<NodeId>,
    ) -> Result<&'a Observed, NodeRejection> {
        let View { state, inventory, now, .. } = self.view;
        let node = state.nodes.get(&id).filter(|node| !node.dead && !inventory.is_silent(id, now));
        let (Some(node), Some(seen)) = (node, inventory.observed(id)) else {
            return Err(NodeRejection::NotHeard);
        };
        if let Some(pin) = &spec.placement.node
            && *pin != node.name
        {
            return Err(NodeRejection::Pinned { to: pin.clone() });
        }
        if let Some(home) = homes.iter().find(|home| **home != id) {
            return Err(NodeRejection::VolumeElsewhere { on: state.node_name(*home) });
        }
        let deployed = state.services.get(name);
        match node.duty {
            Availability::Serve => {}
            // A move off this node has failed, and its services return to their data.
            Availability::Drain | Availability::Leave if homes.contains(&id) && state.is_stopped_for_move(name) => {}
            Availability::Drain | Availability::Leave => return Err(NodeRejection::Drained),
        }
        for (key, wanted) in &spec.placement.labels {
            let has = label(seen, key);
            if has != Some(wanted) {
                return Err(NodeRejection::Label {
                    key: key.clone(),
                    wanted: wanted.clone(),
                    has: has.map(str::to_owned),
                });
            }
        }
        if let (Engine::Unreachable { reason }, false) = (&seen.facts.containers, spec.is_module()) {
            return Err(NodeRejection::NoEngine { reason: reason.clone() });
        }
        if let (Source::Image(image), Some(deployed)) = (&spec.source, deployed) {
            // Two revisions can have different images of one name.
            let record = deployed.records_at_stake().find(|record| record.spec == *spec);
            let record =
                record.or_else(|| deployed.records_at_stake().find(|record| record.spec.source == spec.source));
            let record = record.unwrap_or_else(|| deployed.target_record());
            if let Some(local) = &record.local {
                let (wanted, has) = (&local.architecture, &seen.facts.architecture);
                let is_suitable =
                    |node: &NodeId| inventory.observed(*node).is_some_and(|it| it.facts.architecture == *wanted);
                // Without a suitable node, the replica is placed and fails at once, instead of waiting for capacity.
                if has != wanted && self.nodes.keys().any(is_suitable) {
                    return Err(NodeRejection::Architecture { wanted: wanted.clone(), has: has.clone() });
                }
            } else if !record.built_on.is_empty() && !record.built_on.contains(&id) {
                let on = record.built_on.iter().map(|node| state.node_name(*node)).collect();
                return Err(NodeRejection::ImageElsewhere { image: image.clone(), on });
            }
        }
        self.select_gpus(id, spec).map_err(NodeRejection::Gpu)?;
        if let Some(wanted) = spec.resources.memory {
            let (free, total) = (Memory(seen.facts.memory.0.saturating_sub(used.memory)), seen.facts.memory);
            if wanted > free {
                return Err(NodeRejection::Memory { wanted, free, total });
            }
        }
        if let Some(wanted) = spec.resources.cpu {
            let total = seen.facts.cpu;
            let free = Cpu(u32::try_from(u64::from(total.0).saturating_sub(used.cpu)).unwrap_or(0));
            if wanted > free {
                return Err(NodeRejection::Cpu { wanted, free, total });
            }
        }
        Ok(seen)
    }
}

/// A part of a total, in units of [`LOAD_SCALE`]. An unknown total counts as fully used by any part.
fn share(part: u64, total: u64) -> u64 {
    let total = total.max(1);
    let share = u128::from(part.min(total)) * LOAD_SCALE / u128::from(total);
    u64::try_from(share).expect("a share is at most LOAD_SCALE")
}

/// The value of a node's label.
fn label<'a>(seen: &'a Observed, key: &str) -> Option<&'a str> {
    let architecture =
        || Some(seen.facts.architecture.as_str()).filter(|known| key == ARCHITECTURE && !known.is_empty());
    seen.facts.labels.get(key).map(String::as_str).or_else(architecture)
}

impl<'a> Used<'a> {
    /// The load that one replica adds to this node.
    fn load_of(&self, spec: &Service) -> u64 {
        let memory = spec.resources.memory.map_or(LOAD_MEMORY_MIN.0, |memory| memory.0.max(LOAD_MEMORY_MIN.0));
        let cpu = spec.resources.cpu.map_or(LOAD_CPU_MIN.0, |cpu| cpu.0.max(LOAD_CPU_MIN.0));
        let (Memory(memory_total), Cpu(cpu_total)) = self.capacity;
        share(memory, memory_total) + share(cpu.into(), cpu_total.into())
    }

    /// The shares of this node's memory, CPU and GPUs that stay unreserved with one more replica. GPUs count only for a
    /// replica that needs some.
    fn unreserved_with(&self, seen: &Observed, spec: &Service) -> u64 {
        let Resources { memory, cpu, gpu } = spec.resources;
        let unreserved = |reserved: u64, total: u64| share(total.saturating_sub(reserved), total);
        let (Memory(memory_total), Cpu(cpu_total)) = self.capacity;
        let gpus = |request: GpuRequest| {
            unreserved(self.gpus.len() as u64 + u64::from(request.count), seen.facts.gpus.len() as u64)
        };
        unreserved(self.memory + memory.map_or(0, |memory| memory.0), memory_total)
            + unreserved(self.cpu + cpu.map_or(0, |cpu| u64::from(cpu.0)), cpu_total.into())
            + gpu.map_or(0, gpus)
    }

    /// For one more replica of this service; `beside` is the result of [`Capacity::spread`].
    fn rank<'s>(
        &self,
        seen: &'s Observed,
        (name, spec): (&ServiceName, &Service),
        beside: &BTreeMap<Option<&'s str>, u32>,
    ) -> Rank {
        let value = spec.placement.spread.as_ref().map(|key| label(seen, key));
        let count = self.replicas.get(name).copied().unwrap_or_default();
        Rank {
            unsure: !spec.is_module() && seen.facts.containers == Engine::Unknown,
            apart: value == Some(None),
            beside: value.and_then(|value| beside.get(&value)).copied().unwrap_or(0),
            unreserved: match spec.placement.strategy {
                PlacementStrategy::Spread => 0,
                PlacementStrategy::Binpack => self.unreserved_with(seen, spec),
            },
            here: count.staying,
            load: self.load - count.outgoing_load + self.transient_load + self.load_of(spec),
            all: count.all,
            memory: self.memory,
        }
    }

    fn take(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.memory += spec.resources.memory.map_or(0, |memory| memory.0);
        self.cpu += spec.resources.cpu.map_or(0, |cpu| u64::from(cpu.0));
        self.enter(name, spec, stays);
    }

    fn give_back(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.memory -= spec.resources.memory.map_or(0, |memory| memory.0);
        self.cpu -= spec.resources.cpu.map_or(0, |cpu| u64::from(cpu.0));
        self.leave(name, spec, stays);
    }

    /// Counts a replica for spread and load, without reserving anything.
    fn enter(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.load += u64::from(stays) * self.load_of(spec);
        let count = self.replicas.entry(name).or_default();
        count.all += 1;
        count.staying += u32::from(stays);
    }

    fn leave(&mut self, name: &'a ServiceName, spec: &Service, stays: bool) {
        self.load -= u64::from(stays) * self.load_of(spec);
        let count = self.replicas.entry(name).or_default();
        count.all -= 1;
        count.staying -= u32::from(stays);
    }
}

/// A replica's specification, and whether the replica stays.
fn spec_of<'a>(view: View<'a>, placement: &Placement) -> Option<(&'a Service, bool)> {
    let deployed = view.state.services.get(&placement.service)?;
    let stays = match placement.state {
        PlacementState::Serve | PlacementState::Prepare => placement.revision == deployed.template(),
        PlacementState::Drain { .. } | PlacementState::Stop { .. } | PlacementState::Once { .. } => false,
    };
    deployed.revisions.get(&placement.revision).map(|record| (&record.spec, stays))
}
