//! Deltas between desired states.

use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use orca_model::certificate::KeyName;
use orca_model::collections::SortedMap;
use orca_model::desired::delta::DesiredStateDelta;
use orca_model::desired::{DesiredPhase, DesiredReplica, DesiredState, LogDestinations};
use orca_model::id::{DesiredStateVersion, Generation, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::network::nat::NatPeer;
use orca_model::network::overlay::{CONTAINER_CIDR, Overlay, TunnelKind, TunnelPeer, WireguardKey};
use orca_model::network::xdp::XdpMode;
use orca_model::route::{Certificates, Exposed, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::secret::{NodeSealedValue, OpaqueBytes};
use orca_model::spec::{ExposedPort, Exposure, Transport};
use orca_model::volume::scan::DesiredVolumes;
use proptest::collection::btree_map;
use proptest::prelude::*;

use super::tests::record;
use crate::desired::desired_replica;

fn replica(revision: u64) -> Arc<DesiredReplica> {
    let service = "app/web".parse().unwrap();
    let record = record("");
    let replica =
        desired_replica(&service, Revision(revision), DesiredPhase::Run, &record, &record, |_| None, SortedMap::new());
    Arc::new(replica)
}

fn upstream(seconds: u64) -> Upstream {
    Upstream {
        backends: vec![],
        no_backend_reason: NoBackendReason::Starting,
        response_timeout: Duration::from_secs(seconds),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        module: true,
        hold: None,
        leaving: SortedMap::new(),
        endpoint: Default::default(),
    }
}

fn nat_peer(port: u8) -> NatPeer {
    NatPeer { public_address: ([192, 0, 2, 1], u16::from(port)).into(), relays: vec![NodeId(1)] }
}

fn overlay(vni: u32) -> Overlay {
    let block = "10.224.0.0/16".parse().unwrap();
    Overlay {
        kind: TunnelKind::Wireguard,
        port: 1,
        vni,
        range: CONTAINER_CIDR,
        block,
        projects: [("app".parse().unwrap(), 1)].into(),
        peers: [(NodeId(2), TunnelPeer { block, key: Some(WireguardKey([2; 32])) })].into(),
    }
}

fn service_name(service: u8) -> ServiceName {
    format!("app/s{service}").parse().unwrap()
}

/// Keys and values come from small ranges, so that two generated maps overlap.
fn small_map() -> impl Strategy<Value = SortedMap<u8, u8>> {
    btree_map(0..5u8, 0..3u8, 0..5).prop_map(SortedMap::from_iter)
}

fn arbitrary_state() -> impl Strategy<Value = DesiredState> {
    (any::<(u64, u64, u64)>(), small_map(), small_map(), small_map(), small_map()).prop_map(
        move |((count, generation, tables), replicas, routes, services, secrets)| DesiredState {
            number: DesiredStateVersion { term: 1, count },
            generation: Generation(generation),
            volumes: DesiredVolumes { rescan: [(ReplicaId(tables), Revision(1))].into(), ..DesiredVolumes::default() },
            replicas: replicas.into_iter().map(|(id, index)| (ReplicaId(id.into()), replica(index.into()))).collect(),
            tables: Tables {
                domains: Default::default(),
                number: DesiredStateVersion { term: 1, count: tables },
                generation: Generation(tables),
                routes: (routes.into_iter())
                    .map(|(path, service)| {
                        (RouteKey::try_from(format!("a.test/{path}")).unwrap(), service_name(service))
                    })
                    .collect(),
                services: services
                    .into_iter()
                    .map(|(index, seconds)| (service_name(index), Arc::new(upstream(seconds.into()))))
                    .collect(),
                certificates: Certificates {
                    chains: secrets.iter().map(|(index, value)| (format!("{index}.test"), value.to_string())).collect(),
                    ..Certificates::default()
                },
                mesh_peers: (secrets.iter())
                    .map(|(id, port)| (NodeId(u64::from(*id)), ([10, 0, 0, *id], u16::from(*port)).into()))
                    .collect(),
                nat_peers: secrets.iter().map(|(id, port)| (NodeId(u64::from(*id)), nat_peer(*port))).collect(),
                service_cidr: Ipv4Net::new([10, (tables % 3) as u8, 0, 0].into(), 16).ok(),
                overlay: (tables % 3 > 0).then(|| Arc::new(overlay((tables % 3) as u32))),
                aliases: secrets
                    .iter()
                    .map(|(alias, service)| (service_name(*alias), service_name(*service)))
                    .collect(),
                http_connections_per_second: (count % 3 > 0).then_some((count % 3) as u32),
                dead_nodes: (0..count % 3).map(NodeId).collect(),
                ingress: (count % 3 > 0).then(|| {
                    Arc::new(orca_model::route::Ingress { is_draining: count % 3 == 1, ..Default::default() })
                }),
                xdp: XdpMode::ALL[secrets.len() % 3],
                exposed: (secrets.iter())
                    .filter_map(|(index, value)| {
                        let exposure = Exposure {
                            to: u16::from(*value).try_into().ok()?,
                            from: [].into(),
                            proxy_protocol: false,
                            limits: Default::default(),
                        };
                        let port =
                            ExposedPort { number: u16::from(*index).try_into().ok()?, transport: Transport::Udp };
                        Some((port, Exposed::new(service_name(*index), exposure)))
                    })
                    .collect(),
            },
            keys: (secrets.iter())
                .map(|(index, value)| {
                    (KeyName::Host(format!("{index}.test")), NodeSealedValue(OpaqueBytes(vec![*value])))
                })
                .collect(),
            log_destinations: LogDestinations { node: format!("n{}", generation % 3), ..LogDestinations::default() },
            allow_outbound: (0..generation % 3).map(|index| format!("10.{index}.0.0/16").parse().unwrap()).collect(),
            secrets: (secrets.into_iter())
                .map(|(index, value)| (format!("S{index}").parse().unwrap(), NodeSealedValue(OpaqueBytes(vec![value]))))
                .collect(),
        },
    )
}

proptest! {
    #[test]
    fn applying_a_delta_yields_the_next_desired_state(before in arbitrary_state(), after in arbitrary_state()) {
        let sent = serde_json::to_string(&DesiredStateDelta::between(&before, &after)).unwrap();
        let changes: DesiredStateDelta = serde_json::from_str(&sent).unwrap();
        let mut desired = before;
        prop_assert!(changes.apply_to(&mut desired));
        prop_assert_eq!(desired, after);
    }

    #[test]
    fn a_delta_for_another_desired_state_changes_nothing(before in arbitrary_state(), after in arbitrary_state(), other in arbitrary_state()) {
        prop_assume!(other.number != before.number);
        let mut desired = other.clone();
        prop_assert!(!DesiredStateDelta::between(&before, &after).apply_to(&mut desired));
        prop_assert_eq!(desired, other);
    }
}

#[test]
fn the_delta_for_one_replica_among_hundreds_is_small() {
    let replicas = (1..=500).map(|id| (ReplicaId(id), replica(1))).collect();
    let before = DesiredState { replicas, ..DesiredState::default() };
    let mut after = DesiredState { number: DesiredStateVersion { term: 1, count: 1 }, ..before.clone() };
    after.replicas.insert(ReplicaId(501), replica(2));
    let json = serde_json::to_string(&DesiredStateDelta::between(&before, &after)).unwrap();
    assert!(json.len() < 2_000, "{}", json.len());
}
