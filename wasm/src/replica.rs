//! One module replica. It creates an instance for each request and manages it from admission to cleanup.

use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{HOST, HeaderValue};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;
use orca_dataplane::{Body, BodyError, Services};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::resource::Memory;
use orca_model::spec::ModuleLimits;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use wasmtime::Store;
use wasmtime_wasi_http::WasiHttpView as _;
use wasmtime_wasi_http::p2::bindings::Proxy;
use wasmtime_wasi_http::p2::bindings::http::types::Scheme;
use wasmtime_wasi_http::p2::body::HyperOutgoingBody;
use zeroize::Zeroizing;

use super::budget::{BudgetShare, Charge};
use super::engine::{COMMAND_INTERFACE, Component, Engine, HANDLER_INTERFACE, RunningGuard};
use super::failure::{CallContext, CallError};
use super::fast_path::FastPathCredit;
use super::guest::{Deadline, Guest, InstanceConfig, OVERHEAD_BYTES};
use super::outbound::Policy;
use super::spare::{SpareInstance, SpareSlot};
use orca_logs::{Source, Writer};

/// How long a request waits for an instance and for memory before it is rejected. The proxy holds requests for a
/// restarting service equally long. This is enough for a burst to pass or a busy machine to catch up.
pub(super) const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(2);
/// An instance that is interrupted by its own deadline check reports the function that it was in. To let that happen
/// first, the host cancels an instance only after this grace period.
const DEADLINE_GRACE: Duration = Duration::from_millis(30);

/// The configuration of a replica. It has no `Debug`, because `env` may contain secrets. These values are zeroed when
/// the replica stops; an instance's copy exists until its request finishes.
#[expect(missing_debug_implementations, reason = "holds secrets")]
pub struct ReplicaConfig {
    pub replica: ReplicaId,
    pub service: ServiceName,
    pub env: Vec<(String, Zeroizing<String>)>,
    pub limits: ModuleLimits,
    pub log: Writer,
    /// The services of the project that the module may call.
    pub services: Services,
}

/// One replica of a module. Cheap to clone; runs until [`stop`](Module::stop).
#[derive(Clone)]
pub struct Module(pub(super) Arc<Replica>);

pub(super) struct Replica {
    pub(super) engine: Engine,
    pub(super) component: Component,
    replica: ReplicaId,
    service: ServiceName,
    env: Vec<(String, Zeroizing<String>)>,
    pub(super) limits: ModuleLimits,
    log: Writer,
    outbound: Arc<Policy>,
    pub(super) instances: Arc<Semaphore>,
    stopping: CancellationToken,
    pub(super) fast_path: Arc<FastPathCredit>,
    pub(super) spare: SpareSlot,
    pub(super) share: BudgetShare,
}

impl Engine {
    /// Starts a replica of the component.
    pub fn start(&self, component: &Component, config: ReplicaConfig) -> Module {
        let ReplicaConfig { replica, service, mut env, limits, log, services } = config;
        for (name, value) in [("ORCA_SERVICE", service.service.to_string()), ("ORCA_REPLICA", replica.to_string())] {
            if env.iter().all(|(existing, _)| existing != name) {
                env.push((name.to_owned(), value.into()));
            }
        }

        let allowed = Arc::clone(&self.0.allowed_networks);
        let outbound = Policy::new(limits.outbound.clone(), allowed, service.project.clone(), services, log.clone());
        let instances = Arc::new(Semaphore::new(limits.concurrency as usize));
        let engine = self.clone();
        let component = component.clone();
        let stopping = CancellationToken::new();
        let share = self.budget().join(&service);

        Module(Arc::new(Replica {
            engine,
            component,
            replica,
            service,
            env,
            limits,
            log,
            outbound: Arc::new(outbound),
            instances,
            stopping,
            fast_path: Arc::default(),
            spare: SpareSlot::default(),
            share,
        }))
    }
}

impl Module {
    /// A permit for one concurrent request, if one is available.
    pub fn try_acquire_permit(&self) -> Option<InstancePermit> {
        Arc::clone(&self.0.instances).try_acquire_owned().ok().map(InstancePermit)
    }

    /// Serves a request, waiting for a permit if none is given. Returns when the module starts its response; the body
    /// is streamed. Dropping the future aborts the instance. Dropping the body closes the stream, and the instance has
    /// until its deadline to notice.
    pub async fn call(
        &self,
        request: Request<Body>,
        permit: Option<InstancePermit>,
    ) -> Result<Response<Body>, CallError> {
        let result = self.dispatch(request, permit).await;
        if let Err(error) = &result {
            self.0.report_failure(error);
        }
        result
    }

    async fn dispatch(
        &self,
        request: Request<Body>,
        reserved: Option<InstancePermit>,
    ) -> Result<Response<Body>, CallError> {
        let replica = &self.0;
        if !replica.component.is_http_handler() {
            return Err(CallError::NotExported { interface: HANDLER_INTERFACE });
        }

        let (permit, waited) = match reserved {
            Some(InstancePermit(permit)) => (permit, Duration::ZERO),
            None => {
                let started = Instant::now();
                (replica.admit(ADMISSION_WAIT_MAX).await?, started.elapsed())
            }
        };

        let source = match replica.spare.take(replica.limits.timeout) {
            Some(SpareInstance { store, instance, deadline, charge, .. }) => {
                InstanceSource::Spare { store, instance, deadline, charge: charge.into_charge() }
            }
            None => InstanceSource::New(replica.charge(ADMISSION_WAIT_MAX.saturating_sub(waited)).await?),
        };

        let (head_sender, head_receiver) = oneshot::channel();
        let failure = Arc::new(OnceLock::new());
        let mut serving =
            Box::pin(Arc::clone(replica).serve(request, head_sender, Arc::clone(&failure), permit, source));
        let runtime = replica.engine.runtime();
        let first_poll =
            if replica.fast_path.is_fast() { poll_inline(serving.as_mut(), runtime) } else { FirstPoll::Unfinished };
        let mut instance = AbortOnDrop(match first_poll {
            FirstPoll::Unfinished => Some(runtime.spawn(serving).abort_handle()),
            FirstPoll::Panicked => None,
            FirstPoll::Finished(finished) => {
                // A separate task lets the caller send the response first, because cleanup and instantiation take as
                // long as many requests do.
                let replica = Arc::clone(replica);
                tokio::spawn(async move {
                    drop(finished);
                    replica.create_spare();
                });
                None
            }
        });

        match head_receiver.await {
            Ok(Ok(response)) => {
                instance.0 = None;
                Ok(response.map(|body| Body::stream(GuestResponseBody { body, failure })))
            }
            Ok(Err(code)) => Err(CallError::refused(&code)),
            // The instance has exited. It records the reason before exiting.
            Err(_) => Err(failure.get().cloned().unwrap_or(CallError::NoResponse)),
        }
    }

    /// Runs the module once, as a command. Waits up to `wait_max` for an instance: this caller can wait longer than a
    /// request.
    pub async fn run(&self, wait_max: Duration) -> Result<(), CallError> {
        let replica = Arc::clone(&self.0);
        let execution = async {
            let started = Instant::now();
            let permit = replica.admit(wait_max).await?;
            let charge = replica.charge(wait_max.saturating_sub(started.elapsed())).await?;
            let task = self.0.engine.runtime().spawn(Arc::clone(&replica).run(permit, charge));
            let mut instance = AbortOnDrop(Some(task.abort_handle()));
            let result = task.await.unwrap_or_else(|error| Err(CallError::Runtime { problem: error.to_string() }));
            instance.0 = None;
            result
        };

        let result = execution.await;
        if let Err(error) = &result {
            self.0.report_failure(error);
        }
        result
    }

    /// Aborts all instances and admits no more. The proxy is responsible for draining beforehand.
    pub fn stop(&self) {
        self.0.instances.close();
        self.0.stopping.cancel();
        self.0.spare.clear();
    }

    pub fn replica(&self) -> ReplicaId {
        self.0.replica
    }
}

/// A permit for one instance of a module.
#[derive(Debug)]
pub struct InstancePermit(OwnedSemaphorePermit);

/// The result of an instance's first time slice.
enum FirstPoll<T> {
    Unfinished,
    Finished(T),
    Panicked,
}

/// Runs an instance's first time slice on this thread, in the runtime's context.
fn poll_inline<T>(instance: Pin<&mut impl Future<Output = T>>, runtime: &tokio::runtime::Handle) -> FirstPoll<T> {
    // Awaited resources belong to the runtime, which polls them again once the instance has moved there.
    let _entered = runtime.enter();
    let mut context = Context::from_waker(Waker::noop());
    // As on the runtime, a panic aborts the instance and not the caller.
    match catch_unwind(AssertUnwindSafe(|| instance.poll(&mut context))) {
        Ok(Poll::Ready(finished)) => FirstPoll::Finished(finished),
        Ok(Poll::Pending) => FirstPoll::Unfinished,
        Err(_panic) => FirstPoll::Panicked,
    }
}

/// The source of a request's instance.
enum InstanceSource {
    /// A spare instance that was created in advance.
    Spare { store: Store<Guest>, instance: Proxy, deadline: Deadline, charge: Arc<Charge> },
    /// The charge for an instance that must still be created.
    New(Arc<Charge>),
}

/// A finished instance that awaits cleanup. It still holds its permit.
struct FinishedInstance {
    _store: Store<Guest>,
    /// Dropped after the store, whose memory it accounts for.
    _charge: Arc<Charge>,
    _running: RunningGuard,
    _permit: OwnedSemaphorePermit,
}

/// Aborts an instance when its caller stops waiting.
struct AbortOnDrop(Option<tokio::task::AbortHandle>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(instance) = self.0.take() {
            instance.abort();
        }
    }
}

/// Delivers the start of the response to the caller.
type HeadSender =
    oneshot::Sender<Result<Response<HyperOutgoingBody>, wasmtime_wasi_http::p2::bindings::http::types::ErrorCode>>;
/// Holds the error of a failed instance, for the caller to read.
type FailureSlot = Arc<OnceLock<CallError>>;

impl Replica {
    async fn admit(&self, wait_max: Duration) -> Result<OwnedSemaphorePermit, CallError> {
        match tokio::time::timeout(wait_max, Arc::clone(&self.instances).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_closed)) => Err(CallError::Stopped),
            Err(_elapsed) => Err(CallError::Busy { concurrency: self.limits.concurrency }),
        }
    }

    /// Runs one instance for a request. The caller decides when to clean it up.
    async fn serve(
        self: Arc<Self>,
        request: Request<Body>,
        head_sender: HeadSender,
        failure: FailureSlot,
        permit: OwnedSemaphorePermit,
        source: InstanceSource,
    ) -> FinishedInstance {
        let running = self.engine.track_running();
        // The charge is declared first, so that it is dropped last on cancellation.
        let (charge, mut store, instance, deadline) = match source {
            InstanceSource::Spare { store, instance, deadline, charge } => (charge, store, Some(instance), deadline),
            InstanceSource::New(charge) => {
                let deadline = Deadline::after(self.limits.timeout);
                let store = self.create_store(deadline.clone(), &charge);
                (charge, store, None, deadline)
            }
        };

        // The sender is dropped after `failure` is set, because a caller that receives no response reads `failure`.
        let mut head_sender = Some(head_sender);
        let result = {
            let guest = self.handle(&mut store, instance, request, &mut head_sender, deadline.clone());
            self.await_with_deadline(guest, &deadline).await
        };
        if let Err(error) = result {
            let error = self.classify_failure(error, &store);
            // A caller that waits for the response head or body reads this once the store is dropped.
            if failure.set(error.clone()).is_ok() && deadline.is_extended() {
                self.report_failure(&error);
            }
        }

        FinishedInstance { _store: store, _charge: charge, _running: running, _permit: permit }
    }

    async fn handle(
        &self,
        store: &mut Store<Guest>,
        instance: Option<Proxy>,
        request: Request<Body>,
        head_sender: &mut Option<HeadSender>,
        deadline: Deadline,
    ) -> wasmtime::Result<()> {
        let handler_pre =
            self.component.handler().expect("`dispatch` has checked that the component exports a handler");
        let (scheme, request) = self.to_guest_request(request);
        let timeout = self.limits.timeout;
        let mut http = store.data_mut().http();
        let request = http.new_incoming_request(scheme, request)?;
        let response_slot = Arc::new(Mutex::new(None));

        let response = http.new_response_outparam_from_callback({
            let response_slot = Arc::clone(&response_slot);
            move |response| {
                deadline.extend(timeout);
                *response_slot.lock() = Some(response);
            }
        })?;

        let guest = async {
            let instance = match instance {
                Some(instance) => instance,
                None => handler_pre.instantiate_async(&mut *store).await?,
            };
            instance.wasi_http_incoming_handler().call_handle(store, request, response).await
        };

        // The response is forwarded when the guest's time slice ends, at most a tick later. Most guests have finished
        // by then, so the caller wakes once instead of for the head, the body and its end.
        let mut guest = pin!(guest);
        let mut first_slice_start = Some(Instant::now());

        poll_fn(|context| {
            let polled = guest.as_mut().poll(context);
            if let Some(started) = first_slice_start.take() {
                self.fast_path.record_slice(started.elapsed(), polled.is_ready());
            }
            let response = response_slot.lock().take();
            if let Some(response) = response
                && let Some(head_sender) = head_sender.take()
            {
                // If the caller stopped waiting, the instance is about to be aborted.
                let _ = head_sender.send(response);
            }
            polled
        })
        .await
    }

    async fn run(self: Arc<Self>, _permit: OwnedSemaphorePermit, charge: Arc<Charge>) -> Result<(), CallError> {
        let Some(command_pre) = self.component.command() else {
            return Err(CallError::NotExported { interface: COMMAND_INTERFACE });
        };
        let _running = self.engine.track_running();
        let deadline = Deadline::after(self.limits.timeout);
        let mut store = self.create_store(deadline.clone(), &charge);

        let result = {
            let guest = async {
                let instance = command_pre.instantiate_async(&mut store).await?;
                instance.wasi_cli_run().call_run(&mut store).await
            };
            self.await_with_deadline(guest, &deadline).await
        };
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(())) => Err(CallError::Exited { code: 1 }),
            Err(error) => match self.classify_failure(error, &store) {
                // This is the normal exit of a C or Rust program.
                CallError::Exited { code: 0 } => Ok(()),
                error => Err(error),
            },
        }
    }

    /// Waits for an instance until its deadline, which may be extended, or until the replica stops.
    async fn await_with_deadline<T>(
        &self,
        guest: impl Future<Output = wasmtime::Result<T>>,
        deadline: &Deadline,
    ) -> Result<T, InstanceFailure> {
        let mut guest = pin!(guest);
        let mut stopping = pin!(self.stopping.cancelled());
        let cutoff = || (deadline.at() + DEADLINE_GRACE).into();
        let mut timer = pin!(tokio::time::sleep_until(cutoff()));

        loop {
            tokio::select! {
                // Polls the guest first: if it finishes in its first time slice, no timer is needed.
                biased;
                result = &mut guest => return result.map_err(InstanceFailure::Error),
                () = &mut stopping => return Err(InstanceFailure::Stopped),
                () = &mut timer => {
                    if cutoff() <= timer.deadline() {
                        return Err(InstanceFailure::Deadline);
                    }
                    timer.as_mut().reset(cutoff());
                }
            }
        }
    }

    fn classify_failure(&self, failure: InstanceFailure, store: &Store<Guest>) -> CallError {
        let ModuleLimits { memory, timeout, .. } = self.limits;
        match failure {
            InstanceFailure::Stopped => CallError::Stopped,
            InstanceFailure::Deadline => CallError::TimedOut { limit: timeout, location: None },
            InstanceFailure::Error(error) => {
                let memory_denied = store.data().memory_denied();
                let exhausted_budget = store.data().budget_was_exhausted().then(|| self.share.limits());
                CallError::classify(&error, &CallContext { timeout, memory, memory_denied, exhausted_budget })
            }
        }
    }

    /// Creates the instance for the next request, if the module is fast and the node has capacity.
    pub(super) fn create_spare(&self) {
        if !self.fast_path.is_fast() || self.is_stopping() || self.spare.is_present() {
            return;
        }

        let (Some(handler), Some(permit)) = (self.component.handler(), self.engine.try_acquire_spare_permit()) else {
            return;
        };

        // No spare is created while memory is scarce.
        let Some(charge) = self.share.charge_spare(self.instance_bytes()) else { return };
        // While the instance counts as running, the ticker interrupts a long time slice.
        let _running = self.engine.track_running();
        let deadline = Deadline::after(self.limits.timeout);
        let mut store = self.create_store(deadline.clone(), charge.charge());
        let first_poll = poll_inline(pin!(handler.instantiate_async(&mut store)), self.engine.runtime());
        match first_poll {
            FirstPoll::Finished(Ok(instance)) => {
                self.spare.put(SpareInstance { store, instance, deadline, charge, _permit: permit })
            }
            FirstPoll::Finished(Err(_)) | FirstPoll::Unfinished | FirstPoll::Panicked => {}
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    fn create_store(&self, deadline: Deadline, charge: &Arc<Charge>) -> Store<Guest> {
        let Replica { env, limits, log, outbound, fast_path, .. } = self;
        let memory = limits.memory;
        let host = limits.host;
        Guest::create_store(
            self.engine.wasmtime(),
            InstanceConfig { env, memory, host, charge, log, outbound, fast_path, deadline },
        )
    }

    /// The bytes charged before an instance is created.
    pub(crate) fn instance_bytes(&self) -> u64 {
        OVERHEAD_BYTES + self.component.initial_memory(self.limits.memory).0
    }

    /// Charges the initial memory of an instance.
    async fn charge(&self, wait_max: Duration) -> Result<Arc<Charge>, CallError> {
        let bytes = self.instance_bytes();
        if let Some(charge) = self.share.charge(bytes) {
            return Ok(Arc::new(charge));
        }

        let waiting = tokio::time::timeout(wait_max, self.share.wait(bytes));
        let charge = tokio::select! {
            charge = waiting => charge.ok().flatten(),
            () = self.stopping.cancelled() => return Err(CallError::Stopped),
        };

        let (service_limit, total) = self.share.limits();
        charge.map(Arc::new).ok_or(CallError::NoMemory { needed: Memory(bytes), service_limit, total })
    }

    /// Converts a request to the form that the module receives.
    fn to_guest_request(&self, mut request: Request<Body>) -> (Scheme, Request<GuestBody>) {
        let headers = request.headers_mut();
        // The proxy terminates TLS and reports it in this header.
        let tls = headers.get("x-forwarded-proto").is_some_and(|proto| proto == "https");
        let host = headers.get(HOST);
        if host.is_none_or(|host| host.to_str().is_err()) && request.uri().authority().is_none() {
            // HTTP/1.0 may omit the host, but WASI requires one.
            let name = HeaderValue::from_str(self.service.service.as_str()).expect("a label is a header value");
            request.headers_mut().insert(HOST, name);
        }

        let scheme = if tls { Scheme::Https } else { Scheme::Http };
        (scheme, request.map(|body| body.map_err(to_wasi_error as fn(BodyError) -> wasmtime_wasi_http::Error)))
    }

    /// Writes a failed call to the replica's log. Errors that the module did not cause are omitted: a line for each
    /// excess request would displace the module's own output.
    fn report_failure(&self, error: &CallError) {
        match error {
            CallError::Busy { .. } | CallError::NodeBusy | CallError::Stopped => {}
            CallError::NoMemory { .. } => self.engine.budget().record_refusal(&self.service),
            error => {
                if let CallError::BudgetExhausted { .. } = error {
                    self.engine.budget().record_refusal(&self.service);
                }
                self.fast_path.reset();
                self.log.line(Source::Orca, &error.to_string());
            }
        }
    }
}

type GuestBody = http_body_util::combinators::MapErr<Body, fn(BodyError) -> wasmtime_wasi_http::Error>;

fn to_wasi_error(_: BodyError) -> wasmtime_wasi_http::Error {
    wasmtime_wasi_http::Error::ConnectionTerminated
}

/// The reason why an instance did not finish normally.
enum InstanceFailure {
    Error(wasmtime::Error),
    Deadline,
    Stopped,
}

/// A response body. It returns an error if the instance failed, so that a truncated body does not appear complete.
struct GuestResponseBody {
    body: HyperOutgoingBody,
    failure: FailureSlot,
}

impl http_body::Body for GuestResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(context).map(|frame| match frame {
            Some(Ok(frame)) => Some(Ok(frame)),
            Some(Err(error)) => Some(Err(BodyError::Module(Box::new(error)))),
            None => self.failure.get().map(|error| Err(BodyError::Module(Box::new(error.clone())))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl fmt::Debug for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.0.service, self.0.replica)
    }
}
