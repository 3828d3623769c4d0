//! Tests that requests from inside the process are balanced and counted as in flight like client requests.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_dataplane::Limits;
use orca_dataplane::mesh::Channel;
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::report::traffic::InFlight;
use orca_model::route::{BackendLocation, Upstream};

use super::fixtures::*;

const R1: ReplicaId = ReplicaId(1);
const R2: ReplicaId = ReplicaId(2);

fn address(last: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, last], 80))
}

#[tokio::test]
async fn a_selection_stays_in_flight_across_table_changes_until_it_is_dropped() {
    let dataplane = start_proxy(&[(1, address(1))]).await;
    let selected = dataplane.services().choose(&test_service_name(), &[]).unwrap();
    assert_eq!((selected.replica(), selected.address()), (R1, Some(address(1))));

    dataplane.apply(routing_tables(&[(2, address(2))])).await;
    assert_eq!(traffic(&dataplane).in_flight[&R1].requests, 1, "a drain has to wait for it");
    assert_eq!(dataplane.services().choose(&test_service_name(), &[]).unwrap().replica(), R2);

    // A replica that returns to the tables before the request finishes is the same replica.
    dataplane.apply(routing_tables(&[(1, address(1))])).await;
    let again = dataplane.services().choose(&test_service_name(), &[]).unwrap();
    assert_eq!(traffic(&dataplane).in_flight[&R1].requests, 2);
    drop((selected, again));
    assert!(traffic(&dataplane).in_flight.is_empty());
}

#[tokio::test]
async fn an_avoided_or_ejected_replica_is_not_selected() {
    let dataplane = start_proxy(&[(1, address(1)), (2, address(2))]).await;
    let services = dataplane.services();
    let chosen = |avoid: &[ReplicaId]| services.choose(&test_service_name(), avoid).unwrap().replica();
    for _ in 0..20 {
        assert_eq!(chosen(&[R1]), R2);
        assert_eq!(chosen(&[R2]), R1);
    }

    let refused = services.choose(&test_service_name(), &[R2]).unwrap();
    let _equal_load = services.choose(&test_service_name(), &[R1]).unwrap();
    wait_until("the replica is ejected", || {
        (0..3).for_each(|_| refused.record_connect_failure(&io::ErrorKind::ConnectionRefused.into()));
        (0..20).all(|_| chosen(&[]) == R2)
    })
    .await;

    refused.record_success();
    let mut seen = orca_model::collections::SortedSet::new();
    wait_until("both get requests", || {
        seen.insert(chosen(&[]));
        seen.len() == 2
    })
    .await;
}

#[tokio::test]
async fn the_less_loaded_of_two_replicas_gets_more_requests() {
    let dataplane = start_proxy(&[(1, address(1)), (2, address(2))]).await;
    let services = dataplane.services();
    let _held: Vec<_> = (0..500).map(|_| services.choose(&test_service_name(), &[R2]).unwrap()).collect();
    let to_second = (0..400).filter(|_| services.choose(&test_service_name(), &[]).unwrap().replica() == R2).count();
    // 300 are expected, and 200 if load were ignored; either way 250 is five deviations away.
    assert!(to_second > 250, "{to_second} of 400");
}

#[tokio::test]
async fn tcp_connections_and_udp_flows_have_their_own_counters_and_also_count_as_requests() {
    let dataplane = start_proxy(&[(1, address(1))]).await;
    let services = dataplane.services();
    let l4 = |channel| services.choose_l4(&test_service_name(), &[], channel).unwrap();
    let open = (
        services.choose(&test_service_name(), &[]),
        l4(Channel::Stream),
        services.begin_in_flight(R1),
        l4(Channel::Datagrams),
    );
    assert_eq!(traffic(&dataplane).in_flight[&R1], InFlight { requests: 4, upgraded: 0, connections: 2, flows: 1 });
    drop(open);
    assert!(traffic(&dataplane).in_flight.is_empty());
}

#[tokio::test]
async fn a_connection_waits_longer_than_a_request_only_during_a_replacement() {
    let dataplane = start_proxy(&[]).await;
    for (hold_secs, request, connection) in [(None, 2, 2), (Some(10), 10, 60), (Some(0), 0, 0)] {
        let hold = hold_secs.map(Duration::from_secs);
        dataplane.apply(Arc::new(tables_with_upstream(Upstream { hold, ..upstream(&[]) }))).await;
        let services = dataplane.services();
        let held =
            (services.hold(&test_service_name()).as_secs(), services.hold_connection(&test_service_name()).as_secs());
        assert_eq!(held, (request, connection), "{hold_secs:?}");
    }
}

#[tokio::test]
async fn a_module_caller_gets_a_local_replica_regardless_of_its_load() {
    let dataplane = start_proxy(&[]).await;
    let mut both = upstream(&[(1, address(1)), (2, address(2))]);
    both.backends[0].location = BackendLocation::Module;
    both.backends[1].location = BackendLocation::Remote(NodeId(2));
    dataplane.apply(Arc::new(tables_with_upstream(both))).await;
    let services = dataplane.services();
    let busy: Vec<_> = (0..20).map(|_| services.choose_local(&test_service_name(), &[]).unwrap()).collect();
    assert!(busy.iter().all(|selected| selected.replica() == R1));
    assert_eq!(services.choose(&test_service_name(), &[]).unwrap().replica(), R2, "other callers use both nodes");
}

#[tokio::test]
async fn a_service_without_replicas_resolves_but_has_no_selection() {
    let dataplane = start_proxy(&[]).await;
    let services = dataplane.services();
    assert_eq!(services.resolve(&test_service_name(), &test_service_name().project), Some(test_service_name()));
    assert!(services.choose(&test_service_name(), &[]).is_none());
    assert_eq!(services.resolve(&"shop/other".parse().unwrap(), &test_service_name().project), None);
}

#[tokio::test]
async fn an_alias_resolves_only_within_its_project() {
    let dataplane = start_proxy(&[]).await;
    let alias: ServiceName = "shop/www".parse().unwrap();
    let blog = Label::new("blog").unwrap();
    let mut internal = upstream(&[]);
    internal.endpoint.internal = true;
    let mut tables = tables_with_upstream(internal);
    tables.aliases.insert(alias.clone(), test_service_name());
    dataplane.apply(Arc::new(tables)).await;
    let services = dataplane.services();
    assert_eq!(services.resolve(&alias, &alias.project), Some(test_service_name()));
    assert_eq!(
        (services.resolve(&alias, &blog), services.resolve(&test_service_name(), &blog)),
        (None, Some(test_service_name()))
    );
}

#[tokio::test]
async fn a_replica_without_a_port_receives_connections_but_no_requests() {
    let dataplane = start_dataplane(1, Limits { hold_time_max: Duration::ZERO, ..test_limits() });
    dataplane.apply(routing_tables(&[(1, ([127, 0, 0, 1], 0).into())])).await;
    let services = dataplane.services();
    assert!(services.choose(&test_service_name(), &[]).is_none());
    assert!(services.choose_l4(&test_service_name(), &[], Channel::Stream).is_some());
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 503);
}
