//! The startup time of a module, and the overhead per request beyond the module's own work.
//!
//! `cargo bench -p orca-bench --bench wasm`. Prints rows of the table of `bench/figures.sh`; asserts nothing, as
//! machines differ.

#![expect(clippy::print_stdout, reason = "printing figures is what it does")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZero;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response};
use http_body_util::BodyExt as _;
use orca_dataplane::{Body, CallResult, Config, DataPlane, Modules, Services, WhenBusy};
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::resource::Memory;
use orca_model::route::{Absence, Backend, Reach, RouteKey, Tables, Upstream};
use orca_model::spec::ModuleLimits;
use orca_wasm::module_log::Logs;
use orca_wasm::{Compiler, Component, Engine, Module, ReplicaConfig, Replicas, runtime};

const COLD_STARTS: usize = 50;
const REQUESTS: usize = 2_000;
const AT_ONCE: usize = 16;
/// The time allowed for a proxy to finish its work after responding.
const REST: Duration = Duration::from_micros(300);
/// The argument that runs this binary as the benchmark client.
const CLIENT: &str = "client-of";

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    if let [_, role, module, native] = &arguments[..]
        && role == CLIENT
    {
        return client(module, native);
    }
    let directory = tempfile::tempdir().expect("a directory");
    run_on(1);
    let modules = runtime(NonZero::<usize>::MIN).expect("a runtime");
    let bytes =
        fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello/hello.wasm")).expect("the example");
    let bytes = bytes::Bytes::from(bytes);
    let digest = {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let logs = Logs::open(directory.path().join("logs"));
    let engine = || {
        Engine::new(directory.path().join("cache"), modules.handle().clone(), Memory(1 << 30), Compiler::Here)
            .expect("an engine")
    };
    let start = |engine: &Engine, component: &Component| {
        engine.start(
            component,
            ReplicaConfig {
                replica: ReplicaId(1),
                service: "hello/web".parse().expect("a name"),
                env: vec![("GREETING".to_owned(), "Hello".to_owned().into())],
                limits: ModuleLimits {
                    memory: Memory(64 << 20),
                    timeout: Duration::from_secs(30),
                    concurrency: AT_ONCE as u32,
                    outbound: Default::default(),
                    host: Default::default(),
                },
                log: logs.writer(ReplicaId(1)),
                services: Services::default(),
            },
        )
    };

    // The threads of a proxy run nothing else either.
    let proxy = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let module = proxy.block_on(async {
        let compiling = Instant::now();
        let component = engine().load(&digest, || async { Ok(bytes.clone()) }).await.expect("it compiles");
        row(&format!("compile a module of {} KB", bytes.len() / 1000), compiling.elapsed(), "–");
        drop(component);

        let mut cold = Vec::new();
        for _ in 0..COLD_STARTS {
            let engine = engine();
            let begin = Instant::now();
            let component = engine.load(&digest, || async { Ok(bytes.clone()) }).await.expect("it is in the cache");
            let loaded = begin.elapsed();
            let module = start(&engine, &component);
            request(&module).await;
            cold.push((begin.elapsed(), loaded));
        }
        cold.sort();
        let (total, loaded) = cold[COLD_STARTS / 2];
        row("cold start of a module from the disk cache, to its first whole answer", total, "< 1 ms");
        row("of it loading", loaded, "–");

        let warm = engine();
        let component = warm.load(&digest, || async { Ok(bytes.clone()) }).await.expect("it is in the cache");
        let module = start(&warm, &component);
        let mut times = Vec::new();
        for _ in 0..REQUESTS {
            let begin = Instant::now();
            request(&module).await;
            times.push(begin.elapsed());
        }
        row("a call of a module in this process, one at a time", median(times), "–");

        let begin = Instant::now();
        let mut callers = tokio::task::JoinSet::new();
        for _ in 0..AT_ONCE {
            let module = module.clone();
            callers.spawn(async move {
                for _ in 0..REQUESTS / AT_ONCE {
                    request(&module).await;
                }
            });
        }
        callers.join_all().await;
        row(&format!("the same, {AT_ONCE} at once, each"), begin.elapsed() / REQUESTS as u32, "–");
        module
    });

    // The latency that a client sees for the same request through the same proxy, served by the module and by a
    // one-line Rust handler.
    let replicas = Replicas::default();
    replicas.insert(module);
    let (_module_plane, of_module) = serve(&proxy, Arc::new(replicas));
    let (_native_plane, of_native) = serve(&proxy, Arc::new(Native));
    // The client is a separate process, as in production. A thread of this process would be involved in every change to
    // its memory mappings.
    let client = std::env::current_exe()
        .map(|itself| Command::new(itself).args([CLIENT, &of_module.to_string(), &of_native.to_string()]).status());
    assert!(client.is_ok_and(|status| status.is_ok_and(|status| status.success())), "the client fails");
    modules.shutdown_background();
}

/// Alternates between both proxies so that background load affects them equally, and lets each become idle first so
/// that its post-response work is not charged to the other. That work is excluded from the time of a single request,
/// because the client does not wait for it, but included for consecutive batches.
fn client(module: &str, native: &str) {
    run_on(0);
    let (mut of_module, mut of_native) = (Client::new(module), Client::new(native));
    for (rows, at_once, how) in [(1, 1, "one at a time"), (10, AT_ONCE, "sixteen in a row")] {
        let (mut module_times, mut native_times) = (Vec::new(), Vec::new());
        let time = |client: &mut Client| {
            let rested = Instant::now() + REST;
            while Instant::now() < rested {
                std::hint::spin_loop();
            }
            (0..rows).map(|_| client.time_requests(at_once)).sum::<Duration>() / (rows * at_once) as u32
        };
        for _ in 0..REQUESTS {
            native_times.push(time(&mut of_native));
            module_times.push(time(&mut of_module));
        }
        let (module_time, native_time) = (median(module_times), median(native_times));
        row(&format!("a request through the proxy to a native handler, {how}"), native_time, "–");
        row(&format!("a request through the proxy to a module, {how}"), module_time, "–");
        let overhead = module_time.saturating_sub(native_time);
        row(&format!("a module's overhead for a request, {how}"), overhead, "< 50 µs");
    }
}

/// Pins this thread and its future threads to one core. Otherwise the kernel moves the slower proxy to a different core
/// from the client, and the benchmark measures that core's wake-up time.
fn run_on(core: usize) {
    let mut cores = rustix::thread::CpuSet::new();
    cores.set(core);
    rustix::thread::sched_setaffinity(None, &cores).expect("there are two cores");
}

fn row(what: &str, time: Duration, goal: &str) {
    println!("| {what} | {time:.1?} | {goal} |");
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

async fn request(module: &Module) {
    let request = Request::builder().uri("/").header("host", "bench").body(Body::empty()).expect("a request");
    let response = module.call(request, module.place()).await.expect("an answer");
    response.into_body().collect().await.expect("a whole answer");
}

/// The baseline against which a module is compared.
struct Native;

impl Modules for Native {
    fn call(&self, _: ReplicaId, _: Request<Body>, _: WhenBusy) -> CallResult {
        Ok(Box::pin(async { Ok(Response::new(Body::whole("Hello, /\n"))) }))
    }
}

/// Starts a proxy that routes all requests to one replica of these modules.
fn serve(runtime: &tokio::runtime::Runtime, modules: Arc<dyn Modules>) -> (DataPlane, SocketAddr) {
    let config = Config { http: vec!["127.0.0.1:0".parse().expect("an address")], workers: 1, ..Config::default() };
    let plane = DataPlane::start(config, modules).expect("a proxy");
    let name: ServiceName = "hello/web".parse().expect("a name");
    let (replica, revision, protocol) = (ReplicaId(1), Revision(1), Default::default());
    let backend = Backend { replica, revision, reach: Reach::Module, routed: None, weight: 1, protocol };
    let upstream = Upstream {
        backends: vec![backend],
        absence: Absence::Starting,
        response_timeout: Duration::from_secs(30),
        response_head_max: None,
        measured: false,
        follows_deadlines: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        rewrites: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        module: true,
        hold: None,
        leaving: BTreeMap::new(),
        endpoint: Default::default(),
    };
    let tables = Tables {
        routes: BTreeMap::from([(RouteKey::try_from("*/".to_owned()).expect("a route"), name.clone())]).into(),
        services: BTreeMap::from([(name, Arc::new(upstream))]),
        ..Tables::default()
    };
    runtime.block_on(plane.apply(Arc::new(tables)));
    let address = plane.addresses()[0];
    (plane, address)
}

/// A persistent connection that busy-polls for responses. Waking a sleeping client would cost the proxy's core more
/// than the response, and more often for slower responses, although that is not the module's work.
struct Client {
    stream: TcpStream,
}

impl Client {
    fn new(address: &str) -> Client {
        let stream = TcpStream::connect(address).expect("the proxy listens");
        stream.set_nodelay(true).expect("a socket");
        stream.set_nonblocking(true).expect("a socket");
        Client { stream }
    }

    /// The time from sending `count` requests together until all responses have arrived.
    fn time_requests(&mut self, count: usize) -> Duration {
        let requests = b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n".repeat(count);
        let begin = Instant::now();
        self.stream.write_all(&requests).expect("the proxy reads, and a few requests fit into what waits for it");
        let mut answers = [0; 16 << 10];
        let mut filled = 0;
        loop {
            match self.stream.read(&mut answers[filled..]) {
                Ok(0) => panic!("the proxy closed the connection"),
                Ok(read) => filled += read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(error) => panic!("the proxy does not answer: {error}"),
            }
            let answers = &answers[..filled];
            let begun: Vec<usize> = memchr::memmem::find_iter(answers, b"HTTP/1.1 200 ").collect();
            let last = begun.last().map_or(&[][..], |at| &answers[*at..]);
            // Every response is one line, chunked or not.
            if begun.len() == count && (last.ends_with(b"\n0\r\n\r\n") || is_whole_with_length(last)) {
                return begin.elapsed();
            }
        }
    }
}

fn is_whole_with_length(answer: &[u8]) -> bool {
    let text = String::from_utf8_lossy(answer);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    length == Some(body.len())
}
