//! How long instances run: after their client has left, after their response, in streams and during a stop.

use super::*;

/// The module's requests are counted in the returned proxy.
async fn start(fixture: &Fixture, bytes: Bytes, timeout: Duration) -> (Module, DataPlane) {
    let proxy = proxy(&[]).await;
    let module = fixture.module(bytes, |config| {
        // `in_flight` counts the requests of this replica.
        config.replica = ReplicaId(1);
        config.services = proxy.services();
        config.limits.timeout = timeout;
    });
    (module.await, proxy)
}

fn terminations(proxy: &DataPlane) -> u64 {
    proxy.traffic(Timestamp(0)).services.values().map(|service| service.total().terminated).sum()
}

#[tokio::test]
async fn a_handler_runs_to_its_end_after_its_client_has_left() {
    let fixture = Fixture::new();
    let (module, proxy) = start(&fixture, system(), WAIT_TIMEOUT).await;

    tokio::select! {
        biased;
        () = fixture.wait_for_log_line("started") => {}
        result = module.call(get("/slow?1000"), None) => drop(result),
    }
    fixture.wait_for_log_line("finished").await;
    wait_for_in_flight(&proxy, 0).await;
    assert_eq!(terminations(&proxy), 0);
}

#[tokio::test]
async fn a_stop_waits_for_the_work_after_a_response() {
    for bytes in [system(), concurrent()] {
        let fixture = Fixture::new();
        let (module, proxy) = start(&fixture, bytes, WAIT_TIMEOUT).await;
        assert_eq!(fetch(&module, "/later?300").await.1, "accepted");

        module.stop(WAIT_TIMEOUT).await;
        fixture.wait_for_log_line("finished").await;
        assert_eq!((in_flight(&proxy), terminations(&proxy)), (0, 0));
    }
}

#[tokio::test]
async fn work_after_a_response_is_in_flight_and_its_termination_is_logged_and_counted() {
    for bytes in [system(), concurrent()] {
        let fixture = Fixture::new();
        let (module, proxy) = start(&fixture, bytes, Duration::from_secs(600)).await;
        fetch(&module, "/later?500000").await;
        assert_eq!(in_flight(&proxy), 1);

        module.stop(Duration::ZERO).await;
        fixture.wait_for_log_line("an instance was terminated after its response: the replica is stopping").await;
        assert_eq!((in_flight(&proxy), terminations(&proxy)), (0, 1));
    }
}

#[tokio::test]
async fn an_abandoned_instance_is_terminated_at_its_timeout() {
    for bytes in [probe(), concurrent()] {
        let fixture = Fixture::new();
        let (module, proxy) = start(&fixture, bytes, Duration::from_millis(300)).await;
        assert!(futures_util::poll!(Box::pin(module.call(get("/loop"), None))).is_pending());

        fixture.wait_for_log_line("terminated after its client had left: the module took longer than 300ms").await;
        wait_until_idle(&module).await;
        assert_eq!(terminations(&proxy), 1);
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn an_active_stream_outlasts_the_timeout_but_not_the_cpu_limit() {
    let fixture = Fixture::new();
    let (module, _proxy) = start(&fixture, system(), Duration::from_secs(2)).await;
    let spinning = async { module.call(get("/spin"), None).await.unwrap().into_body().collect().await.map(drop) };

    let ((_, streamed), spun) = tokio::join!(fetch(&module, "/stream?60"), spinning);
    assert_eq!(streamed, ".".repeat(60));
    assert!(spun.is_err());
    fixture.wait_for_log_line("terminated during its response: the module used more than 4s of CPU time").await;

    let usage = module.take_usage_sample();
    assert!(usage.cpu_time > Duration::from_secs(4), "{usage:?}");
    assert!(usage.memory > module.0.component.size(), "{usage:?}");
}

#[tokio::test]
async fn a_stream_without_a_reader_gets_an_error() {
    let fixture = Fixture::new();
    let (module, proxy) = start(&fixture, system(), Duration::from_secs(600)).await;
    drop(module.call(get("/stream?100000"), None).await.unwrap());

    fixture.wait_for_log_line("trap").await;
    wait_for_in_flight(&proxy, 0).await;
}

#[tokio::test]
async fn a_wasi_0_3_component_serves_beside_one_for_0_2_and_is_cached() {
    let fixture = Fixture::new();
    let older = fixture.probe(|_| {}).await;
    let module = fixture.module(concurrent(), |_| {}).await;
    assert_eq!(fetch(&module, "/a?b").await.1, "http://shop.example/a?b");
    assert_eq!(fetch(&older, "/version").await.1, "1");

    let content = "0123456789".repeat(100_000);
    let upload = get("/echo").map(|_| Body::from_bytes(content.clone()));
    assert!(text(module.call(upload, None).await.unwrap()).await == content);

    // A fast module runs on the calling thread, in an instance that was created in advance.
    for _ in 0..3 {
        wait_until_idle(&module).await;
        mark_fast(&module);
        module.0.create_spare();
        assert_eq!(fetch(&module, "/").await.1, "http://shop.example/");
    }
    assert!(second_engine(&fixture).cached(&module_digest(&concurrent())).is_some());
}
