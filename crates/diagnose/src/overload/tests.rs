use std::sync::Arc;

use orca_cluster::apply::Apply as _;
use orca_cluster::inventory::Inventory;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::load::{NodeLoad, Pressure};
use orca_model::report::replica::{Phase, ReplicaReport, ReplicaUsage};
use orca_model::resource::Cpu;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::time::Timestamp;

use super::*;

const NOW: Timestamp = Timestamp(1_797_627_600_000);

fn pressure(minute_percent: Option<u8>, sustained_percent: Option<u8>) -> Option<Pressure> {
    Some(Pressure { percent: 100, minute_percent, sustained_percent, is_estimate: false })
}

/// A node with two busy cores, whose memory is half used.
fn report(load: NodeLoad) -> NodeReport {
    let facts = HostFacts {
        cpu: Cpu(2_000),
        memory: Memory(4 << 30),
        memory_available: Memory(2 << 30),
        load: Some(NodeLoad { minute_cpu: load.minute_cpu.or(Some(Cpu(1_900))), ..load }),
        ..HostFacts::default()
    };

    let mut report = NodeReport { at: NOW, facts, ..NodeReport::default() };
    let replicas = [
        ("shop/web", Phase::Ready, 400),
        ("shop/web", Phase::Ready, 400),
        ("blog/web", Phase::Ready, 600),
        ("shop/db", Phase::BackOff, 900),
    ];
    for (id, (service, phase, cpu)) in (1..).zip(replicas) {
        let usage = ReplicaUsage { memory: Memory(100 << 20), cpu: Cpu(cpu) };
        let replica = ReplicaReport::minimal(service.parse().unwrap(), Revision(1), phase, NOW);
        report.replicas.insert(ReplicaId(id), Arc::new(ReplicaReport { usage, ..replica }));
    }
    report
}

fn overload(report: NodeReport, is_visible: impl Fn(&ServiceName) -> bool) -> Option<Finding> {
    let mut state = State::default();
    let command = Command::Admit(NewNode::server("n1", "", SealingPublicKey(OpaqueBytes(Vec::new()))));
    state.apply(1, Entry { at: NOW, actor: Actor::Orca, source: None, command });
    let mut inventory = Inventory::new(NOW);
    inventory.record(NodeId(1), report, NOW);

    let sent = SortedMap::new();
    let recent = SortedMap::new();
    let view = View { state: &state, inventory: &inventory, sent_versions: &sent, recent_traffic: &recent, now: NOW };
    node_overload(view, NodeId(1), is_visible)
}

fn verdict(report: NodeReport) -> Option<(PressureResource, bool)> {
    let overload = overload(report, |_| true)?;
    let mut resources = [PressureResource::Memory, PressureResource::Cpu, PressureResource::Io].into_iter();
    let resource = resources.find(|resource| overload.cause.ends_with(&format!("wait for {resource}"))).unwrap();
    Some((resource, overload.is_problem()))
}

#[test]
fn an_overload_is_sustained_only_if_both_averages_are_high() {
    for (minute, sustained, expected) in [
        (None, None, None),
        (Some(49), Some(90), None),
        (Some(50), None, Some(false)),
        (Some(90), Some(49), Some(false)),
        (Some(50), Some(50), Some(true)),
    ] {
        let load = NodeLoad { cpu_pressure: pressure(minute, sustained), ..NodeLoad::default() };
        assert_eq!(verdict(report(load)), expected.map(|is_sustained| (PressureResource::Cpu, is_sustained)));
    }
}

#[test]
fn a_container_at_its_own_limit_does_not_overload_its_node() {
    let high = pressure(Some(95), Some(95));
    let load =
        NodeLoad { minute_cpu: Some(Cpu(500)), cpu_pressure: high, memory_pressure: high, ..NodeLoad::default() };
    assert_eq!(verdict(report(load)), None);
}

#[test]
fn a_lack_of_memory_is_reported_before_the_pressure_that_it_causes() {
    let high = pressure(Some(60), Some(60));
    let mut report = report(NodeLoad { memory_pressure: high, io_pressure: high, ..NodeLoad::default() });
    assert_eq!(verdict(report.clone()), Some((PressureResource::Io, true)));

    report.facts.memory_available = Memory(100 << 20);
    assert_eq!(verdict(report), Some((PressureResource::Memory, true)));
}

#[test]
fn the_evidence_ranks_the_running_services_that_the_reader_may_see() {
    let report = report(NodeLoad { cpu_pressure: pressure(Some(80), Some(70)), ..NodeLoad::default() });
    assert_eq!(
        overload(report.clone(), |_| true).unwrap().to_health_finding().unwrap().evidence,
        [
            "tasks on n1 waited for CPU during 80 % of the last minute and 70 % of the last 15 minutes",
            "95 % of its CPU is in use",
            "services that use the most CPU: shop/web (0.80 cores), blog/web (0.60 cores)",
        ]
    );

    let limited = overload(report, |service| service.project.as_str() == "blog");
    assert!(!format!("{:?}", limited.unwrap()).contains("shop"));
}
