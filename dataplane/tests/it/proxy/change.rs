//! Tests that no request is lost while routing tables, replicas and whole proxies are replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use orca_model::id::{ReplicaId, Revision};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fixtures::*;

/// Clients that send requests continuously until stopped. Half of them use a new connection each time.
struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<tokio::task::JoinHandle<(u64, Vec<String>)>>,
}

impl Load {
    fn start(address: std::net::SocketAddr, keep_alive_count: usize, closing_count: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn_client = |keep_alive| tokio::spawn(Load::run_client(address, keep_alive, Arc::clone(&stop)));
        let clients = (0..keep_alive_count)
            .map(|_| spawn_client(true))
            .chain((0..closing_count).map(|_| spawn_client(false)))
            .collect();

        Load { stop, clients }
    }

    /// Sends requests until `stop` is set. Returns their number and the failures.
    async fn run_client(address: std::net::SocketAddr, keep_alive: bool, stop: Arc<AtomicBool>) -> (u64, Vec<String>) {
        let mut sent = 0;
        let mut failures = Vec::new();
        let mut idle: Option<Client> = None;

        while !stop.load(Ordering::SeqCst) {
            let mut client = match idle.take() {
                Some(client) => client,
                None => match Client::connect_to(address).await {
                    Ok(client) => client,
                    Err(error) => {
                        failures.push(error.to_string());
                        continue;
                    }
                },
            };

            let close = if keep_alive { "" } else { "Connection: close\r\n" };
            client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{close}\r\n")).await;
            sent += 1;

            match client.read_reply().await {
                Ok(reply) if reply.status == 200 => {
                    // A server may close a connection after a response that announces it.
                    if keep_alive && reply.header("connection") != Some("close") {
                        idle = Some(client);
                    }
                }
                Ok(reply) => failures.push(format!("{} {}", reply.status, reply.text())),
                Err(error) => failures.push(error.to_string()),
            }
        }

        (sent, failures)
    }

    /// Returns the number of requests sent. Each must have received a response.
    async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::SeqCst);
        let mut total = 0;
        for client in self.clients {
            let (sent, failures) = client.await.unwrap();
            assert!(failures.is_empty(), "{} of {sent} failed: {:?}", failures.len(), failures.first());
            total += sent;
        }
        total
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_changes_under_load_lose_nothing_and_take_effect_when_acknowledged() {
    let one = spawn_named_server("one").await;
    let two = spawn_named_server("two").await;

    let dataplane = start_dataplane(2, test_limits());
    dataplane.apply(routing_tables(&[(1, one)])).await;
    let load = Load::start(dataplane.addresses()[0], 4, 4);
    let mut probes = 0;
    let mut persistent = Client::connect(&dataplane).await;

    for change in 0..50 {
        let (number, address, name) = if change % 2 == 0 { (2, two, "two") } else { (1, one, "one") };
        dataplane.apply(routing_tables(&[(number, address)])).await;
        // The new tables apply to both an old and a new connection, and the removed replica soon has no requests in
        // flight.
        for client in [&mut persistent, &mut Client::connect(&dataplane).await] {
            assert_eq!(client.get("/").await.text(), name, "after change {change}");
            probes += 1;
        }
        let old = ReplicaId(3 - number);
        wait_until("the old replica has no request in flight", || !traffic(&dataplane).in_flight.contains_key(&old))
            .await;
    }

    let sent = load.stop().await + probes;
    let total = traffic(&dataplane).services[&test_service_name()].total();
    assert_eq!((total.requests, total.statuses[1], total.interrupted), (sent, sent, 0));
    let revisions = &traffic(&dataplane).services[&test_service_name()].revisions;
    assert!(revisions[&Revision(1)].requests > 0 && revisions[&Revision(2)].requests > 0);
}

#[tokio::test]
async fn a_request_is_held_until_a_replica_is_available() {
    let dataplane = start_proxy(&[]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi").await;
    let mut other = Client::connect(&dataplane).await;
    other.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    // The first table has a replica that is not listening yet, and the second has one that responds.
    dataplane.apply(routing_tables(&[(1, unused_address())])).await;
    dataplane.apply(routing_tables(&[(2, spawn_named_server("two").await)])).await;
    assert_eq!(client.read_reply().await.unwrap().text(), "two");
    assert_eq!(other.read_reply().await.unwrap().text(), "two");
}

#[tokio::test]
async fn a_replica_that_restarts_at_its_address_loses_nothing() {
    let socket = bound_socket();

    let dataplane = start_proxy(&[(1, socket.local_addr().unwrap())]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("the request waits", || dataplane.held() == 1).await;
    let listener = socket.listen(1).unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        while read_head(&mut stream).await.is_some() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nback").await.unwrap();
        }
    });
    assert_eq!(client.read_reply().await.unwrap().text(), "back");
}

#[tokio::test]
async fn waiting_for_a_replica_ends_with_503_and_is_bounded() {
    let limits = Limits { hold_time_max: Duration::from_millis(200), held_max: 1, ..test_limits() };

    let dataplane = start_dataplane(1, limits);
    dataplane.apply(routing_tables(&[(1, unused_address())])).await;
    let mut first = Client::connect(&dataplane).await;
    first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("the first waits", || dataplane.held() == 1).await;

    let mut second = Client::connect(&dataplane).await;
    let reply = second.get("/").await;
    assert_eq!(reply.status, 503, "it is rejected immediately, because one request is already held");
    assert_eq!(traffic(&dataplane).refused["hold_limit"], 1);
    let reply = first.read_reply().await.unwrap();
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("is not accepting connections"), "{}", reply.text());
    assert_eq!(dataplane.held(), 0);
    let service = &traffic(&dataplane).services[&test_service_name()];
    assert_eq!((service.unserved.requests, service.total().requests), (2, 2));
}

#[tokio::test]
async fn a_held_request_frees_its_slot_when_it_is_forwarded() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                released.wait_for(|release| *release).await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
            }
        }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { held_max: 1, hold_time_max: DEADLINE, ..test_limits() });
    dataplane.apply(routing_tables(&[])).await;
    let mut first = Client::connect(&dataplane).await;
    first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it waits for a replica", || dataplane.held() == 1).await;
    dataplane.apply(routing_tables(&[(1, address)])).await;
    wait_until("it waits for a response", || dataplane.held() == 0).await;
    dataplane.apply(routing_tables(&[])).await;

    let mut second = Client::connect(&dataplane).await;
    second.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("another waits in its place", || dataplane.held() == 1).await;
    dataplane.apply(routing_tables(&[(1, address)])).await;
    release.send(true).unwrap();
    assert_eq!((first.read_reply().await.unwrap().text(), second.read_reply().await.unwrap().text()), ("ok", "ok"));
}

/// Sends ten requests while the service has no replica, and then adds this one.
async fn send_held_requests(dataplane: &DataPlane, replica: std::net::SocketAddr) -> Vec<Client> {
    dataplane.apply(routing_tables(&[])).await;
    let mut clients = Vec::new();
    for number in 1..=10 {
        let mut client = Client::connect(dataplane).await;
        client.send(format!("GET /{number} HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        wait_until("it waits", || dataplane.held() == number).await;
        clients.push(client);
    }
    dataplane.apply(routing_tables(&[(1, replica)])).await;
    clients
}

#[tokio::test]
async fn held_requests_are_released_gradually_in_arrival_order() {
    let release = Arc::new(tokio::sync::Semaphore::new(0));
    let (arrivals, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let address = spawn_tcp_server({
        let release = Arc::clone(&release);
        move |mut stream| {
            let release = Arc::clone(&release);
            let arrivals = arrivals.clone();
            async move {
                while let Some(head) = read_head(&mut stream).await {
                    arrivals.send(head.split(' ').nth(1).unwrap()[1..].parse::<usize>().unwrap()).unwrap();
                    release.acquire().await.unwrap().forget();
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
                }
            }
        }
    })
    .await;

    let limits = Limits { paced_max: 3, paced_time_max: DEADLINE * 10, hold_time_max: DEADLINE * 10, ..test_limits() };

    let dataplane = start_dataplane(1, limits);
    let clients = send_held_requests(&dataplane, address).await;
    let mut order = Vec::new();

    for ended in 0..10 {
        let released_count = 10.min(ended + 3);
        while order.len() < released_count {
            order.push(arrived.recv().await.unwrap());
        }
        let flight = || traffic(&dataplane).in_flight[&ReplicaId(1)].requests as usize;
        wait_until("no further request is released", || {
            (flight(), dataplane.held()) == (released_count - ended, 10 - released_count)
        })
        .await;
        release.add_permits(1);
        wait_until("one request is complete", || {
            traffic(&dataplane).services[&test_service_name()].total().requests as usize == ended + 1
        })
        .await;
    }

    // Requests released in the same round may be reordered.
    order.iter().enumerate().for_each(|(position, number)| assert!(number.abs_diff(position + 1) < 3, "{order:?}"));
    for mut client in clients {
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn slow_responses_do_not_block_the_release_of_held_requests() {
    let barrier = Arc::new(tokio::sync::Barrier::new(10));
    let address = spawn_tcp_server(move |mut stream| {
        let barrier = Arc::clone(&barrier);
        async move {
            while read_head(&mut stream).await.is_some() {
                barrier.wait().await;
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
            }
        }
    })
    .await;

    let dataplane = start_dataplane(1, Limits { paced_max: 3, hold_time_max: DEADLINE * 10, ..test_limits() });
    for mut client in send_held_requests(&dataplane, address).await {
        assert_eq!(client.read_reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn a_half_closed_client_is_not_held_for_a_whole_replacement() {
    let dataplane = start_dataplane(1, Limits { hold_time_max: Duration::from_millis(200), ..test_limits() });
    let mut replacing = upstream(&[]);
    replacing.hold = Some(DEADLINE * 10);
    dataplane.apply(Arc::new(tables_with_upstream(replacing))).await;
    let request = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let mut waiting = Client::connect(&dataplane).await;
    waiting.send(request).await;
    let mut ended = Client::connect(&dataplane).await;
    ended.send(request).await;
    wait_until("both wait", || dataplane.held() == 2).await;

    ended.stream.shutdown().await.unwrap();
    assert_eq!(ended.read_reply().await.unwrap().status, 503);
    assert_eq!(dataplane.held(), 1);
    dataplane.apply(routing_tables(&[(1, spawn_named_server("one").await)])).await;
    assert_eq!(waiting.read_reply().await.unwrap().text(), "one");
}

#[tokio::test]
async fn a_request_keeps_its_hold_when_the_new_replica_refuses_the_first_connection() {
    let dataplane = start_dataplane(1, Limits { hold_time_max: Duration::from_millis(50), ..test_limits() });
    let mut replacing = upstream(&[]);
    replacing.hold = Some(DEADLINE * 10);
    dataplane.apply(Arc::new(tables_with_upstream(replacing))).await;
    let mut waiting = Client::connect(&dataplane).await;
    waiting.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it waits", || dataplane.held() == 1).await;

    dataplane.apply(routing_tables(&[(1, unused_address())])).await;
    let later = Client::connect(&dataplane).await.get("/").await;
    assert_eq!(later.status, 503, "a request that arrives after the replacement has the default hold");
    assert_eq!(dataplane.held(), 1);

    dataplane.apply(routing_tables(&[(2, spawn_named_server("two").await)])).await;
    assert_eq!(waiting.read_reply().await.unwrap().text(), "two");
}

#[tokio::test]
async fn a_503_during_a_replica_replacement_states_that_reason() {
    let dataplane = start_proxy(&[]).await;
    let mut replacing = upstream(&[]);
    replacing.hold = Some(Duration::ZERO);
    dataplane.apply(Arc::new(tables_with_upstream(replacing))).await;
    let reply = Client::connect(&dataplane).await.get("/").await;
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("shop/web is being replaced"), "{}", reply.text());
}

#[tokio::test]
async fn one_dead_replica_of_two_fails_no_request() {
    let dataplane = start_proxy(&[(1, unused_address()), (2, spawn_named_server("two").await)]).await;
    let mut client = Client::connect(&dataplane).await;
    for _ in 0..50 {
        let reply = client.get("/").await;
        assert_eq!((reply.status, reply.text()), (200, "two"));
    }
}

#[tokio::test]
async fn idle_connections_to_a_removed_replica_are_closed_immediately() {
    let ended = Counter::default();
    let address = spawn_tcp_server({
        let ended = ended.clone();
        move |mut stream| {
            let ended = ended.clone();
            async move {
                while read_head(&mut stream).await.is_some() {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
                }
                ended.add(1);
            }
        }
    })
    .await;

    // Rule out expiry as the cause.
    let dataplane = start_dataplane(1, Limits { replica_idle_time_max: Duration::from_secs(3600), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, address)])).await;
    assert_eq!(Client::connect(&dataplane).await.get("/").await.status, 200);
    assert_eq!(ended.get(), 0);
    dataplane.apply(routing_tables(&[])).await;
    wait_until("its connection ends", || ended.get() == 1).await;
}

#[tokio::test]
async fn a_post_is_not_sent_on_a_connection_that_the_replica_may_be_closing() {
    // The keep-alive timeout of this replica expires just as the second request of a connection arrives.
    let address = spawn_tcp_server(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        read_head(&mut stream).await;
    })
    .await;
    for (replica_idle_time_unretried_max, second) in [(Duration::ZERO, 200), (Duration::from_secs(3600), 502)] {
        let replica_idle_time_max = Duration::from_secs(3600);

        let dataplane =
            start_dataplane(1, Limits { replica_idle_time_max, replica_idle_time_unretried_max, ..test_limits() });
        dataplane.apply(routing_tables(&[(1, address)])).await;
        let mut client = Client::connect(&dataplane).await;
        for status in [200, second] {
            client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").await;
            assert_eq!(client.read_reply().await.unwrap().status, status);
        }
    }
}

#[tokio::test]
async fn a_replica_with_a_new_address_gets_no_request_at_its_old_one() {
    // Another server now responds at the replica's old address.
    let old = spawn_named_server("another").await;
    let new = spawn_named_server("it").await;

    let dataplane = start_dataplane(1, Limits { replica_idle_time_max: Duration::from_secs(3600), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, old)])).await;
    let mut client = Client::connect(&dataplane).await;
    assert_eq!(client.get("/").await.text(), "another");
    dataplane.apply(routing_tables(&[(1, new)])).await;
    assert_eq!(client.get("/").await.text(), "it", "on a connection of its own");
}

#[tokio::test]
async fn a_connecting_request_is_not_sent_to_the_new_owner_of_the_address() {
    // Once its accept queue is full, this socket makes connections hang, like an unassigned address.
    let listener = bound_socket().listen(1).unwrap();
    let old = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(connected) = tokio::time::timeout(Duration::from_millis(500), TcpStream::connect(old)).await {
        queued.push(connected.unwrap());
    }

    let dataplane = start_dataplane(1, Limits { connect_time_max: Duration::from_secs(60), ..test_limits() });
    dataplane.apply(routing_tables(&[(1, old)])).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("the request is on its way", || {
        dataplane.traffic(Default::default()).in_flight.contains_key(&ReplicaId(1))
    })
    .await;

    dataplane.apply(routing_tables(&[(1, spawn_named_server("it").await)])).await;
    // The new owner of the old address now accepts all connections and responds to any request.
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                if read_head(&mut stream).await.is_some() {
                    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nanother").await.unwrap();
                }
            });
        }
    });
    assert_eq!(client.read_reply().await.unwrap().text(), "it");
}

#[tokio::test]
async fn a_canary_gets_its_share() {
    let dataplane = start_proxy(&[]).await;
    let mut both = upstream(&[(1, spawn_named_server("old").await), (2, spawn_named_server("new").await)]);
    both.backends[0].weight = 80;
    both.backends[1].weight = 20;
    dataplane.apply(Arc::new(tables_with_upstream(both))).await;
    let mut client = Client::connect(&dataplane).await;
    let mut new = 0;
    for _ in 0..500 {
        new += usize::from(client.get("/").await.text() == "new");
    }
    // 100 are expected; the chance to be this far off is less than one in a million.
    assert!((55..=150).contains(&new), "{new} of 500");
}

#[tokio::test]
async fn a_response_timeout_returns_504() {
    let address = spawn_tcp_server(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        let _ = stream.read_u8().await;
    })
    .await;

    let dataplane = start_proxy(&[]).await;
    let mut slow = upstream(&[(1, address)]);
    slow.response_timeout = Duration::from_millis(200);
    dataplane.apply(Arc::new(tables_with_upstream(slow))).await;
    let reply = Client::connect(&dataplane).await.get("/").await;
    assert_eq!(reply.status, 504);
    assert!(reply.text().contains("shop/web did not start to respond within 0.2 s (`response_timeout_secs`)"));
    assert_eq!(traffic(&dataplane).services[&test_service_name()].revisions[&Revision(1)].server_errors(), 1);
}

#[tokio::test]
async fn a_shutdown_completes_the_requests_in_flight() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                released.wait_for(|release| *release).await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate").await.unwrap();
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut idle = Client::connect(&dataplane).await;
    let mut busy = Client::connect(&dataplane).await;
    busy.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it is in flight", || traffic(&dataplane).in_flight.contains_key(&ReplicaId(1))).await;
    let proxy_address = dataplane.addresses()[0];
    let counted = dataplane.clone();

    let shutdown = tokio::spawn(dataplane.shutdown(DEADLINE));
    assert!(idle.read_until_closed().await.is_empty(), "an idle connection is closed");
    assert!(handover_counters(&counted).is_routing, "if its replica breaks off, the busy one may be given to another");
    assert!(TcpStream::connect(proxy_address).await.is_err(), "the listener is closed");

    release.send(true).unwrap();
    let reply = busy.read_reply().await.unwrap();
    assert_eq!((reply.text(), reply.header("connection")), ("late", Some("close")));
    shutdown.await.unwrap();

    let counters = handover_counters(&counted);
    assert!(counters.is_final && !counters.is_routing && counters.traffic.in_flight.is_empty(), "{counters:?}");
    let total = counters.traffic.services[&test_service_name()].total();
    assert_eq!((total.requests, total.interrupted), (1, 0));
}

#[tokio::test]
async fn a_response_that_has_promised_keep_alive_is_followed_by_one_that_announces_the_close() {
    let (dataplane, listener) = start_proxy_with_listener(test_limits()).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut replica = accept_request(&listener).await;
    replica.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na").await;
    client.stream.peek(&mut [0]).await.unwrap();

    // The response lasts until the idle connections have been closed.
    dataplane.suspend_keep_alive(true).await;
    let idle = Client::connect(&dataplane).await;
    assert_eq!(idle.stream.peek(&mut [0]).await.unwrap(), 0);
    replica.send("b").await;
    assert_eq!(client.read_reply().await.unwrap().header("connection"), None);

    let respond = async {
        read_head(&mut replica.stream).await;
        replica.send("HTTP/1.1 204 No Content\r\n\r\n").await;
    };
    let (reply, ()) = tokio::join!(client.get("/"), respond);
    assert_eq!((reply.status, reply.header("connection")), (204, Some("close")));
}

#[tokio::test]
async fn a_stopping_proxy_reports_its_requests_in_flight_and_when_it_stops_routing() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = spawn_tcp_server(move |mut stream| {
        let mut released = released.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\nhalf").await.unwrap();
                released.wait_for(|release| *release).await.unwrap();
                stream.write_all(b"half").await.unwrap();
            }
        }
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let _idle = Client::connect(&dataplane).await;
    let mut busy = Client::connect(&dataplane).await;
    // The response announces the close, so no request can follow it.
    dataplane.suspend_keep_alive(true).await;
    busy.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it is in flight", || traffic(&dataplane).in_flight.contains_key(&ReplicaId(1))).await;
    assert!(handover_counters(&dataplane).is_routing, "it accepts");

    let shutdown = tokio::spawn(dataplane.clone().shutdown(DEADLINE));
    wait_until("nothing is chosen any more", || !handover_counters(&dataplane).is_routing).await;
    let counters = handover_counters(&dataplane);
    assert_eq!((counters.is_final, counters.traffic.in_flight[&ReplicaId(1)].requests), (false, 1));

    release.send(true).unwrap();
    assert_eq!(busy.read_reply().await.unwrap().text(), "halfhalf");
    shutdown.await.unwrap();
    let counters = handover_counters(&dataplane);
    assert!(counters.is_final && counters.traffic.in_flight.is_empty(), "{counters:?}");
    assert_eq!(counters.traffic.services[&test_service_name()].total().requests, 1);
}

#[tokio::test]
async fn a_request_that_outlasts_the_grace_period_is_counted_as_cut() {
    let address = spawn_tcp_server(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;

    let dataplane = start_proxy(&[(1, address)]).await;
    let mut client = Client::connect(&dataplane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    wait_until("it is in flight", || traffic(&dataplane).in_flight.contains_key(&ReplicaId(1))).await;
    dataplane.clone().shutdown(Duration::from_millis(50)).await;
    assert!(client.read_reply().await.is_err());
    let total = traffic(&dataplane).services[&test_service_name()].total();
    assert_eq!((total.requests, total.interrupted), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_proxy_takes_over_from_another_without_losing_a_request() {
    let one = spawn_named_server("one").await;
    let old = start_dataplane(2, test_limits());
    old.apply(routing_tables(&[(1, one)])).await;
    let load = Load::start(old.addresses()[0], 2, 4);
    let mut dataplanes = vec![old];
    for _ in 0..5 {
        let old = dataplanes.pop().unwrap();
        let config = Config { workers: 2, limits: test_limits(), ..Default::default() };
        let new = DataPlane::start_with(config, old.listeners().unwrap(), Arc::new(NoModules)).unwrap();
        new.apply(routing_tables(&[(1, one)])).await;
        old.shutdown(DEADLINE).await;
        let mut probe = Client::connect(&new).await;
        assert_eq!(probe.get("/").await.status, 200);
        dataplanes.push(new);
    }
    assert!(load.stop().await > 0);
}
