//! Tests the samples of requests on which the diagnosis rests.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use orca_dataplane::RequestTrace;
use orca_model::id::{ReplicaId, Revision};
use orca_model::report::requests::{RedirectTarget, RequestPath};
use orca_model::time::Timestamp;

use super::fixtures::*;

#[tokio::test]
async fn each_request_is_sampled_once_with_its_replica_status_and_path() {
    let replica = spawn_http_server(|request| async move {
        let status: u16 = request.uri().query().unwrap().parse().unwrap();
        Response::builder().status(status).header("location", "/loop?302").body(Full::new(Bytes::new())).unwrap()
    })
    .await;
    let dataplane = start_proxy(&[(7, replica)]).await;

    let mut client = Client::connect(&dataplane).await;
    for target in ["/?200", "/orders/17?500", "/loop?302"] {
        client.get(target).await;
    }
    let name = test_service_name();
    wait_until("all are counted", || traffic(&dataplane).total(&name).requests == 3).await;

    let samples = dataplane.take_request_samples([&name], Timestamp(1_000_000));
    let [(source, sample)] = &samples[..] else { panic!("{samples:?}") };
    assert_eq!(source.replica, Some((ReplicaId(7), Revision(7))));
    assert_eq!((sample.counts.statuses, sample.counts.waits.total()), ([0, 1, 1, 0, 1], 3));

    let to_itself = Some(RedirectTarget::SameHost(RequestPath::new(b"/loop").fingerprint()));
    let requests = sample.latest.iter().map(|request| (request.path.as_str(), request.status, request.redirect));
    assert_eq!(
        requests.collect::<Vec<_>>(),
        [("/", Some(200), None), ("/orders/*", Some(500), None), ("/loop", Some(302), to_itself)]
    );
    assert!(dataplane.take_request_samples([&name], Timestamp(1_000_000)).is_empty());
}

#[tokio::test]
async fn a_call_that_bypasses_the_proxy_is_sampled() {
    let dataplane = start_proxy(&[(7, unused_address())]).await;
    let trace = RequestTrace::new(&Request::get("/pay?card=1").body(()).unwrap());
    dataplane.services().choose(&test_service_name(), &[]).unwrap().count(&trace, None);

    let samples = dataplane.take_request_samples([], Timestamp(1_000_000));
    let [(source, sample)] = &samples[..] else { panic!("{samples:?}") };
    assert_eq!((&source.service, source.replica), (&test_service_name(), Some((ReplicaId(7), Revision(7)))));
    assert_eq!((sample.latest[0].path.as_str(), sample.latest[0].status), ("/pay", Some(502)));
}
