//! Nothing is lost while tables, replicas and whole proxies change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use orca_model::id::{ReplicaId, Revision};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::world::*;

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
                None => match Client::to(address).await {
                    Ok(client) => client,
                    Err(error) => {
                        failures.push(error);
                        continue;
                    }
                },
            };

            let close = if keep_alive { "" } else { "Connection: close\r\n" };
            client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{close}\r\n")).await;
            sent += 1;

            match client.reply().await {
                Ok(reply) if reply.status == 200 => {
                    // A server may close a connection after a response that announces it.
                    if keep_alive && reply.header("connection") != Some("close") {
                        idle = Some(client);
                    }
                }
                Ok(reply) => failures.push(format!("{} {}", reply.status, reply.text())),
                Err(error) => failures.push(error),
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
    let one = named("one").await;
    let two = named("two").await;

    let plane = start(2, limits());
    plane.apply(tables(&[(1, one)])).await;
    let load = Load::start(plane.addresses()[0], 4, 4);
    let mut probes = 0;
    let mut persistent = Client::connect(&plane).await;

    for change in 0..50 {
        let (number, address, name) = if change % 2 == 0 { (2, two, "two") } else { (1, one, "one") };
        plane.apply(tables(&[(number, address)])).await;
        // This holds on both an old and a new connection, and the removed replica soon has no requests in flight.
        for client in [&mut persistent, &mut Client::connect(&plane).await] {
            assert_eq!(client.get("/").await.text(), name, "after change {change}");
            probes += 1;
        }
        let old = ReplicaId(3 - number);
        until("the old replica has no request in flight", || !traffic(&plane).in_flight.contains_key(&old)).await;
    }

    let sent = load.stop().await + probes;
    let total = traffic(&plane).services[&service()].total();
    assert_eq!((total.requests, total.statuses[1], total.cut), (sent, sent, 0));
    let revisions = &traffic(&plane).services[&service()].revisions;
    assert!(revisions[&Revision(1)].requests > 0 && revisions[&Revision(2)].requests > 0);
}

#[tokio::test]
async fn a_request_is_held_until_a_replica_is_available() {
    let plane = proxy(&[]).await;
    let mut client = Client::connect(&plane).await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi").await;
    let mut other = Client::connect(&plane).await;
    other.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    // The first table has a replica that is not listening yet, and the second has one that responds.
    plane.apply(tables(&[(1, unused_address().await)])).await;
    plane.apply(tables(&[(2, named("two").await)])).await;
    assert_eq!(client.reply().await.unwrap().text(), "two");
    assert_eq!(other.reply().await.unwrap().text(), "two");
}

#[tokio::test]
async fn a_replica_that_restarts_at_its_address_loses_nothing() {
    let address = unused_address().await;

    let plane = proxy(&[(1, address)]).await;
    let mut client = Client::connect(&plane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("the request waits", || plane.held() == 1).await;
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        while read_head(&mut stream).await.is_some() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nback").await.unwrap();
        }
    });
    assert_eq!(client.reply().await.unwrap().text(), "back");
}

#[tokio::test]
async fn waiting_for_a_replica_ends_with_503_and_is_bounded() {
    let limits = Limits { hold_time_max: Duration::from_millis(200), held_max: 1, ..limits() };

    let plane = start(1, limits);
    plane.apply(tables(&[(1, unused_address().await)])).await;
    let mut first = Client::connect(&plane).await;
    first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("the first waits", || plane.held() == 1).await;

    let mut second = Client::connect(&plane).await;
    let reply = second.get("/").await;
    assert_eq!(reply.status, 503, "it is rejected immediately, because one request is already held");
    let reply = first.reply().await.unwrap();
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("is not accepting connections"), "{}", reply.text());
    assert_eq!(plane.held(), 0);
    let service = &traffic(&plane).services[&service()];
    assert_eq!((service.unserved.requests, service.total().requests), (2, 2));
}

#[tokio::test]
async fn a_held_request_frees_its_slot_when_it_is_forwarded() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = raw(move |mut stream| {
        let mut released = released.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                released.wait_for(|release| *release).await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
            }
        }
    })
    .await;

    let plane = start(1, Limits { held_max: 1, hold_time_max: DEADLINE, ..limits() });
    plane.apply(tables(&[])).await;
    let mut first = Client::connect(&plane).await;
    first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("it waits for a replica", || plane.held() == 1).await;
    plane.apply(tables(&[(1, address)])).await;
    until("it waits for a response", || plane.held() == 0).await;
    plane.apply(tables(&[])).await;

    let mut second = Client::connect(&plane).await;
    second.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("another waits in its place", || plane.held() == 1).await;
    plane.apply(tables(&[(1, address)])).await;
    release.send(true).unwrap();
    assert_eq!((first.reply().await.unwrap().text(), second.reply().await.unwrap().text()), ("ok", "ok"));
}

/// Sends ten requests while the service has no replica, and then adds this one.
async fn send_held_requests(plane: &DataPlane, replica: std::net::SocketAddr) -> Vec<Client> {
    plane.apply(tables(&[])).await;
    let mut clients = Vec::new();
    for number in 1..=10 {
        let mut client = Client::connect(plane).await;
        client.send(format!("GET /{number} HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        until("it waits", || plane.held() == number).await;
        clients.push(client);
    }
    plane.apply(tables(&[(1, replica)])).await;
    clients
}

#[tokio::test]
async fn held_requests_are_released_gradually_in_arrival_order() {
    let release = Arc::new(tokio::sync::Semaphore::new(0));
    let (arrivals, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let address = raw({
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

    let limits = Limits { paced_max: 3, paced_time_max: DEADLINE * 10, hold_time_max: DEADLINE * 10, ..limits() };

    let plane = start(1, limits);
    let clients = send_held_requests(&plane, address).await;
    let mut order = Vec::new();

    for ended in 0..10 {
        let released_count = 10.min(ended + 3);
        while order.len() < released_count {
            order.push(arrived.recv().await.unwrap());
        }
        let flight = || traffic(&plane).in_flight[&ReplicaId(1)].requests as usize;
        until("no further request is released", || {
            (flight(), plane.held()) == (released_count - ended, 10 - released_count)
        })
        .await;
        release.add_permits(1);
        let done = || traffic(&plane).services[&service()].total().requests as usize == ended + 1;
        until("one request is complete", done).await;
    }

    // Requests released in the same round may be reordered.
    order.iter().enumerate().for_each(|(position, number)| assert!(number.abs_diff(position + 1) < 3, "{order:?}"));
    for mut client in clients {
        assert_eq!(client.reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn slow_responses_do_not_block_the_release_of_held_requests() {
    let barrier = Arc::new(tokio::sync::Barrier::new(10));
    let address = raw(move |mut stream| {
        let barrier = Arc::clone(&barrier);
        async move {
            while read_head(&mut stream).await.is_some() {
                barrier.wait().await;
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
            }
        }
    })
    .await;

    let plane = start(1, Limits { paced_max: 3, hold_time_max: DEADLINE * 10, ..limits() });
    for mut client in send_held_requests(&plane, address).await {
        assert_eq!(client.reply().await.unwrap().text(), "ok");
    }
}

#[tokio::test]
async fn a_half_closed_client_is_not_held_for_a_whole_replacement() {
    let plane = start(1, Limits { hold_time_max: Duration::from_millis(200), ..limits() });
    let mut replacing = upstream(&[]);
    replacing.hold = Some(DEADLINE * 10);
    plane.apply(Arc::new(tables_with(replacing))).await;
    let request = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let mut waiting = Client::connect(&plane).await;
    waiting.send(request).await;
    let mut ended = Client::connect(&plane).await;
    ended.send(request).await;
    until("both wait", || plane.held() == 2).await;

    ended.stream.shutdown().await.unwrap();
    assert_eq!(ended.reply().await.unwrap().status, 503);
    assert_eq!(plane.held(), 1);
    plane.apply(tables(&[(1, named("one").await)])).await;
    assert_eq!(waiting.reply().await.unwrap().text(), "one");
    // Another test covers a request that already has a replica, which gets its response however late.
}

#[tokio::test]
async fn a_503_during_a_replacement_names_the_replacement() {
    let plane = proxy(&[]).await;
    let mut replacing = upstream(&[]);
    replacing.hold = Some(Duration::ZERO);
    plane.apply(Arc::new(tables_with(replacing))).await;
    let reply = Client::connect(&plane).await.get("/").await;
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("shop/web is being replaced"), "{}", reply.text());
}

#[tokio::test]
async fn one_dead_replica_of_two_fails_no_request() {
    let plane = proxy(&[(1, unused_address().await), (2, named("two").await)]).await;
    let mut client = Client::connect(&plane).await;
    for _ in 0..50 {
        let reply = client.get("/").await;
        assert_eq!((reply.status, reply.text()), (200, "two"));
    }
}

#[tokio::test]
async fn idle_connections_to_a_removed_replica_are_closed_immediately() {
    let ended = Count::default();
    let address = raw({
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
    let plane = start(1, Limits { replica_idle_time_max: Duration::from_secs(3600), ..limits() });
    plane.apply(tables(&[(1, address)])).await;
    assert_eq!(Client::connect(&plane).await.get("/").await.status, 200);
    assert_eq!(ended.get(), 0);
    plane.apply(tables(&[])).await;
    until("its connection ends", || ended.get() == 1).await;
}

#[tokio::test]
async fn a_post_is_not_sent_on_a_connection_that_the_replica_may_be_closing() {
    // The keep-alive timeout of this replica expires just as the second request of a connection arrives.
    let address = raw(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        read_head(&mut stream).await;
    })
    .await;
    for (replica_idle_time_unretried_max, second) in [(Duration::ZERO, 200), (Duration::from_secs(3600), 502)] {
        let replica_idle_time_max = Duration::from_secs(3600);

        let plane = start(1, Limits { replica_idle_time_max, replica_idle_time_unretried_max, ..limits() });
        plane.apply(tables(&[(1, address)])).await;
        let mut client = Client::connect(&plane).await;
        for status in [200, second] {
            client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n").await;
            assert_eq!(client.reply().await.unwrap().status, status);
        }
    }
}

#[tokio::test]
async fn a_replica_with_a_new_address_gets_no_request_at_its_old_one() {
    // Another server now responds at the replica's old address.
    let old = named("another").await;
    let new = named("it").await;

    let plane = start(1, Limits { replica_idle_time_max: Duration::from_secs(3600), ..limits() });
    plane.apply(tables(&[(1, old)])).await;
    let mut client = Client::connect(&plane).await;
    assert_eq!(client.get("/").await.text(), "another");
    plane.apply(tables(&[(1, new)])).await;
    assert_eq!(client.get("/").await.text(), "it", "on a connection of its own");
}

#[tokio::test]
async fn a_connecting_request_is_not_sent_to_the_new_owner_of_the_address() {
    // Once its accept queue is full, this socket makes connections hang, like an unassigned address.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let old = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(connected) = tokio::time::timeout(Duration::from_millis(500), TcpStream::connect(old)).await {
        queued.push(connected.unwrap());
    }

    let plane = start(1, Limits { connect_time_max: Duration::from_secs(60), ..limits() });
    plane.apply(tables(&[(1, old)])).await;
    let mut client = Client::connect(&plane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("the request is on its way", || plane.traffic(Default::default()).in_flight.contains_key(&ReplicaId(1)))
        .await;

    plane.apply(tables(&[(1, named("it").await)])).await;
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
    assert_eq!(client.reply().await.unwrap().text(), "it");
}

#[tokio::test]
async fn a_canary_gets_its_share() {
    let plane = proxy(&[]).await;
    let mut both = upstream(&[(1, named("old").await), (2, named("new").await)]);
    both.backends[0].weight = 80;
    both.backends[1].weight = 20;
    plane.apply(Arc::new(tables_with(both))).await;
    let mut client = Client::connect(&plane).await;
    let mut new = 0;
    for _ in 0..500 {
        new += usize::from(client.get("/").await.text() == "new");
    }
    // 100 are expected; the chance to be this far off is less than one in a million.
    assert!((55..=150).contains(&new), "{new} of 500");
}

#[tokio::test]
async fn a_late_response_is_a_504() {
    let address = raw(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        let _ = stream.read_u8().await;
    })
    .await;

    let plane = proxy(&[]).await;
    let mut slow = upstream(&[(1, address)]);
    slow.response_timeout = Duration::from_millis(200);
    plane.apply(Arc::new(tables_with(slow))).await;
    let reply = Client::connect(&plane).await.get("/").await;
    assert_eq!(reply.status, 504);
    assert!(reply.text().contains("shop/web did not start to respond within 0.2 s (`response_timeout_secs`)"));
    assert_eq!(traffic(&plane).services[&service()].revisions[&Revision(1)].server_errors(), 1);
}

#[tokio::test]
async fn a_shutdown_completes_the_requests_in_flight() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = raw(move |mut stream| {
        let mut released = released.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                released.wait_for(|release| *release).await.unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate").await.unwrap();
            }
        }
    })
    .await;

    let plane = proxy(&[(1, address)]).await;
    let mut idle = Client::connect(&plane).await;
    let mut busy = Client::connect(&plane).await;
    busy.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("it is in flight", || traffic(&plane).in_flight.contains_key(&ReplicaId(1))).await;
    let proxy_address = plane.addresses()[0];
    let counted = plane.clone();

    let shutdown = tokio::spawn(plane.shutdown(DEADLINE));
    assert!(idle.rest().await.is_empty(), "an idle connection is closed");
    assert!(legacy(&counted).is_routing, "if its replica breaks off, the busy one may be given to another");
    assert!(TcpStream::connect(proxy_address).await.is_err(), "the listener is closed");

    release.send(true).unwrap();
    let reply = busy.reply().await.unwrap();
    assert_eq!((reply.text(), reply.header("connection")), ("late", Some("close")));
    shutdown.await.unwrap();

    let counters = legacy(&counted);
    assert!(counters.is_final && !counters.is_routing && counters.traffic.in_flight.is_empty(), "{counters:?}");
    let total = counters.traffic.services[&service()].total();
    assert_eq!((total.requests, total.cut), (1, 0));
}

#[tokio::test]
async fn a_stopping_proxy_reports_its_requests_and_the_end_of_replica_selection() {
    let (release, released) = tokio::sync::watch::channel(false);
    let address = raw(move |mut stream| {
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

    let plane = proxy(&[(1, address)]).await;
    let _idle = Client::connect(&plane).await;
    let mut busy = Client::connect(&plane).await;
    busy.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("it is in flight", || traffic(&plane).in_flight.contains_key(&ReplicaId(1))).await;
    assert!(legacy(&plane).is_routing, "it accepts");

    let shutdown = tokio::spawn(plane.clone().shutdown(DEADLINE));
    until("nothing is chosen any more", || !legacy(&plane).is_routing).await;
    let counters = legacy(&plane);
    assert_eq!((counters.is_final, counters.traffic.in_flight[&ReplicaId(1)].requests), (false, 1));

    release.send(true).unwrap();
    assert_eq!(busy.reply().await.unwrap().text(), "halfhalf");
    shutdown.await.unwrap();
    let counters = legacy(&plane);
    assert!(counters.is_final && counters.traffic.in_flight.is_empty(), "{counters:?}");
    assert_eq!(counters.traffic.services[&service()].total().requests, 1);
}

#[tokio::test]
async fn a_request_that_outlasts_the_grace_period_is_counted_as_cut() {
    let address = raw(|mut stream| async move {
        let _ = read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsome").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;

    let plane = proxy(&[(1, address)]).await;
    let mut client = Client::connect(&plane).await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    until("it is in flight", || traffic(&plane).in_flight.contains_key(&ReplicaId(1))).await;
    plane.clone().shutdown(Duration::from_millis(50)).await;
    assert!(client.reply().await.is_err());
    let total = traffic(&plane).services[&service()].total();
    assert_eq!((total.requests, total.cut), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_proxy_takes_over_from_another_without_losing_a_request() {
    let one = named("one").await;
    let old = start(2, limits());
    old.apply(tables(&[(1, one)])).await;
    let load = Load::start(old.addresses()[0], 2, 4);
    let mut planes = vec![old];
    for _ in 0..5 {
        let old = planes.pop().unwrap();
        let config = Config { workers: 2, limits: limits(), ..Default::default() };
        let new = DataPlane::start_with(config, old.listeners().unwrap(), Arc::new(NoModules)).unwrap();
        new.apply(tables(&[(1, one)])).await;
        old.shutdown(DEADLINE).await;
        let mut probe = Client::connect(&new).await;
        assert_eq!(probe.get("/").await.status, 200);
        planes.push(new);
    }
    assert!(load.stop().await > 0);
}
