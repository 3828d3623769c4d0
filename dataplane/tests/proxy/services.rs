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

use crate::world::*;

const R1: ReplicaId = ReplicaId(1);
const R2: ReplicaId = ReplicaId(2);

fn address(last: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, last], 80))
}

#[tokio::test]
async fn a_selection_stays_in_flight_across_table_changes_until_it_is_dropped() {
    let plane = proxy(&[(1, address(1))]).await;
    let selected = plane.services().choose(&service(), &[]).unwrap();
    assert_eq!((selected.replica(), selected.address()), (R1, Some(address(1))));

    plane.apply(tables(&[(2, address(2))])).await;
    assert_eq!(traffic(&plane).in_flight[&R1].requests, 1, "a drain has to wait for it");
    assert_eq!(plane.services().choose(&service(), &[]).unwrap().replica(), R2);

    // A replica that returns to the tables before the request finishes is the same replica.
    plane.apply(tables(&[(1, address(1))])).await;
    let again = plane.services().choose(&service(), &[]).unwrap();
    assert_eq!(traffic(&plane).in_flight[&R1].requests, 2);
    drop((selected, again));
    assert!(traffic(&plane).in_flight.is_empty());
}

#[tokio::test]
async fn an_avoided_or_ejected_replica_is_not_selected() {
    let plane = proxy(&[(1, address(1)), (2, address(2))]).await;
    let services = plane.services();
    let chosen = |avoid: &[ReplicaId]| services.choose(&service(), avoid).unwrap().replica();
    for _ in 0..20 {
        assert_eq!(chosen(&[R1]), R2);
        assert_eq!(chosen(&[R2]), R1);
    }

    let refused = services.choose(&service(), &[R2]).unwrap();
    let _equal_load = services.choose(&service(), &[R1]).unwrap();
    until("the replica is ejected", || {
        (0..3).for_each(|_| refused.refused(&io::ErrorKind::ConnectionRefused.into()));
        (0..20).all(|_| chosen(&[]) == R2)
    })
    .await;

    refused.succeeded();
    let mut seen = std::collections::BTreeSet::new();
    until("both get requests", || {
        seen.insert(chosen(&[]));
        seen.len() == 2
    })
    .await;
}

#[tokio::test]
async fn the_less_loaded_of_two_gets_more() {
    let plane = proxy(&[(1, address(1)), (2, address(2))]).await;
    let services = plane.services();
    let _held: Vec<_> = (0..500).map(|_| services.choose(&service(), &[R2]).unwrap()).collect();
    let to_second = (0..400).filter(|_| services.choose(&service(), &[]).unwrap().replica() == R2).count();
    // 300 are expected, and 200 if load were ignored; either way 250 is five deviations away.
    assert!(to_second > 250, "{to_second} of 400");
}

#[tokio::test]
async fn connections_and_flows_are_reported_separately_and_as_part_of_requests() {
    let plane = proxy(&[(1, address(1))]).await;
    let services = plane.services();
    let l4 = |channel| services.choose_l4(&service(), &[], channel).unwrap();
    let open = (services.choose(&service(), &[]), l4(Channel::Stream), services.board(R1), l4(Channel::Datagrams));
    assert_eq!(traffic(&plane).in_flight[&R1], InFlight { requests: 4, upgraded: 0, connections: 2, flows: 1 });
    drop(open);
    assert!(traffic(&plane).in_flight.is_empty());
}

#[tokio::test]
async fn a_connection_waits_longer_than_a_request_only_during_a_replacement() {
    let plane = proxy(&[]).await;
    for (hold_secs, request, connection) in [(None, 2, 2), (Some(10), 10, 60), (Some(0), 0, 0)] {
        let hold = hold_secs.map(Duration::from_secs);
        plane.apply(Arc::new(tables_with(Upstream { hold, ..upstream(&[]) }))).await;
        let services = plane.services();
        let held = (services.hold(&service()).as_secs(), services.hold_connection(&service()).as_secs());
        assert_eq!(held, (request, connection), "{hold_secs:?}");
    }
}

#[tokio::test]
async fn a_caller_of_modules_gets_a_local_replica_however_busy_it_is() {
    let plane = proxy(&[]).await;
    let mut both = upstream(&[(1, address(1)), (2, address(2))]);
    both.backends[0].reach = BackendLocation::Module;
    both.backends[1].reach = BackendLocation::Remote(NodeId(2));
    plane.apply(Arc::new(tables_with(both))).await;
    let services = plane.services();
    let busy: Vec<_> = (0..20).map(|_| services.choose_local(&service(), &[]).unwrap()).collect();
    assert!(busy.iter().all(|selected| selected.replica() == R1));
    assert_eq!(services.choose(&service(), &[]).unwrap().replica(), R2, "other callers use both nodes");
}

#[tokio::test]
async fn a_service_without_replicas_resolves_but_has_no_selection() {
    let plane = proxy(&[]).await;
    let services = plane.services();
    assert_eq!(services.resolve(&service(), &service().project), Some(service()));
    assert!(services.choose(&service(), &[]).is_none());
    assert_eq!(services.resolve(&"shop/other".parse().unwrap(), &service().project), None);
}

#[tokio::test]
async fn an_alias_resolves_only_within_its_project() {
    let plane = proxy(&[]).await;
    let alias: ServiceName = "shop/www".parse().unwrap();
    let blog = Label::new("blog").unwrap();
    let mut internal = upstream(&[]);
    internal.endpoint.internal = true;
    let mut tables = tables_with(internal);
    tables.aliases.insert(alias.clone(), service());
    plane.apply(Arc::new(tables)).await;
    let services = plane.services();
    assert_eq!(services.resolve(&alias, &alias.project), Some(service()));
    assert_eq!((services.resolve(&alias, &blog), services.resolve(&service(), &blog)), (None, Some(service())));
}

#[tokio::test]
async fn a_replica_without_a_port_receives_connections_but_no_requests() {
    let plane = start(1, Limits { hold_time_max: Duration::ZERO, ..limits() });
    plane.apply(tables(&[(1, ([127, 0, 0, 1], 0).into())])).await;
    let services = plane.services();
    assert!(services.choose(&service(), &[]).is_none());
    assert!(services.choose_l4(&service(), &[], Channel::Stream).is_some());
    assert_eq!(Client::connect(&plane).await.get("/").await.status, 503);
}
