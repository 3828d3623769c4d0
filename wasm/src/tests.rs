mod files;
mod lifetime;
mod network;
mod responses;
mod reuse;

use std::fs;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{HOST, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt as _;
use orca_dataplane::mesh::{Channel, Connecting, Duplex, MeshConnector};
use orca_dataplane::{Body, BodyError, DataPlane, Modules, NoModules, Services, WhenBusy};
use orca_model::collections::SortedSet;
use orca_model::id::{NodeId, ReplicaId, Revision};
use orca_model::network::overlay::{Overlay, TunnelKind};
use orca_model::resource::Memory;
use orca_model::route::{Backend, BackendLocation, NoBackendReason, Tables, Upstream};
use orca_model::spec::{HostLimits, ModuleLimits};
use orca_model::time::Timestamp;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use zeroize::Zeroizing;

use super::config::EPOCH_TICK;
use super::replica::ADMISSION_WAIT_MAX;
use super::*;
use orca_logs::{Line, LogName, Logs, Query, Source};

const REPLICA: ReplicaId = ReplicaId(7);
/// Timeout for events that should occur immediately.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn read_fixture(path: &str) -> Bytes {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path))
        .expect("a component of this repository")
        .into()
}

/// A test module whose behaviour is selected by the request path, such as `/loop`, `/trap` or `/eat` (exhaust memory).
fn probe() -> Bytes {
    read_fixture("tests/fixtures/probe.wasm")
}

/// A test module that uses sockets and files, and continues after its responses.
fn system() -> Bytes {
    read_fixture("tests/fixtures/system.wasm")
}

/// A test module for WASI 0.3.
fn concurrent() -> Bytes {
    read_fixture("tests/fixtures/concurrent.wasm")
}

/// An engine with a directory and a runtime of its own.
struct Fixture {
    directory: TempDir,
    runtime: Option<tokio::runtime::Runtime>,
    engine: Engine,
    logs: Logs,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_limits(EPOCH_TICK, Memory(1 << 30))
    }

    fn with_limits(period: Duration, memory: Memory) -> Fixture {
        let directory = tempfile::tempdir().expect("a directory");
        let runtime = runtime(NonZero::new(2).expect("two")).expect("a runtime");
        let cache = directory.path().join("cache");
        let engine = Engine::with_tick_period(cache, runtime.handle().clone(), memory, Compiler::InProcess, period)
            .expect("an engine");
        let logs = Logs::open(directory.path().join("logs"));
        Fixture { directory, runtime: Some(runtime), engine, logs }
    }

    async fn load(&self, bytes: Bytes) -> Result<Component, LoadError> {
        self.engine.load(&module_digest(&bytes), || std::future::ready(Ok(bytes.clone()))).await
    }

    /// A replica of a module, with the default configuration as modified by `configure`.
    async fn module(&self, bytes: Bytes, configure: impl FnOnce(&mut ReplicaConfig)) -> Module {
        let component = self.load(bytes).await.expect("a component");
        let mut config = ReplicaConfig {
            replica: REPLICA,
            service: "shop/web".parse().expect("a name"),
            env: Vec::new(),
            limits: limits(),
            log: self.logs.writer(&"shop/web".parse().expect("a name"), REPLICA),
            services: Services::default(),
            revision: Revision(1),
            service_ports: None,
            files: None,
        };

        configure(&mut config);
        self.engine.start(&component, config)
    }

    /// A replica of the [`probe`] test module.
    async fn probe(&self, configure: impl FnOnce(&mut ReplicaConfig)) -> Module {
        self.module(probe(), configure).await
    }

    fn lines(&self) -> Vec<Line> {
        self.logs.read(&LogName::Output("shop/web".parse().expect("a name")), Query::default()).expect("a log")
    }

    /// Waits until a line of the log contains `text`.
    async fn wait_for_log_line(&self, text: &str) {
        let started = Instant::now();
        while !self.lines().iter().any(|line| line.text.contains(text)) {
            assert!(started.elapsed() < WAIT_TIMEOUT, "no line contains {text:?}: {:?}", self.lines());
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn limits() -> ModuleLimits {
    ModuleLimits {
        memory: Memory(32 << 20),
        timeout: Duration::from_secs(20),
        concurrency: 16,
        outbound: SortedSet::new(),
        host: HostLimits::DEFAULT,
        reuse_instances: false,
    }
}

fn get(path: &str) -> Request<Body> {
    Request::builder().uri(path).header(HOST, "shop.example").body(Body::empty()).expect("a request")
}

async fn text(response: Response<Body>) -> String {
    let bytes = response.into_body().collect().await.expect("a whole body").to_bytes();
    String::from_utf8(bytes.into()).expect("text")
}

async fn fetch(module: &Module, path: &str) -> (StatusCode, String) {
    let response = module.call(get(path), None).await.unwrap_or_else(|error| panic!("{path}: {error}"));
    (response.status(), text(response).await)
}

#[tokio::test]
async fn the_hello_example_serves_plain_text_and_html() {
    let fixture = Fixture::new();
    let hello = read_fixture("examples/hello/hello.wasm");
    assert!(hello.len() < 100_000, "the example has {} bytes", hello.len());

    let env = vec![("GREETING".to_owned(), Zeroizing::new("Ahoy & <welcome>".to_owned()))];
    let module = fixture.module(hello, |config| config.env = env).await;

    let (status, plain) = fetch(&module, "/harbour?x=1&y=2").await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(plain, "Ahoy & <welcome>\n\npath     /harbour?x=1&y=2\nservice  web\nreplica  r7\n");

    let mut request = get("/harbour?x=1&y=2");
    request.headers_mut().insert("accept", HeaderValue::from_static("text/html,application/xml;q=0.9"));
    let response = module.call(request, None).await.unwrap();
    assert_eq!(response.headers()["content-type"], "text/html; charset=utf-8");

    let page = text(response).await;
    assert!(page.contains("<h1>Ahoy &amp; &lt;welcome&gt;</h1>"), "{page}");
    assert!(page.contains("/harbour?x=1&amp;y=2"), "{page}");
}

#[test]
fn the_service_file_of_hello_is_valid_and_fits_on_a_screen() {
    let text = String::from_utf8(read_fixture("examples/hello/service.toml").into()).expect("text");
    assert!(text.lines().count() <= 20);
    let file = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text };
    let project = orca_config::toml::project(&file, &"hello".parse().expect("a label")).expect("no problems");
    let service = project.services.values().next().expect("one service");
    assert!(service.is_module() && service.replicas == 2);
}

#[tokio::test]
async fn a_body_larger_than_the_memory_limit_streams_through() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.memory = Memory(4 << 20)).await;
    let chunk = Bytes::from(vec![b'o'; 64 << 10]);
    let chunks = 256;
    let frames = futures_util::stream::repeat_with(move || Ok(Frame::data(chunk.clone())));
    let body = http_body_util::StreamBody::new(futures_util::StreamExt::take(frames, chunks));
    let mut request = get("/echo").map(|_| Body::stream(body));
    *request.method_mut() = http::Method::POST;
    request.headers_mut().insert("x-echo", HeaderValue::from_static("back"));

    let response = module.call(request, None).await.unwrap();
    assert_eq!(response.headers()["x-echo"], "back");
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(bytes.len(), chunks * (64 << 10));
}

#[tokio::test]
async fn a_module_sees_its_own_environment_and_not_that_of_the_host() {
    let fixture = Fixture::new();
    let env = vec![("TOKEN".to_owned(), "s3cret".to_owned().into())];
    let module = fixture.probe(|config| config.env = env).await;
    assert_eq!(fetch(&module, "/env?TOKEN").await.1, "s3cret");
    assert_eq!(fetch(&module, "/env?ORCA_REPLICA").await.1, "r7");
    assert!(std::env::var_os("PATH").is_some(), "the next assertion needs PATH in the host's environment");
    assert_eq!(fetch(&module, "/env?PATH").await.0, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn output_is_logged_line_by_line() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    fetch(&module, "/log?cast-off").await;
    let lines = fixture.lines();
    let logged_lines: Vec<_> = lines.iter().map(|line| (line.source, line.text.as_str())).collect();
    assert_eq!(logged_lines, [(Source::Stdout, "cast-off"), (Source::Stderr, "CAST-OFF")]);
}

#[tokio::test]
async fn an_unterminated_line_is_logged_when_its_request_finishes() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    fetch(&module, "/mutter?half").await;
    fixture.wait_for_log_line("half").await;
}

#[tokio::test]
async fn output_over_the_rate_limit_is_dropped_without_failing_the_module() {
    // About 800 KB, which exceeds one second's limit.
    const LINES: usize = 10_000;

    let fixture = Fixture::new();
    let module = fixture
        .probe(|config| {
            // On a slow machine the module would print less than the limit in each real second.
            config.log.freeze_rate_window();
            config.limits.timeout = Duration::from_secs(600);
        })
        .await;
    assert_eq!(fetch(&module, &format!("/flood?{LINES}")).await, (StatusCode::OK, "flooded\n".to_owned()));

    drop(module);
    fixture.wait_for_log_line("were lost").await;
    let mut lines = fixture.lines();
    let notice = lines.pop().expect("the notice").text;
    assert!(!lines.is_empty() && lines.iter().all(|line| line.source == Source::Stdout));
    assert!(notice.replace(',', "").starts_with(&format!("orca: {} lines were lost", LINES - lines.len())), "{notice}");
}

/// Checks that at least `served_min` other requests are served before the first call to `path` finishes.
async fn assert_others_served_during(
    path: &'static str,
    served_min: usize,
    configure: impl Fn(&mut ReplicaConfig),
) -> Vec<Result<(), CallError>> {
    let fixture = Fixture::new();
    let faulty = fixture.probe(|config| configure(config)).await;
    let healthy = fixture.probe(|config| config.limits.concurrency = 4).await;

    // Pages in the compiled code, which is not part of the measurement.
    fetch(&healthy, "/version").await;
    let faulty_calls: Vec<_> = (0..4)
        .map(|_| {
            let faulty = faulty.clone();
            tokio::spawn(async move { faulty.call(get(path), None).await.map(|_| ()) })
        })
        .collect();

    while faulty.0.instances.available_permits() == 16 {
        tokio::task::yield_now().await;
    }

    let started = Instant::now();
    for served in 1..=100 {
        assert_eq!(fetch(&healthy, "/version").await, (StatusCode::OK, "1".to_owned()));
        let all_running = faulty_calls.iter().all(|faulty| !faulty.is_finished());
        assert!(served > served_min || all_running, "only {served} were served meanwhile");
    }

    eprintln!("100 requests beside 4 of {path}: {:?}", started.elapsed());
    let mut results = Vec::new();
    for faulty in faulty_calls {
        results.push(faulty.await.expect("no panic"));
    }
    // The same replica keeps serving.
    assert_eq!(fetch(&faulty, "/version").await.0, StatusCode::OK);
    results
}

#[tokio::test]
async fn a_looping_request_stops_at_its_deadline_and_blocks_no_other() {
    let started = Instant::now();
    // Even a loaded machine completes ten requests before the timeout.
    let results =
        assert_others_served_during("/loop", 10, |config| config.limits.timeout = Duration::from_secs(6)).await;
    assert!(started.elapsed() < WAIT_TIMEOUT);

    for result in results {
        let error = result.expect_err("the module loops forever");
        let CallError::TimedOut { location: Some(location), .. } = &error else { panic!("{error:?}") };
        assert!(location.contains("forever"), "{location}");
    }
}

/// Waits until the module's finished instances are cleaned up.
async fn wait_until_idle(module: &Module) {
    while module.0.instances.available_permits() < 16 {
        tokio::task::yield_now().await;
    }
}

/// Marks a module as fast, so that it runs on the calling thread. On a busy machine, it might never qualify by itself.
fn mark_fast(module: &Module) {
    (0..1_000).for_each(|_| module.0.fast_path.record_slice(Duration::ZERO, true));
}

/// Single-threaded, like a proxy worker: inline execution blocks all other work.
#[tokio::test(flavor = "current_thread")]
async fn a_fast_module_runs_on_the_calling_thread() {
    // The time slice never expires, however long a busy machine delays the instance.
    let fixture = Fixture::with_limits(Duration::from_secs(3600), Memory(1 << 30));
    let module = fixture.probe(|config| config.limits.timeout = WAIT_TIMEOUT).await;
    fetch(&module, "/version").await;
    wait_until_idle(&module).await;
    mark_fast(&module);

    // Polls only the call: no other task is needed for the response.
    let mut call = Box::pin(module.call(get("/version"), None));
    let mut context = Context::from_waker(Waker::noop());
    assert!(matches!(call.as_mut().poll(&mut context), Poll::Ready(Ok(_))));
    assert_eq!(module.0.instances.available_permits(), 15, "cleanup is deferred until the response is sent");

    mark_fast(&module);
    wait_until_idle(&module).await;

    // The next instance was also created, and its timeout starts with its request.
    let before = Instant::now();
    let spare = module.0.spare.take().expect("a spare instance exists");
    assert!(spare.deadline.at() >= before + WAIT_TIMEOUT);
    assert!(!module.0.spare.is_present(), "a spare instance is used only once");

    drop(spare);
    module.0.create_spare();
    assert!(module.0.spare.is_present());
    assert_eq!(fetch(&module, "/version").await, (StatusCode::OK, "1".to_owned()));
}

#[tokio::test(flavor = "current_thread")]
async fn a_slow_request_and_those_after_it_move_to_the_module_runtime() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.timeout = Duration::from_secs(6)).await;
    mark_fast(&module);
    let looping = tokio::spawn({
        let module = module.clone();
        async move { module.call(get("/loop"), None).await.map(|_| ()) }
    });

    while module.0.instances.available_permits() == 16 {
        tokio::task::yield_now().await;
    }
    assert!(!module.0.fast_path.is_fast(), "the request used its whole time slice inline");

    for _ in 0..20 {
        assert_eq!(fetch(&module, "/version").await, (StatusCode::OK, "1".to_owned()));
    }
    assert!(!looping.is_finished(), "the request continues on the module runtime");

    let error = looping.await.expect("no panic").expect_err("the module loops forever");
    assert!(matches!(error, CallError::TimedOut { location: Some(_), .. }), "{error:?}");

    mark_fast(&module);
    let error = module.call(get("/trap"), None).await.map(|_| ()).expect_err("it traps");
    assert!(!matches!(error, CallError::NoResponse), "{error:?}");

    mark_fast(&module);
    fetch(&module, "/log?line").await;
    assert!(!module.0.fast_path.is_fast(), "a log write resets the credit, because the disk may be slow");
}

#[tokio::test]
async fn a_request_that_exhausts_its_memory_affects_no_other() {
    let results = assert_others_served_during("/eat", 0, |_| {}).await;
    for result in results {
        let error = result.expect_err("memory runs out");
        assert!(matches!(error, CallError::OutOfMemory { limit: Memory(33_554_432), .. }), "{error:?}");
    }
}

/// Configures a replica as part of another service.
fn with_service(service: &str) -> impl FnOnce(&mut ReplicaConfig) {
    let service = service.parse().expect("a name");
    move |config| config.service = service
}

#[tokio::test]
async fn all_instances_share_the_node_budget_and_no_service_takes_the_share_of_another() {
    // Each instance may use 32 MiB, so without a budget they would use 768 MiB together.
    let fixture = Fixture::with_limits(EPOCH_TICK, Memory(96 << 20));
    let hog = fixture.probe(|config| config.limits.concurrency = 24).await;
    let web = fixture.probe(with_service("shop/innocent")).await;

    let hogs: Vec<_> = (0..24)
        .map(|_| {
            let hog = hog.clone();
            tokio::spawn(async move { hog.call(get("/eat"), None).await.map(|_| ()) })
        })
        .collect();

    let used = || fixture.engine.memory().used;
    while hogs.iter().any(|hog| !hog.is_finished()) {
        assert_eq!(fetch(&web, "/version").await, (StatusCode::OK, "1".to_owned()));
        assert!(used() <= Memory(96 << 20), "{}", used());
    }

    let mut shortage_count = 0;
    for hog in hogs {
        let error = hog.await.expect("no panic").expect_err("memory runs out");
        match &error {
            CallError::BudgetExhausted { .. } | CallError::NoMemory { .. } => shortage_count += 1,
            CallError::OutOfMemory { .. } => {}
            other => panic!("{other:?}"),
        }
        if let CallError::BudgetExhausted { .. } = error {
            assert!(error.to_string().contains("the modules on this node share 96Mi"), "{error}");
        }
    }
    assert!(shortage_count > 0, "no request exhausted the budget");

    let refused = fixture.engine.memory().refused;
    assert_eq!(refused.keys().map(ToString::to_string).collect::<Vec<_>>(), ["shop/web"]);
    assert_eq!(refused.values().map(|refused| refused.count).sum::<u64>(), shortage_count);

    // Their memory is available again.
    wait_until_idle(&web).await;
    let started = Instant::now();
    web.stop(Duration::ZERO).await;
    while used() > Memory(0) {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} were not released", used());
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_request_waits_for_memory_and_is_refused_if_none_is_released() {
    let fixture = Fixture::with_limits(EPOCH_TICK, Memory(16 << 20));
    let module = fixture.probe(|_| {}).await;
    let instance_bytes = module.0.instance_bytes();
    assert!(instance_bytes > (1 << 20), "a module from Rust begins with more than a megabyte: {instance_bytes}");

    let charges = std::iter::from_fn(|| module.0.share.charge(instance_bytes)).collect::<Vec<_>>();
    let error = module.call(get("/version"), None).await.expect_err("the budget is exhausted");
    assert!(matches!(error, CallError::NoMemory { .. }) && error.is_rejected_before_start(), "{error:?}");
    assert!(error.to_string().contains("share 16Mi"), "{error}");
    assert!(fixture.lines().is_empty(), "a line for each refused request would displace the module's output");
    assert!(matches!(orca_dataplane::ModuleError::from(&error), orca_dataplane::ModuleError::NodeMemory));

    let mut waiting = Box::pin(module.call(get("/version"), None));
    assert!(futures_util::poll!(&mut waiting).is_pending());
    drop(charges);
    assert_eq!(waiting.await.expect("there is memory again").status(), StatusCode::OK);
}

#[tokio::test]
async fn a_request_for_more_than_the_service_limit_does_not_wait() {
    let fixture = Fixture::with_limits(EPOCH_TICK, Memory(16 << 20));
    let module = fixture.probe(|_| {}).await;
    let service_limit = module.0.share.limits().0;
    let names = (0..8).map(|number| format!("shop/other-{number}").parse().expect("a name"));
    let others: Vec<_> = names.map(|name| fixture.engine.budget().join(&name)).collect();
    assert!(module.0.share.limits().0 < service_limit, "other services reduce the limit");
    assert!(module.0.share.wait(service_limit.0).await.is_none());
    drop(others);
    assert!(module.0.share.wait(service_limit.0).await.is_some());
}

#[tokio::test]
async fn a_trap_is_returned_and_logged_with_its_location() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    let error = module.call(get("/trap"), None).await.expect_err("it panics");
    assert!(matches!(error, CallError::Trapped { .. }), "{error:?}");
    let message = error.to_string();
    assert!(message.contains("unreachable") && message.contains("misstep"), "{message}");
    assert!(fixture.lines().iter().any(|line| line.source == Source::Orca && line.text == message));
    assert_eq!(fetch(&module, "/version").await.0, StatusCode::OK);
}

#[tokio::test]
async fn a_sleeping_module_is_stopped_at_its_deadline() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.timeout = Duration::from_millis(200)).await;
    let error = module.call(get("/sleep?60000"), None).await.expect_err("it sleeps for a minute");
    assert!(matches!(error, CallError::TimedOut { .. }), "{error:?}");
}

#[tokio::test]
async fn a_truncated_response_body_returns_an_error() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.timeout = Duration::from_millis(200)).await;
    let response = module.call(get("/late"), None).await.expect("the response starts");
    let error = response.into_body().collect().await.expect_err("the body never completes");
    assert!(matches!(error, BodyError::Module(_)), "{error:?}");
    fixture.wait_for_log_line("took longer").await;
}

#[tokio::test]
async fn an_exit_without_a_response_is_an_error() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    let error = module.call(get("/silent"), None).await.expect_err("the module sends no response");
    assert!(matches!(error, CallError::NoResponse), "{error:?}");
}

#[tokio::test]
async fn a_module_at_its_concurrency_limit_is_busy_until_a_request_finishes() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.concurrency = 1).await;
    let slow = tokio::spawn({
        let module = module.clone();
        async move { module.call(get("/sleep?4000"), None).await.map(|_| ()) }
    });

    while module.0.instances.available_permits() > 0 {
        tokio::task::yield_now().await;
    }

    let error = module.call(get("/version"), None).await.expect_err("the only permit is in use");
    assert!(matches!(error, CallError::Busy { concurrency: 1 }), "{error:?}");
    let replicas = Replicas::default();
    replicas.insert(module.clone());

    let returned =
        replicas.call(module.replica(), get("/version"), WhenBusy::Return).err().expect("the only permit is in use");
    assert_eq!(returned.uri().path(), "/version");
    slow.await.expect("no panic").expect("the slow request succeeds");
    assert_eq!(fetch(&module, "/version").await.0, StatusCode::OK);
}

#[tokio::test]
async fn stopping_aborts_running_instances_and_admits_no_more() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    let running = tokio::spawn({
        let module = module.clone();
        async move { module.call(get("/loop"), None).await.map(|_| ()) }
    });

    while module.0.instances.available_permits() == 16 {
        tokio::task::yield_now().await;
    }

    module.stop(Duration::ZERO).await;
    let error = running.await.expect("no panic").expect_err("it loops");
    assert!(matches!(error, CallError::Stopped), "{error:?}");
    assert!(matches!(module.call(get("/version"), None).await, Err(CallError::Stopped)));
}

#[tokio::test]
async fn the_size_of_a_request_for_random_bytes_is_limited() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    assert_eq!(fetch(&module, "/random?1000").await.1, "1000\n");
    let error = module.call(get("/random?10000000"), None).await.expect_err("too many");
    assert!(matches!(error, CallError::Trapped { .. }), "{error:?}");
}

#[tokio::test]
async fn host_limits_follow_the_settings_and_an_error_names_the_key() {
    let fixture = Fixture::new();
    let module = fixture.probe(|config| config.limits.host.random_size = Memory(1 << 20)).await;
    assert_eq!(fetch(&module, "/random?1000000").await.1, "1000000\n");

    let error = module.call(get("/random?2000000"), None).await.expect_err("too many bytes");
    assert!(error.to_string().contains("raise `max_random_size`"), "{error}");

    // The request and its response slot take two handles, so the module cannot create a response.
    let module = fixture.probe(|config| config.limits.host.resources = 2).await;
    let error = module.call(get("/"), None).await.expect_err("too many handles");
    assert!(error.to_string().contains("no free keys; raise `max_resources`"), "{error}");
}

/// A server that sends the same response to every request, and delays the last part while `is_stalled` is true.
async fn start_stalling_backend(is_stalled: watch::Receiver<bool>) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).await.expect("a request");
            assert!(request[..length].starts_with(b"GET /stock HTTP/1.1\r\n"));
            let head = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\nconnection: close\r\n\r\n12 ";
            stream.write_all(head.as_bytes()).await.expect("the client is connected");
            is_stalled.clone().wait_for(|is_stalled| !is_stalled).await.expect("the stall is released");
            stream.write_all(b"ropes\n").await.expect("the client is connected");
        }
    });

    address
}

async fn start_backend() -> SocketAddr {
    start_stalling_backend(watch::channel(false).1).await
}

/// A proxy that routes to the service `shop/store`, which has a replica at each of these addresses.
async fn proxy(store: &[SocketAddr]) -> DataPlane {
    let addresses = store.iter().copied().map(Some).collect();
    proxy_with_modules(addresses, Arc::new(NoModules)).await
}

/// Like `proxy`, but a replica without an address is one of `modules`.
async fn proxy_with_modules(store: Vec<Option<SocketAddr>>, modules: Arc<dyn Modules>) -> DataPlane {
    let config = orca_dataplane::Config {
        http: vec!["127.0.0.1:0".parse().expect("an address")],
        workers: 1,
        ..Default::default()
    };

    let module = store.contains(&None);
    let backends = store
        .into_iter()
        .zip(1..)
        .map(|(address, number)| backend(number, address.map_or(BackendLocation::Module, BackendLocation::Local)));
    let upstream = Upstream {
        backends: backends.collect(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: WAIT_TIMEOUT,
        module,
        hold: None,
        leaving: Default::default(),
        endpoint: Default::default(),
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
    };

    let services = [("shop/store".parse().expect("a name"), Arc::new(upstream))].into();
    let plane = DataPlane::start(config, modules).expect("a proxy");
    plane.apply(Arc::new(Tables { services, ..Tables::default() })).await;
    plane
}

fn backend(number: u64, reach: BackendLocation) -> Backend {
    Backend {
        replica: ReplicaId(number),
        revision: Revision(1),
        location: reach,
        overlay_address: None,
        weight: 1,
        protocol: Default::default(),
    }
}

/// Requests that are in flight at the first replica.
fn in_flight(proxy: &DataPlane) -> u32 {
    proxy.traffic(Timestamp(0)).in_flight.get(&ReplicaId(1)).map_or(0, |flight| flight.requests)
}

async fn wait_for_in_flight(proxy: &DataPlane, count: u32) {
    let started = Instant::now();
    while in_flight(proxy) != count {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} are in flight, not {count}", in_flight(proxy));
        tokio::task::yield_now().await;
    }
}

/// Routing tables in which `shop/store` has these replicas and is being replaced, so that requests are held.
fn replacement_tables(store: &[SocketAddr]) -> Arc<Tables> {
    let upstream = Upstream {
        backends: store
            .iter()
            .zip(1..)
            .map(|(address, number)| backend(number, BackendLocation::Local(*address)))
            .collect(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: WAIT_TIMEOUT,
        module: false,
        hold: Some(WAIT_TIMEOUT),
        leaving: Default::default(),
        endpoint: Default::default(),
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
    };

    Arc::new(Tables {
        services: [("shop/store".parse().expect("a name"), Arc::new(upstream))].into(),
        ..Tables::default()
    })
}

const FETCH_FROM_STORE_PATH: &str = "/fetch?http://store/stock";

#[tokio::test]
async fn a_module_reaches_the_services_of_its_project_by_name() {
    let fixture = Fixture::new();
    let proxy = proxy(&[start_backend().await]).await;
    let module = fixture.probe(|config| config.services = proxy.services()).await;
    assert_eq!(fetch(&module, FETCH_FROM_STORE_PATH).await, (StatusCode::OK, "12 ropes\n".to_owned()));
}

#[tokio::test]
async fn requests_from_a_module_are_counted_in_the_per_revision_statistics_of_a_canary() {
    let fixture = Fixture::new();
    let proxy = proxy(&[]).await;
    let mut tables = replacement_tables(&[start_backend().await]);
    for upstream in Arc::make_mut(&mut tables).services.values_mut() {
        Arc::make_mut(upstream).is_canary_measured = true;
    }

    proxy.apply(tables).await;
    let module = fixture.probe(|config| config.services = proxy.services()).await;
    assert_eq!(fetch(&module, FETCH_FROM_STORE_PATH).await.0, StatusCode::OK);

    let traffic = proxy.traffic(Timestamp(0));
    let store = traffic.services.values().next().expect("there is one service");
    assert_eq!(store.revisions[&Revision(1)].statuses, [0, 1, 0, 0, 0]);
}

#[tokio::test]
async fn a_module_tries_another_replica_if_one_refuses_the_connection() {
    let fixture = Fixture::new();
    let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let closed_port = closed.local_addr().expect("it is bound");
    let both = proxy(&[closed_port, start_backend().await]).await;
    let module = fixture.probe(|config| config.services = both.services()).await;
    for _ in 0..20 {
        assert_eq!(fetch(&module, FETCH_FROM_STORE_PATH).await, (StatusCode::OK, "12 ropes\n".to_owned()));
    }

    for (store, error) in [(&[closed_port][..], "ConnectionRefused"), (&[], "DestinationUnavailable")] {
        let proxy = proxy(store).await;
        let module = fixture.probe(|config| config.services = proxy.services()).await;
        let (status, body) = fetch(&module, FETCH_FROM_STORE_PATH).await;
        assert_eq!((status, body.contains(error)), (StatusCode::BAD_GATEWAY, true), "{body}");
    }

    fixture.wait_for_log_line("request to http://store:80 refused: the service has no ready replica").await;
}

#[tokio::test]
async fn an_outbound_request_is_in_flight_until_its_response_is_read() {
    let fixture = Fixture::new();
    let (stall, is_stalled) = watch::channel(true);
    let proxy = proxy(&[start_stalling_backend(is_stalled).await]).await;
    let module = fixture.probe(|config| config.services = proxy.services()).await;
    let call = tokio::spawn(async move { fetch(&module, FETCH_FROM_STORE_PATH).await });
    wait_for_in_flight(&proxy, 1).await;

    // Waits until the replica holds the request: a pending connection is abandoned when its replica leaves the tables.
    while stall.receiver_count() < 2 {
        tokio::task::yield_now().await;
    }

    proxy.apply(Arc::default()).await;
    assert_eq!(in_flight(&proxy), 1, "a drain has to wait for it");
    stall.send(false).expect("the backend is running");
    assert_eq!(call.await.expect("no panic"), (StatusCode::OK, "12 ropes\n".to_owned()));
    wait_for_in_flight(&proxy, 0).await;
}

#[tokio::test]
async fn an_outbound_request_to_a_service_being_replaced_waits_for_the_new_replica() {
    let fixture = Fixture::new();
    // The old replica no longer accepts connections, so attempts hang.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a port");

    let listener = socket.listen(1).expect("a queue");
    let old = listener.local_addr().expect("an address");
    let mut queue = Vec::new();
    while let Ok(filled) = tokio::time::timeout(Duration::from_millis(500), tokio::net::TcpStream::connect(old)).await {
        queue.push(filled.expect("the connection is queued"));
    }

    let proxy = proxy(&[old]).await;
    let module = fixture.probe(|config| config.services = proxy.services()).await;
    let call = tokio::spawn(async move { fetch(&module, FETCH_FROM_STORE_PATH).await });
    wait_for_in_flight(&proxy, 1).await;

    // The replica is removed during the connection attempt, and there is none for a while.
    proxy.apply(replacement_tables(&[])).await;
    wait_for_in_flight(&proxy, 0).await;
    proxy.apply(replacement_tables(&[])).await;
    assert!(!call.is_finished());

    proxy.apply(replacement_tables(&[start_backend().await])).await;
    assert_eq!(call.await.expect("no panic"), (StatusCode::OK, "12 ropes\n".to_owned()));
}

/// Another node, whose tables have the replica at this address only from the sixth attempt on.
#[derive(Debug)]
struct LaggingPeer(SocketAddr, AtomicU32);

impl MeshConnector for LaggingPeer {
    fn connect(&self, _: NodeId, _: ReplicaId, _: Channel, _: Option<u16>) -> Connecting<'_> {
        Box::pin(async {
            if self.1.fetch_add(1, Ordering::Relaxed) < 5 {
                return Err(io::ErrorKind::NotFound.into());
            }
            Ok(Box::new(tokio::net::TcpStream::connect(self.0).await?) as Box<dyn Duplex>)
        })
    }
}

#[tokio::test]
async fn an_outbound_request_reaches_a_replica_whose_node_applies_its_tables_late() {
    let fixture = Fixture::new();
    let address = start_backend().await;
    let mesh: Arc<dyn MeshConnector> = Arc::new(LaggingPeer(address, AtomicU32::new(0)));
    let http = vec![([127, 0, 0, 1], 0).into()];
    let config = orca_dataplane::Config { http, workers: 1, mesh: Some(Arc::clone(&mesh)), ..Default::default() };
    let proxy = DataPlane::start(config, Arc::new(NoModules)).expect("a proxy");

    let mut tables = replacement_tables(&[address]);
    for upstream in Arc::make_mut(&mut tables).services.values_mut() {
        Arc::make_mut(upstream).backends = vec![backend(1, BackendLocation::Remote(NodeId(2)))];
    }
    proxy.apply(tables).await;

    let module = fixture.probe(|config| config.services = proxy.services()).await;
    assert_eq!(fetch(&module, FETCH_FROM_STORE_PATH).await, (StatusCode::OK, "12 ropes\n".to_owned()));
}

/// `shop/store` as a module with `count` replicas of one permit each, and another module that calls it.
async fn start_module_store(fixture: &Fixture, count: u64) -> (DataPlane, Vec<Module>, Module) {
    let replicas = Arc::new(Replicas::default());
    let proxy = proxy_with_modules((0..count).map(|_| None).collect(), Arc::clone(&replicas) as Arc<dyn Modules>).await;
    let mut store = Vec::new();
    for number in 1..=count {
        let module = fixture.probe(|config| {
            config.replica = ReplicaId(number);
            config.services = proxy.services();
            config.limits.concurrency = 1;
        });
        store.push(module.await);
    }

    store.iter().for_each(|module| replicas.insert(module.clone()));
    let caller = fixture.probe(|config| config.services = proxy.services()).await;
    (proxy, store, caller)
}

/// An instance keeps its permit during its cleanup, which follows its response.
async fn wait_for_cleanup(modules: &[Module]) {
    while modules.iter().any(|module| module.0.instances.available_permits() == 0) {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_module_reaches_another_module_by_name() {
    let fixture = Fixture::new();
    let (proxy, store, caller) = start_module_store(&fixture, 2).await;
    let version = (StatusCode::OK, "1".to_owned());
    let busy = store[0].try_acquire_permit().expect("no request is in flight yet");
    for _ in 0..20 {
        assert_eq!(fetch(&caller, "/fetch?http://store/version").await, version, "the other is not busy");
        wait_for_cleanup(&store[1..]).await;
    }

    drop(busy);
    // Each of the two replicas calls its own service, and the last call finds all replicas busy.
    assert_eq!(fetch(&caller, "/fetch?http://store/fetch?http://store/version").await, version);
    wait_for_cleanup(&store).await;

    let (status, _) = fetch(&caller, "/fetch?http://store/fetch?http://store/fetch?http://store/version").await;
    assert_eq!(status, StatusCode::BAD_GATEWAY);
    fixture
        .wait_for_log_line("request to http://store:80 failed: the module has reached its limit of concurrent requests")
        .await;

    for (url, error, log_line) in [
        ("http://store/trap", "ConnectionTerminated", "request to http://store:80 failed: the module trapped"),
        ("https://store/version", "TlsProtocolError", "request to https://store:443 refused: the service is a module"),
    ] {
        wait_for_cleanup(&store).await;
        let (status, body) = fetch(&caller, &format!("/fetch?{url}")).await;
        assert_eq!((status, body.contains(error)), (StatusCode::BAD_GATEWAY, true), "{body}");
        fixture.wait_for_log_line(log_line).await;
    }

    drop(proxy);
}

#[tokio::test]
async fn a_request_to_another_module_is_in_flight_there_until_the_instances_end() {
    let fixture = Fixture::new();
    let (proxy, store, caller) = start_module_store(&fixture, 1).await;
    let module = caller.clone();
    tokio::spawn(async move { module.call(get("/fetch?http://store/sleep?600000"), None).await.map(drop) });
    wait_for_in_flight(&proxy, 1).await;
    while store[0].0.instances.available_permits() > 0 {
        tokio::task::yield_now().await;
    }

    caller.stop(Duration::ZERO).await;
    assert_eq!(store[0].0.instances.available_permits(), 0, "the other module continues without its caller");
    store[0].stop(Duration::ZERO).await;
    wait_for_in_flight(&proxy, 0).await;
}

#[tokio::test]
async fn a_module_cannot_reach_unlisted_hosts_or_private_addresses() {
    let fixture = Fixture::new();
    let address = start_backend().await;
    let module = fixture.probe(|config| {
        config.limits.outbound.insert(format!("localhost:{}", address.port()));
    });
    let module = module.await;
    let (status, body) = fetch(&module, &format!("/fetch?http://{address}/stock")).await;
    assert_eq!((status, body.contains("HttpRequestDenied")), (StatusCode::BAD_GATEWAY, true), "{body}");
    fixture.wait_for_log_line("refused: it is not a service of this project, and not listed").await;

    // Listing the local host does not bypass the address check.
    let (status, body) = fetch(&module, &format!("/fetch?http://localhost:{}/stock", address.port())).await;
    assert_eq!((status, body.contains("DestinationIpProhibited")), (StatusCode::BAD_GATEWAY, true), "{body}");
    fixture.wait_for_log_line("refused: its name does not resolve to a public address").await;
}

#[tokio::test]
async fn changing_allow_outbound_affects_running_modules_that_list_the_address() {
    let fixture = Fixture::new();
    let address = start_backend().await;
    let listing = fixture.probe(|config| config.limits.outbound = SortedSet::from([address.to_string()])).await;
    let other = fixture.probe(|_| {}).await;
    let path = format!("/fetch?http://{address}/stock");
    assert!(fetch(&listing, &path).await.1.contains("DestinationIpProhibited"));

    fixture.engine.allow_outbound(&SortedSet::from([address.ip().into()]));
    assert_eq!(fetch(&listing, &path).await, (StatusCode::OK, "12 ropes\n".to_owned()));
    assert!(fetch(&other, &path).await.1.contains("HttpRequestDenied"));

    fixture.engine.allow_outbound(&SortedSet::new());
    assert!(fetch(&listing, &path).await.1.contains("DestinationIpProhibited"));
}

#[tokio::test]
async fn a_module_reaches_a_container_by_an_alias_but_never_by_its_address() {
    let fixture = Fixture::new();
    let proxy = proxy(&[]).await;
    let address = start_backend().await;
    let mut tables = Arc::unwrap_or_clone(replacement_tables(&[address]));
    tables.aliases.insert("shop/depot".parse().unwrap(), "shop/store".parse().unwrap());

    let block = "127.0.0.0/16".parse().unwrap();
    let kind = TunnelKind::Vxlan;
    let projects = Default::default();
    let peers = Default::default();
    tables.overlay = Some(Arc::new(Overlay { kind, port: 6885, vni: 1, range: block, block, projects, peers }));
    proxy.apply(Arc::new(tables)).await;

    let module = fixture.probe(|config| {
        config.services = proxy.services();
        config.limits.outbound = SortedSet::from([address.to_string()]);
    });
    let module = module.await;
    fixture.engine.allow_outbound(&SortedSet::from([address.ip().into()]));
    assert_eq!(fetch(&module, "/fetch?http://depot/stock").await.0, StatusCode::OK);
    assert!(fetch(&module, &format!("/fetch?http://{address}/stock")).await.1.contains("DestinationIpProhibited"));
    fixture.wait_for_log_line("refused: its address is in `container_cidr`").await;
}

#[tokio::test]
async fn a_task_runs_with_its_environment_and_reports_its_exit_code() {
    let fixture = Fixture::new();
    let env = vec![("TASK_NAME".to_owned(), "nightly".to_owned().into())];
    let task = fixture.module(read_fixture("tests/fixtures/task.wasm"), |config| config.env = env).await;
    task.run(Duration::ZERO).await.unwrap();

    let lines = fixture.lines();
    assert_eq!(lines.iter().map(|line| line.text.as_str()).collect::<Vec<_>>(), ["task ran", "TASK_NAME=nightly"]);
    assert!(matches!(task.call(get("/"), None).await, Err(CallError::NotExported { .. })));

    let env = vec![("TASK_FAILS".to_owned(), "1".to_owned().into())];
    let task = fixture.module(read_fixture("tests/fixtures/task.wasm"), |config| config.env = env).await;
    assert!(matches!(task.run(Duration::ZERO).await, Err(CallError::Exited { code: 1 })));
}

#[tokio::test]
async fn a_scheduled_run_waits_longer_for_a_free_instance_than_a_request_does() {
    let fixture = Fixture::new();
    let task = fixture.module(read_fixture("tests/fixtures/task.wasm"), |config| config.limits.concurrency = 1).await;
    let other = Arc::clone(&task.0.instances).try_acquire_owned().expect("nothing runs yet");
    let busy = task.run(Duration::ZERO).await;
    assert!(matches!(busy, Err(CallError::Busy { concurrency: 1 })), "{busy:?}");

    let mut waiting = tokio::spawn({
        let task = task.clone();
        async move { task.run(WAIT_TIMEOUT).await }
    });
    let early = tokio::time::timeout(ADMISSION_WAIT_MAX + Duration::from_millis(250), &mut waiting).await;
    assert!(early.is_err(), "it did not wait: {early:?}");

    drop(other);
    waiting.await.expect("no panic").expect("it is free again");
}

#[tokio::test]
async fn loading_an_invalid_file_names_the_problem() {
    let fixture = Fixture::new();
    let core = Bytes::from_static(b"\0asm\x01\0\0\0");
    for (bytes, expected) in [
        (core, "a core module"),
        (Bytes::new(), "an empty file"),
        (Bytes::from_static(b"\x7fELF\x02"), "a Linux executable"),
        (Bytes::from_static(b"(component)"), "text format"),
        (Bytes::from_static(b"<!doctype html>"), "a web page"),
    ] {
        let error = fixture.load(bytes).await.expect_err("no component").to_string();
        assert!(error.contains(expected), "{error}");
    }

    let mut truncated = probe().to_vec();
    truncated.truncate(1_000);
    assert!(matches!(
        fixture.load(truncated.into()).await,
        Err(LoadError::Compile(CompileError::Invalid(InvalidModule::Truncated { .. })))
    ));

    let other = fixture.engine.load(&module_digest(b"other"), || async { Ok(probe()) }).await;
    assert!(matches!(other, Err(LoadError::Digest { .. })));
    let empty = Bytes::from_static(b"\0asm\x0d\0\x01\0");
    assert!(matches!(fixture.load(empty).await, Err(LoadError::MissingExport)));
}

/// The path and inode of the probe's compiled file. The inode changes when the file is rewritten.
fn cached_file(fixture: &Fixture) -> (PathBuf, u64) {
    use std::os::unix::fs::MetadataExt as _;
    let path = fixture.engine.0.cache.path(&module_digest(&probe()));
    let inode = fs::metadata(&path).expect("a compiled module").ino();
    (path, inode)
}

/// Simulates a second process that uses the same cache.
fn second_engine(fixture: &Fixture) -> Engine {
    let runtime = fixture.runtime.as_ref().expect("it runs").handle().clone();
    Engine::new(fixture.directory.path().join("cache"), runtime, Memory(1 << 30), Compiler::InProcess)
        .expect("an engine")
}

#[tokio::test]
async fn replicas_that_wait_for_one_compilation_read_their_module_once() {
    let fixture = Fixture::new();
    let reads = std::cell::Cell::new(0);
    let digest = module_digest(&probe());
    let read = || {
        reads.set(reads.get() + 1);
        std::future::ready(Ok(probe()))
    };

    let other = fixture.engine.0.load_locks.lock(&digest).await;
    let mut loading = Box::pin(futures_util::future::join_all((0..30).map(|_| fixture.engine.load(&digest, read))));
    assert!(futures_util::poll!(&mut loading).is_pending());
    assert_eq!(reads.get(), 0, "the loads wait for the lock");

    drop(other);
    assert!(loading.await.iter().all(Result::is_ok));
    assert_eq!(reads.get(), 1);
}

#[tokio::test]
async fn a_module_is_compiled_once_and_read_from_disk_after() {
    let fixture = Fixture::new();
    fixture.load(probe()).await.unwrap();
    let (path, inode) = cached_file(&fixture);

    let engine = second_engine(&fixture);
    let started = Instant::now();
    let component = engine.load(&module_digest(&probe()), || async { Ok(probe()) }).await.unwrap();
    eprintln!("loaded from disk in {:?}", started.elapsed());
    assert!(component.is_http_handler() && !component.is_command());
    assert_eq!(cached_file(&fixture), (path.clone(), inode), "it was not written again");
    assert!(engine.cached(&module_digest(&probe())).is_some());
}

#[tokio::test]
async fn a_corrupt_or_untrusted_cache_file_is_not_used() {
    use std::os::unix::fs::PermissionsExt as _;

    let fixture = Fixture::new();
    fixture.load(probe()).await.unwrap();
    let (path, _) = cached_file(&fixture);
    let intact = fs::read(&path).unwrap();
    let other_name = module_digest(b"other");

    let mut flipped = intact.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    for corrupt in [flipped, intact[..intact.len() - 1].to_vec(), b"orca".to_vec(), Vec::new()] {
        fs::write(&path, corrupt).unwrap();
        let engine = second_engine(&fixture);
        assert!(engine.cached(&module_digest(&probe())).is_none());
        engine.load(&module_digest(&probe()), || async { Ok(probe()) }).await.unwrap();
        assert_eq!(fs::read(&path).unwrap(), intact, "it was rewritten");
    }

    // The file is intact, but was compiled from another module.
    fs::copy(&path, fixture.engine.0.cache.path(&other_name)).unwrap();
    assert!(fixture.engine.cached(&other_name).is_none());

    // The file is intact, but world-writable.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
    assert!(fixture.engine.cached(&module_digest(&probe())).is_none());
}

#[tokio::test]
async fn an_engine_is_freed_when_its_owner_drops_it() {
    let fixture = Fixture::new();
    let module = fixture.probe(|_| {}).await;
    fetch(&module, "/version").await;
    drop(module);

    let shared = Arc::downgrade(&fixture.engine.0);
    drop(fixture);
    let started = Instant::now();
    while shared.strong_count() > 0 {
        assert!(started.elapsed() < WAIT_TIMEOUT, "the engine is still referenced");
        tokio::task::yield_now().await;
    }
}
