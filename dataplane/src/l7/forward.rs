//! A request's way to a replica and the response's way back. Both bodies are streamed; nothing of them is kept. A
//! request is sent again only where that cannot do anything twice: when nothing of it was sent, or when its method
//! is idempotent, it has no body and not a byte of a response came. While a service has no replica that takes
//! connections, as when its only one restarts, its requests are held for a moment instead of refused.

use std::borrow::Cow;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::upgrade::OnUpgrade;
use orca_cluster::id::{NodeId, ReplicaId, ServiceName};
use orca_cluster::path::{PathProblem, resolve, with_separators};
use orca_cluster::route::Absence;
use orca_cluster::spec::Protocol;
use orca_cluster::traffic::Fault;
use tokio::time::Instant;

use super::connection::Security;
use super::count::Held;
use super::exchange::{Content, Counted, Exchange, spoken_for};
use super::grpc::{self, Call};
use super::https::{self, Arrival, Verdict, redirect};
use super::pacing::Paced;
use super::page::{Asked, Refusal, page};
use super::rewrite::{Head, Rewrite};
use super::route::host_name;
use super::rules::Asker;
use super::socket::End;
use super::sticky::Wish;
use super::table::{Backend, Replica, Service, Target};
use super::turn::Turn;
use super::upgrade;
use super::upload::Upload;
use super::upstream::h2::{self, Unprocessed};
use super::upstream::stream::{Destination, Stream};
use super::upstream::{self, Answer, Ask, Link};
use crate::header::{Hop, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO, X_REQUEST_ID, strip, strip_request};
use crate::l7::body::{Body, BodyError};
use crate::neighbours::{RESTART_WAIT_MAX, RESTARTING};
use crate::{ModuleError, WhenBusy};

/// Between two rounds of trying a service's replicas: at first short beside the start of a process, then longer, since
/// many may be waiting. Whichever gets through first wakes the others.
const HOLD_PAUSE_MIN: Duration = Duration::from_millis(10);
const HOLD_PAUSE_MAX: Duration = Duration::from_millis(160);
/// Replicas that may refuse before a round counts as failed: with more, the next round tries others.
const CONNECTS_PER_ROUND: usize = 3;

/// About what is read with a head, and holds the beginning of a body.
const BODY_HELD: usize = 8 << 10;

/// Answers one request of a client.
pub async fn serve(turn: Turn, request: Request<Incoming>) -> Response<Counted> {
    let mut exchange = Exchange::begin(turn.clone(), &request);
    let headers = request.headers();
    let (accept, method) = (headers.get(header::ACCEPT).cloned(), request.method().clone());
    let asked = Asked { accept, method, call: Call::of(headers) };
    let mut deadline = asked.call.as_ref().and_then(|call| call.timeout).map(|timeout| {
        // In a box: it is large, and other requests have none.
        Box::pin(tokio::time::sleep_until(Instant::from(exchange.arrived()) + timeout))
    });
    turn.converse(false);
    let id = request_id(turn.worker().random());
    let hold = Hold::new(&turn, exchange.arrived().into());
    let mut way =
        Way { turn: &turn, exchange: &mut exchange, service: None, id: &id, is_unasked: false, hold, hsts: None };
    let passed = {
        let mut going = pin!(way.go(request));
        // Whatever it waits for is given up with it.
        poll_fn(|context| match (going.as_mut().poll(context), &mut deadline) {
            (Poll::Pending, Some(deadline)) => deadline.as_mut().poll(context).map(|()| Err(Refusal::Deadline)),
            (polled, _) => polled,
        })
        .await
    };
    match passed {
        Ok(Passed::Response(mut response)) => {
            if let Some(hsts) = way.hsts.take() {
                response.headers_mut().insert(header::STRICT_TRANSPORT_SECURITY, hsts);
            }
            exchange.answered(response.status());
            if asked.call.is_none() {
                return response.map(|content| Counted::new(content, exchange));
            }
            if let Some(status) = grpc::failure(response.headers()) {
                exchange.counts_as(status);
            }
            response.map(|content| Counted::of_call(content, exchange, deadline))
        }
        Ok(Passed::Upgrade { headers, replica, end, ours }) => {
            let mut response = Response::new(Counted::uncounted());
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            *response.headers_mut() = headers;
            exchange.answered(response.status());
            exchange.upgraded();
            turn.upgraded();
            let protocol = response.headers().get(header::UPGRADE);
            let is_websocket = protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
            let websocket_of = is_websocket.then_some(replica);
            tokio::task::spawn_local(upgrade::run(ours, end, websocket_of, exchange));
            response
        }
        Err(refusal) => {
            let service = way.service.take();
            let name = service.as_ref().map(|service| &service.name);
            tracing::debug!(?refusal, service = name.map(tracing::field::display), "a request could not be served");
            let mut page = page(&refusal, name, &id, &asked);
            if way.is_unasked {
                page.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if let Some(rules) = service.as_ref().and_then(|service| service.rules.as_ref()) {
                rules.apply_to_page(page.headers_mut());
            }
            if refusal.is_by_rule() {
                turn.worker().book.refused(refusal.reason());
            }
            exchange.refused(refusal.reason());
            exchange.answered(page.status());
            // The deadline is the client's own, and says nothing about a replica.
            if !matches!(refusal, Refusal::Deadline) {
                exchange.counts_as(refusal.status());
            }
            page.map(|body| Counted::new(Content::Ours(body), exchange))
        }
    }
}

/// What came back.
enum Passed {
    Response(Response<Content>),
    /// The replica agreed to change protocols.
    Upgrade {
        headers: HeaderMap,
        replica: Rc<Replica>,
        end: End<Stream>,
        ours: OnUpgrade,
    },
}

impl Passed {
    fn ours(response: Response<Body>) -> Passed {
        Passed::Response(response.map(Content::Ours))
    }
}

/// One request under way.
struct Way<'a> {
    turn: &'a Turn,
    exchange: &'a mut Exchange,
    service: Option<Rc<Service>>,
    id: &'a HeaderValue,
    /// The client waits with a body that nobody has asked for, and will not send: nothing can follow on its connection.
    is_unasked: bool,
    hold: Hold<'a>,
    /// The client is told to use nothing but HTTPS from now on.
    hsts: Option<HeaderValue>,
}

/// The request as it goes to a replica, for as long as it is ours.
struct Outgoing {
    method: Method,
    head: Head,
    /// `None` for a call by name, and once they are among the others.
    ours: Option<Ours>,
    body: Body,
    /// The client waits with the body until it is asked for.
    expects: bool,
    /// The client can be sent responses that precede the response.
    takes_interim: bool,
    /// The client asks for another protocol.
    may_upgrade: bool,
    /// The same as it goes over a wire, from the first attempt to send it on.
    upload: Option<Upload>,
    /// Sending it twice is as good as once, and it is all here.
    is_repeatable: bool,
}

/// The fields that we add. They are put among the others only for a module: over a wire they go as they are.
struct Ours {
    forwarded_for: HeaderValue,
    proto: HeaderValue,
    id: HeaderValue,
    host: Option<HeaderValue>,
}

impl Ours {
    fn fields(&self) -> impl Iterator<Item = (&HeaderName, &HeaderValue)> {
        let always =
            [(&X_FORWARDED_FOR, &self.forwarded_for), (&X_FORWARDED_PROTO, &self.proto), (&X_REQUEST_ID, &self.id)];
        always.into_iter().chain(self.host.iter().map(|host| (&X_FORWARDED_HOST, host)))
    }
}

/// Who was asked last, and where.
struct Tried {
    replica: ReplicaId,
    at: Target,
}

/// Why an attempt gave no response.
enum Failed {
    /// Nothing was sent: the replica takes no connection.
    Refused(io::Error),
    /// The same of a module that is busy, or not loaded.
    GivenBack,
    /// Nothing was sent: a kept connection had been closed, or the replica is not there any more.
    Stale,
    /// It was sent, and the connection broke without a byte of a response.
    Broken {
        reused: bool,
        error: io::Error,
    },
    /// A response came that cannot be passed on.
    Fault(Fault),
    Late,
    /// The client broke off.
    Client(BodyError),
    Module(ModuleError),
}

impl Way<'_> {
    async fn go(&mut self, mut request: Request<Incoming>) -> Result<Passed, Refusal> {
        let (client, worker) = (self.turn.connection(), self.turn.worker());
        if request.method() == Method::CONNECT {
            return Err(Refusal::Method);
        }
        // Of HTTP/1.1 no such head comes here.
        if request.headers().len() > worker.limits.fields_max {
            return Err(Refusal::TooManyFields);
        }
        if request.headers().contains_key(header::UPGRADE) {
            self.turn.keep_upgrade(&mut request);
        }
        let (parts, body) = request.into_parts();
        if let Some(callee) = &client.callee {
            // In a box of its own: other requests need not have room for it.
            return Box::pin(self.go_by_name(callee, parts, body)).await;
        }
        let authority = authority(&parts.uri, parts.version, &parts.headers)?;
        let host = match &authority {
            None => None,
            Some(value) => {
                let text = value.to_str().map_err(|_| Refusal::Host)?;
                Some(host_name(text).ok_or(Refusal::Host)?)
            }
        };
        self.exchange.named(self.id.to_str().unwrap_or_default(), host.as_deref());
        let is_named_in_target = parts.uri.authority().is_some();
        let path = asked_path(&parts.method, &parts.uri)?;
        let raw = self.exchange.target().map(|target| in_origin_form(&target));
        if client.security == Security::Missing {
            let url = self.url(host.as_deref(), &parts.uri, raw.as_deref());
            return Err(Refusal::Misplaced(url.unwrap_or_else(|| "https://".to_owned())));
        }
        let path = raw.as_deref().map_or(path, |raw| split_query(raw).0);
        let path = resolve(path).map_err(Refusal::Path)?;
        let mut service = {
            let table = worker.table();
            if let (Security::None, Some(proof)) = (&client.security, table.proof(&path)) {
                self.exchange.diverted("acme_challenge");
                return Ok(Passed::ours(Response::new(Body::whole(proof.to_owned()))));
            }
            let found = |path: &[u8]| table.find(host.as_deref(), path);
            let service = found(&path);
            // A replica that takes an escaped slash for one reads a path that another's route may cover.
            if let Some(open) = with_separators(&path).map_err(Refusal::Path)?
                && found(&open).map(Rc::as_ptr) != service.map(Rc::as_ptr)
            {
                return Err(Refusal::Path(PathProblem::HiddenSeparator));
            }
            Rc::clone(service.ok_or(Refusal::NoRoute)?)
        };
        let told = if client.is_trusted { Told::by(&parts.headers) } else { Told::default() };
        let verdict = self.judge(&service, host.as_deref(), &told);
        if verdict == Verdict::PassAndTell {
            self.hsts = service.https.hsts.clone();
        }
        // Before it is sent to HTTPS: it gets where it belongs in one step.
        if let Some(rules) = &service.rules {
            let target = raw.as_deref().or(parts.uri.path_and_query().map(|target| target.as_str().as_bytes()));
            let query = target.map_or(&b""[..], |target| split_query(target).1);
            if let Some(response) = rules.redirect(host.as_deref(), &path, query) {
                self.exchange.diverted("redirect");
                return Ok(Passed::ours(response));
            }
        }
        match verdict {
            Verdict::Pass | Verdict::PassAndTell => {}
            // Its client could not follow it.
            Verdict::Redirect if Call::of(&parts.headers).is_some() => return Err(Refusal::TlsNeeded),
            Verdict::Redirect => {
                if let Some(response) =
                    self.url(host.as_deref(), &parts.uri, raw.as_deref()).and_then(|url| redirect(&url))
                {
                    self.exchange.diverted("to_https");
                    return Ok(Passed::ours(response));
                }
            }
            Verdict::Misdirected if client.secured().is_some() => return Err(Refusal::TlsOff),
            Verdict::Misdirected => return Err(Refusal::TlsNeeded),
        }
        self.exchange.routed(&service);

        let mut headers = parts.headers;
        let is_trusted = client.is_trusted;
        let rules = service.rules.clone();
        let mut address = client.peer;
        if let Some(rules) = &rules {
            // For its pages.
            self.service = Some(Rc::clone(&service));
            if is_trusted {
                address = spoken_for(client, &headers).unwrap_or(address);
            }
            rules.admit(address, self.exchange.arrived())?;
            if rules.asks_for_login() {
                // In a box of its own: other requests need not have room for it.
                Box::pin(rules.log_in(address, &mut headers)).await?;
                // Time has passed: only what the table says now may be chosen.
                service = worker.table().services.get(&service.name).cloned().ok_or(Refusal::NoRoute)?;
            }
            rules.takes(body.size_hint().exact())?;
        }
        let hop = strip_request(&mut headers, is_trusted);
        // What a client says of itself is gone, but for what a trusted one says, which has been taken up.
        headers.remove(&X_REQUEST_ID);
        if is_trusted {
            for name in [&X_FORWARDED_FOR, &X_FORWARDED_PROTO, &X_FORWARDED_HOST] {
                headers.remove(name);
            }
        }
        let (uri, raw) = match (&raw, path) {
            (Some(raw), path) => {
                let target = [&*path, split_query(raw).1].concat();
                (escaped(&target).ok_or(Refusal::Target)?, Some(target))
            }
            (None, Cow::Owned(path)) => (with_path(&parts.uri, path), None),
            (None, Cow::Borrowed(_)) => (origin_form(parts.uri), None),
        };
        if is_named_in_target || authority.is_none() {
            // A client of HTTP/1.0 may not know the name; the request we make of it needs one.
            headers.insert(header::HOST, authority.clone().unwrap_or(HeaderValue::from_static("")));
        }
        if let Some(host) = &service.host {
            headers.insert(header::HOST, host.clone());
        }
        let ours = Ours {
            forwarded_for: told.before(&client.forwarded_for),
            proto: told.proto.unwrap_or(HeaderValue::from_static(if client.secured().is_some() {
                "https"
            } else {
                "http"
            })),
            id: self.id.clone(),
            host: authority.map(|authority| told.host.unwrap_or(authority)),
        };
        let is_head = parts.method == Method::HEAD;
        let asker = rules.as_ref().map(|rules| rules.asker(address, is_head, ours.proto == "https", &headers));
        let body = match &rules {
            Some(rules) if !body.is_end_stream() => Body::of_client_under(rules, body, is_trusted),
            _ => Body::of_client(body, is_trusted),
        };
        let mut outgoing = self.outgoing(parts.method, parts.version, Head::new(uri, raw, headers), hop, body);
        outgoing.ours = Some(ours);
        let delivered = self.deliver(service, &mut outgoing, asker.as_ref()).await;
        self.is_unasked = outgoing.is_unasked();
        match asker {
            Some(asker) => delivered.map(|passed| self.under_rules(passed, &asker)),
            None => delivered,
        }
    }

    /// A call by name goes through the proxy only to be counted. It keeps the target and the fields that it would have on a
    /// direct connection, and no rule applies to it.
    async fn go_by_name(&mut self, callee: &ServiceName, parts: Parts, body: Incoming) -> Result<Passed, Refusal> {
        self.exchange.named(self.id.to_str().unwrap_or_default(), None);
        let service = self.turn.worker().table().services.get(callee).cloned().ok_or(Refusal::NoRoute)?;
        self.exchange.routed(&service);
        let Parts { method, version, uri, mut headers, .. } = parts;
        let hop = strip_request(&mut headers, true);
        if !headers.contains_key(header::HOST) {
            // HTTP/2 has it in the target, and HTTP/1.0 may have none.
            let host = uri.authority().map_or(callee.service.as_str(), Authority::as_str);
            headers.insert(header::HOST, HeaderValue::from_str(host).map_err(|_| Refusal::Host)?);
        }
        let raw = self.exchange.target().map(|target| in_origin_form(&target));
        let uri = match &raw {
            Some(raw) => escaped(raw).ok_or(Refusal::Target)?,
            None => origin_form(uri),
        };
        let mut outgoing = self.outgoing(method, version, Head::new(uri, raw, headers), hop, Body::from(body));
        let delivered = self.deliver(service, &mut outgoing, None).await;
        self.is_unasked = outgoing.is_unasked();
        delivered
    }

    /// Adds the fields for the hop to the replica.
    fn outgoing(&self, method: Method, version: Version, mut head: Head, hop: Hop, body: Body) -> Outgoing {
        let headers = &mut head.headers;
        if hop.trailers {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
            headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
        }
        let is_empty = body.is_end_stream();
        let expects = !is_empty && expects_continue(version, headers);
        let upgrade = hop.upgrade.filter(|_| is_empty && version != Version::HTTP_10);
        let may_upgrade = upgrade.is_some();
        if let Some(protocol) = upgrade {
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(header::UPGRADE, protocol);
        }
        Outgoing {
            is_repeatable: is_empty && method.is_idempotent(),
            method,
            head,
            ours: None,
            body: self.turn.follow(body),
            expects,
            takes_interim: version == Version::HTTP_11,
            may_upgrade,
            upload: None,
        }
    }

    /// Does with a response what the service's file says.
    fn under_rules(&self, passed: Passed, asker: &Asker) -> Passed {
        let Some(rules) = self.service.as_ref().and_then(|service| service.rules.as_ref()) else { return passed };
        let replica = self.exchange.replica();
        match passed {
            Passed::Response(response) => {
                let (mut head, mut content) = response.into_parts();
                rules.apply_to_response(&mut head.headers);
                if let Some(replica) = replica {
                    rules.keep_session(asker, replica, &mut head.headers);
                }
                let length = content.length();
                if let Some(encoder) = rules.encoder(asker, head.status, &mut head.headers, length) {
                    content = content.encoded(encoder);
                }
                Passed::Response(Response::from_parts(head, content))
            }
            Passed::Upgrade { mut headers, replica, end, ours } => {
                rules.keep_session(asker, replica.id, &mut headers);
                Passed::Upgrade { headers, replica, end, ours }
            }
        }
    }

    /// What follows from how it came.
    fn judge(&self, service: &Service, host: Option<&str>, told: &Told) -> Verdict {
        let (client, worker) = (self.turn.connection(), self.turn.worker());
        let table = worker.table();
        let certificates = table.certificates.as_ref().zip(host);
        service.https.judge(Arrival {
            is_secure: client.secured().is_some(),
            is_secure_elsewhere: told.proto.as_ref().is_some_and(|proto| proto == "https"),
            is_certified: certificates.is_some_and(|(certificates, host)| certificates.are_trusted(host)),
            has_port: worker.https_port.is_some(),
        })
    }

    /// Where it should have gone, if it had come by HTTPS.
    fn url(&self, host: Option<&str>, uri: &Uri, raw: Option<&[u8]>) -> Option<String> {
        let escaped = raw.and_then(escaped);
        let target = escaped.as_ref().unwrap_or(uri).path_and_query();
        Some(https::url(host?, self.turn.worker().https_port?, target))
    }

    /// Tries replicas until one answers or there is no sense in it any more.
    async fn deliver(
        &mut self,
        mut service: Rc<Service>,
        outgoing: &mut Outgoing,
        asker: Option<&Asker>,
    ) -> Result<Passed, Refusal> {
        let worker = Rc::clone(self.turn.worker());
        let mut retries = 0;
        // Who has refused it in this round, or broken off.
        let mut avoid = Vec::new();
        // All modules were busy: it waits for a place at one of them, drawn by weight as if none had been.
        let mut waits = false;
        loop {
            self.service = Some(Rc::clone(&service));
            let when_busy = if waits || service.backends.len() == 1 { WhenBusy::Wait } else { WhenBusy::GiveBack };
            let wish = service.rules.as_ref().zip(asker).map_or(Wish::Any, |(rules, asker)| rules.wish(asker));
            let chosen = service.choose(worker.now(), worker.random_pair(), &avoid, wish);
            let is_last = chosen.is_none_or(|backend| avoid.len() + 1 >= service.tries_max(backend.target));
            let failed = match chosen {
                None if !service.absence.may_end_soon() => return Err(Refusal::Absent(service.absence)),
                None => None,
                Some(backend) => match self.attempt(&service, backend, when_busy, outgoing).await {
                    Ok(passed) => return Ok(passed),
                    Err(failed) => Some((Tried { replica: backend.replica.id, at: backend.target }, failed)),
                },
            };
            let is_held = match failed {
                None => true,
                Some((_, Failed::Stale)) => false,
                Some((Tried { replica, at }, Failed::Refused(error))) => {
                    tracing::debug!(%replica, %at, %error, "a replica accepted no connection");
                    avoid.push(replica);
                    self.hold.awaits_restart |= error.kind() == RESTARTING;
                    // Nor will the others that are there.
                    if let (Some(node), io::ErrorKind::HostUnreachable | RESTARTING) = (at.node(), error.kind()) {
                        avoid.extend(service.on_node(node).filter(|other| *other != replica));
                    }
                    is_last
                }
                Some((_, Failed::GivenBack)) if is_last && when_busy == WhenBusy::GiveBack => {
                    waits = true;
                    avoid.clear();
                    false
                }
                Some((Tried { replica, .. }, Failed::GivenBack)) => {
                    avoid.push(replica);
                    is_last
                }
                Some((Tried { replica, at }, Failed::Broken { reused, error })) => {
                    tracing::debug!(%replica, %at, reused, %error, "a replica closed the connection before it responded");
                    if !outgoing.is_repeatable || retries >= worker.limits.retries_max {
                        self.exchange.fault(Fault::NoResponse);
                        return Err(Refusal::Broken);
                    }
                    retries += 1;
                    self.exchange.retried();
                    if !reused {
                        avoid.push(replica);
                    }
                    false
                }
                Some((Tried { replica, at }, Failed::Fault(fault))) => {
                    tracing::warn!(service = %service.name, %replica, %at, why = %fault, "a replica sent a response that cannot be passed on");
                    self.exchange.fault(fault);
                    return Err(Refusal::Fault(fault));
                }
                Some((Tried { replica, at }, Failed::Late)) => {
                    self.exchange.fault(Fault::Late);
                    tracing::debug!(%replica, %at, "a replica did not respond within the timeout");
                    return Err(Refusal::Late(service.response_timeout));
                }
                Some((_, Failed::Client(BodyError::TooLarge))) => {
                    let body_max = service.rules.as_ref().and_then(|rules| rules.body_max);
                    return Err(Refusal::TooLarge(body_max.unwrap_or_default()));
                }
                Some((_, Failed::Client(error))) => {
                    tracing::debug!(%error, "a client closed the connection in the middle of its request");
                    return Err(Refusal::Incomplete);
                }
                // As when a connection is refused: it has just been stopped.
                Some((Tried { replica, .. }, Failed::Module(ModuleError::Unavailable))) if outgoing.is_repeatable => {
                    avoid.push(replica);
                    is_last
                }
                Some((_, Failed::Module(error))) => return Err(Refusal::Module(error)),
            };
            if is_held {
                let is_absent = service.backends.is_empty();
                self.exchange.routed(&service);
                if !self.hold.pause(&service, || outgoing.bytes_here()).await {
                    return Err(if is_absent { service.absent() } else { Refusal::Refusing });
                }
                avoid.clear();
                waits = false;
            }
            // Time has passed: only what the table says now may be chosen.
            service = worker.table().services.get(&service.name).cloned().ok_or(Refusal::NoRoute)?;
        }
    }

    async fn attempt(
        &mut self,
        service: &Service,
        backend: &Backend,
        when_busy: WhenBusy,
        outgoing: &mut Outgoing,
    ) -> Result<Passed, Failed> {
        self.exchange.attempted(backend);
        outgoing.rewrite(backend.rewrite.as_ref().filter(|_| self.turn.connection().callee.is_none()));
        let target = backend.target;
        match target {
            Target::Module => return self.call(service, backend, outgoing, when_busy).await,
            Target::Address(_) | Target::Via(_) if backend.protocol == Protocol::H2c => {
                return self.share(service, backend, outgoing).await;
            }
            Target::Address(_) | Target::Via(_) => {}
        }
        let replica = &backend.replica;
        let worker = self.turn.worker();
        let idle_since_min = if outgoing.is_repeatable { 0 } else { worker.recently() };
        let kept = replica.pool.borrow_mut().take(target, idle_since_min);
        let link = match kept {
            Some(link) => link,
            None => {
                let connected = Link::connect(&self.destination(backend), worker.limits.connect_time_max).await;
                // Tables have come that do not have it here any more: another container may have taken the connection.
                if replica.target.get() != Some(target) {
                    return Err(Failed::Stale);
                }
                connected.map_err(|error| {
                    if !is_our_shortage(&error) && error.kind() != RESTARTING {
                        replica.failed(worker.now());
                    }
                    Failed::Refused(error)
                })?
            }
        };
        self.hold.goes_on();
        let reused = link.reused;
        let ask = Ask {
            is_head: outgoing.method == Method::HEAD,
            head_bytes_max: service.response_head_max,
            bypass: self.turn.bypass(),
            aside: self.turn.aside().filter(|_| outgoing.takes_interim),
        };
        self.turn.expect(outgoing.expects);
        let answered = self.turn.in_time(service.response_timeout, link.exchange(outgoing.upload(), ask)).await;
        self.turn.expect(false);
        match answered {
            None => Err(Failed::Late),
            Some(Ok(answer)) => {
                if replica.succeeded() {
                    worker.reachable.notify_waiters();
                }
                pass_on(answer, outgoing.may_upgrade.then_some(self.turn), replica)
            }
            Some(Err(upstream::Failed::Fault(fault))) => Err(Failed::Fault(fault)),
            Some(Err(upstream::Failed::Client(error))) => Err(Failed::Client(error)),
            Some(Err(upstream::Failed::Unsent(error) | upstream::Failed::Broken(error))) => {
                // What else is kept for this replica was probably closed with it.
                replica.pool.borrow_mut().clear();
                if !reused {
                    replica.failed(worker.now());
                }
                match outgoing.upload {
                    Some(Upload { has_begun: false, .. }) if reused => Err(Failed::Stale),
                    Some(Upload { has_begun: false, .. }) => Err(Failed::Refused(error)),
                    _ => Err(Failed::Broken { reused, error }),
                }
            }
        }
    }

    fn destination(&self, backend: &Backend) -> Destination {
        let neighbours = Arc::clone(&self.turn.worker().neighbours);
        Destination { replica: backend.replica.id, target: backend.target, neighbours }
    }

    /// Sends it over a connection that other requests use too, to a replica that speaks HTTP/2.
    async fn share(&mut self, service: &Service, backend: &Backend, outgoing: &mut Outgoing) -> Result<Passed, Failed> {
        let (replica, worker) = (&backend.replica, self.turn.worker());
        let time_max = worker.limits.connect_time_max;
        let place = replica.shared.place(&self.destination(backend), service.response_head_max, time_max).await;
        if replica.target.get() != Some(backend.target) {
            return Err(Failed::Stale);
        }
        let place = place.map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                return Failed::Fault(Fault::Syntax);
            }
            // One that has all its places taken is well.
            if !is_our_shortage(&error) && !matches!(error.kind(), io::ErrorKind::QuotaExceeded | RESTARTING) {
                replica.failed(worker.now());
            }
            Failed::Refused(error)
        })?;
        self.hold.goes_on();
        // Both sides of a call may be silent for long. Of others that is not accepted, whatever they say of themselves.
        self.turn.converse(Call::of(&outgoing.head.headers).is_some());
        let reused = place.is_reused();
        let gone = || Failed::Broken { reused, error: io::ErrorKind::BrokenPipe.into() };
        let body = outgoing.take_body().ok_or_else(gone)?;
        let ours = outgoing.ours.iter().flat_map(Ours::fields);
        let mut headers = outgoing.head.headers.clone();
        headers.extend(ours.map(|(name, value)| (name.clone(), value.clone())));
        let head = h2::head(outgoing.method.clone(), &outgoing.head.uri, headers);
        let aside = self.turn.aside().filter(|_| outgoing.takes_interim).map(|(aside, _)| aside);
        let exchanged = place.exchange(head, body, aside);
        match self.turn.in_time(service.response_timeout, exchanged).await.ok_or(Failed::Late)? {
            Ok(mut response) => {
                if replica.succeeded() {
                    worker.reachable.notify_waiters();
                }
                strip(response.headers_mut());
                *response.version_mut() = Version::HTTP_11;
                Ok(Passed::Response(response.map(|body| Content::Shared(Box::new(body)))))
            }
            Err(h2::Failed::Unprocessed(body, why)) => {
                outgoing.body = body.ok_or_else(gone)?;
                match why {
                    Unprocessed::Stale => Err(Failed::Stale),
                    Unprocessed::Refused => Err(Failed::Refused(io::ErrorKind::ConnectionRefused.into())),
                }
            }
            Err(h2::Failed::Broken(error)) => {
                if !reused {
                    replica.failed(worker.now());
                }
                Err(Failed::Broken { reused, error })
            }
            Err(h2::Failed::Fault(fault)) => Err(Failed::Fault(fault)),
            Err(h2::Failed::Client(error)) => Err(Failed::Client(error)),
        }
    }

    /// A module runs in this process; its time-outs are its own, and ours, which is longer, only backs them up.
    async fn call(
        &mut self,
        service: &Service,
        backend: &Backend,
        outgoing: &mut Outgoing,
        when_busy: WhenBusy,
    ) -> Result<Passed, Failed> {
        let is_head = outgoing.method == Method::HEAD;
        let request = outgoing.request().ok_or(Failed::Module(ModuleError::Unavailable))?;
        let called = self.turn.worker().modules.call(backend.replica.id, request, when_busy).map_err(|request| {
            outgoing.take_back(*request);
            Failed::GivenBack
        })?;
        self.hold.goes_on();
        let answered = self.turn.in_time(service.response_timeout, called).await;
        let mut response = answered.unwrap_or(Err(ModuleError::TimedOut)).map_err(Failed::Module)?;
        if response.status().is_informational() {
            return Err(Failed::Fault(Fault::Switch));
        }
        strip(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if is_head {
            *response.body_mut() = Body::empty();
        }
        Ok(Passed::Response(response.map(Content::Ours)))
    }
}

impl Service {
    /// Why it answers nothing, when it has no replica.
    fn absent(&self) -> Refusal {
        let is_replacing = self.hold.is_some() && self.absence == Absence::Failing;
        if is_replacing { Refusal::Replacing } else { Refusal::Absent(self.absence) }
    }

    fn on_node(&self, node: NodeId) -> impl Iterator<Item = ReplicaId> {
        let there = self.backends.iter().filter(move |backend| backend.target.node() == Some(node));
        there.map(|backend| backend.replica.id)
    }

    /// Replicas of this kind that a round tries: asking a module for a place costs nothing.
    fn tries_max(&self, target: Target) -> usize {
        match target {
            Target::Address(_) | Target::Via(_) => CONNECTS_PER_ROUND.min(self.backends.len()),
            Target::Module => self.backends.len(),
        }
    }
}

/// Whether a connection failed for want of something that is ours: descriptors, ports, memory.
pub fn is_our_shortage(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let shortages = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM, Errno::ADDRNOTAVAIL];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

/// Makes a replica's response ours. An upgrade is given only if it was asked for.
fn pass_on(answer: Answer, upgrading: Option<&Turn>, replica: &Rc<Replica>) -> Result<Passed, Failed> {
    match answer {
        Answer::Switched(mut headers, stream, early) => {
            let ours = upgrading.and_then(Turn::take_upgrade).ok_or(Failed::Fault(Fault::Switch))?;
            let protocol = headers.remove(header::UPGRADE);
            strip(&mut headers);
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            if let Some(protocol) = protocol {
                headers.insert(header::UPGRADE, protocol);
            }
            let (replica, end) = (Rc::clone(replica), End { stream, early });
            Ok(Passed::Upgrade { headers, replica, end, ours })
        }
        Answer::Response(status, reason, mut headers, body) => {
            strip(&mut headers);
            if body.is_unasked {
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            let mut response = Response::new(Content::Relayed(body, Rc::clone(replica)));
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            if let Some(reason) = reason.and_then(|reason| ReasonPhrase::try_from(reason).ok()) {
                response.extensions_mut().insert(reason);
            }
            Ok(Passed::Response(response))
        }
    }
}

impl Outgoing {
    /// Gives it the form that the next replica expects.
    fn rewrite(&mut self, rewrite: Option<&Rc<Rewrite>>) {
        if self.head.rewrite(rewrite)
            && let Some(upload) = &mut self.upload
        {
            let ours = self.ours.iter().flat_map(Ours::fields);
            upload.replace_head(&self.method, self.head.target(), &self.head.headers, ours);
        }
    }

    /// See [`Way::is_unasked`].
    fn is_unasked(&self) -> bool {
        self.expects && self.upload.as_ref().is_none_or(Upload::is_held)
    }

    /// The request to send, from its beginning.
    fn upload(&mut self) -> &mut Option<Upload> {
        match &mut self.upload {
            Some(upload) => upload.rewind(),
            None => {
                let body = std::mem::take(&mut self.body);
                let ours = self.ours.iter().flat_map(Ours::fields);
                let (target, headers) = (self.head.target(), &self.head.headers);
                self.upload = Some(Upload::new(&self.method, target, headers, ours, body, self.expects));
            }
        }
        &mut self.upload
    }

    /// The request to call a module with: a copy of it if it can be sent again, else itself. Nothing if part of its
    /// body went another way.
    fn request(&mut self) -> Option<Request<Body>> {
        let body = self.take_body()?;
        if let Some(ours) = self.ours.take() {
            self.head.headers.extend(ours.fields().map(|(name, value)| (name.clone(), value.clone())));
        }
        let (uri, headers) = if self.is_repeatable {
            (self.head.uri.clone(), self.head.headers.clone())
        } else {
            (std::mem::take(&mut self.head.uri), std::mem::take(&mut self.head.headers))
        };
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Some(request)
    }

    /// The body, unless part of it went another way.
    fn take_body(&mut self) -> Option<Body> {
        match self.upload.take() {
            Some(upload) => upload.into_body(),
            None => Some(std::mem::take(&mut self.body)),
        }
    }

    /// What it takes while it waits: its head, and the piece of its body that may have come with that. No more of the
    /// body is read before a replica takes it.
    fn bytes_here(&self) -> usize {
        let ours = self.ours.iter().flat_map(Ours::fields);
        let fields = self.head.headers.iter().chain(ours).map(|(name, value)| name.as_str().len() + value.len());
        let target = self.head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        target + fields.sum::<usize>() + if self.is_repeatable { 0 } else { BODY_HELD }
    }

    /// The request of before, to be sent elsewhere.
    fn take_back(&mut self, request: Request<Body>) {
        let (head, body) = request.into_parts();
        (self.head.uri, self.head.headers, self.body) = (head.uri, head.headers, body);
    }
}

/// A request that waits until its service can be reached.
struct Hold<'a> {
    turn: &'a Turn,
    arrived: Instant,
    /// Since when it waits, or has waited before it was broken off.
    since: Option<Instant>,
    /// While it waits.
    place: Option<Held>,
    /// While it goes on and has no response.
    paced: Option<Paced>,
    pause: Duration,
    /// A replica is on a node that restarts.
    awaits_restart: bool,
}

impl<'a> Hold<'a> {
    fn new(turn: &'a Turn, arrived: Instant) -> Hold<'a> {
        Hold { turn, arrived, since: None, place: None, paced: None, pause: HOLD_PAUSE_MIN, awaits_restart: false }
    }

    /// A replica has taken it: another request may wait in its place.
    fn goes_on(&mut self) {
        self.place = None;
    }

    /// Waits for a new table, or, unless only that can help, a little while; then until those before it have gone on. Says
    /// whether to try again.
    async fn pause(&mut self, service: &Service, bytes: impl Fn() -> usize) -> bool {
        let (turn, worker) = (self.turn, self.turn.worker());
        let limits = &worker.limits;
        let now = Instant::now();
        let only_a_table_helps = service.backends.is_empty();
        self.paced = None;
        if self.place.is_none() {
            self.place = worker.book.hold(bytes(), limits.held_max, limits.held_bytes_max);
            if self.place.is_none() {
                return false;
            }
        }
        let since = *self.since.get_or_insert(now);
        // What a swap has broken off may be older than it may wait, and has not waited yet.
        let at_least = |hold: Duration| since + hold.min(limits.hold_time_max);
        let until = match service.hold {
            Some(hold) => (self.arrived + hold).max(at_least(hold)),
            None => since + limits.hold_time_max,
        };
        let until = if self.awaits_restart { until.max(since + RESTART_WAIT_MAX) } else { until };
        if now >= until {
            return false;
        }
        let pause = if only_a_table_helps { until } else { until.min(now + self.pause) };
        self.pause = (self.pause * 2).min(HOLD_PAUSE_MAX);
        // Whether somebody still reads is not known of a client that sends nothing more: it waits, but not through a swap.
        let left_at = since + limits.hold_time_max;
        let has_left = poll_fn(|_| match turn.is_half_closed() && Instant::now() >= left_at {
            true => Poll::Ready(()),
            // The worker's tick sees to it that this is polled again.
            false => Poll::Pending,
        });
        let goes_on = tokio::select! {
            () = worker.reachable.notified() => true,
            () = tokio::time::sleep_until(pause) => !only_a_table_helps,
            () = has_left => false,
        };
        if goes_on {
            self.paced = worker.pacing.wait(&service.name, until).await;
        }
        goes_on
    }
}

/// Whom a request is addressed to. What the request line says goes before what `Host` says.
fn authority(uri: &Uri, version: Version, headers: &HeaderMap) -> Result<Option<HeaderValue>, Refusal> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() || (host.is_none() && version == Version::HTTP_11) {
        return Err(Refusal::Host);
    }
    match uri.authority() {
        // Servers that look at one and servers that look at the other would take it for two requests (RFC 9113, section 8.3.1).
        Some(authority) if version == Version::HTTP_2 && host.is_some_and(|host| !is_same(host, authority)) => {
            Err(Refusal::Host)
        }
        Some(authority) => HeaderValue::from_str(authority.as_str()).map(Some).map_err(|_| Refusal::Host),
        None => Ok(host.cloned()),
    }
}

fn is_same(host: &HeaderValue, authority: &Authority) -> bool {
    host.as_bytes().eq_ignore_ascii_case(authority.as_str().as_bytes())
}

/// The path that a request asks for, as it was sent. `OPTIONS *` asks about the server as a whole.
fn asked_path<'a>(method: &Method, uri: &'a Uri) -> Result<&'a [u8], Refusal> {
    match uri.path() {
        "*" if *method == Method::OPTIONS => Ok(b"/"),
        "*" => Err(Refusal::Target),
        // `http://host?query`
        "" if uri.scheme().is_some() => Ok(b"/"),
        path if path.starts_with('/') => Ok(path.as_bytes()),
        _ => Err(Refusal::Target),
    }
}

/// A target as a path with its query, without what only a proxy needs to know. The library has read the same target, but
/// for its odd bytes.
fn in_origin_form(target: &[u8]) -> Vec<u8> {
    let end = target.iter().position(|byte| *byte == b'#').unwrap_or(target.len());
    let target = &target[..end];
    let Some(scheme) = target.windows(3).position(|bytes| bytes == b"://").filter(|_| target[0] != b'/') else {
        return target.to_vec();
    };
    let rest = &target[scheme + 3..];
    let path = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).map_or(&b""[..], |start| &rest[start..]);
    if path.starts_with(b"/") { path.to_vec() } else { [b"/", path].concat() }
}

/// A path, and its query with the `?`.
pub fn split_query(target: &[u8]) -> (&[u8], &[u8]) {
    target.split_at(target.iter().position(|byte| *byte == b'?').unwrap_or(target.len()))
}

/// The same target by the standard's letter, as a module gets it.
pub fn escaped(target: &[u8]) -> Option<Uri> {
    let mut escaped = Vec::with_capacity(target.len() + 16);
    for byte in target {
        match byte {
            b'"' | b'<' | b'>' | b'`' | 0x80.. => escaped.extend_from_slice(format!("%{byte:02X}").as_bytes()),
            byte => escaped.push(*byte),
        }
    }
    Uri::from_maybe_shared(Bytes::from(escaped)).ok()
}

/// Whether a client waits with its body to be told that it is wanted. One that speaks HTTP/1.0 cannot be told.
fn expects_continue(version: Version, headers: &mut HeaderMap) -> bool {
    let expects =
        headers.get(header::EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if expects && version != Version::HTTP_11 {
        headers.remove(header::EXPECT);
        return false;
    }
    expects
}

/// The same in origin form with another path.
pub fn with_path(uri: &Uri, mut path: Vec<u8>) -> Uri {
    if let Some(query) = uri.query() {
        path.push(b'?');
        path.extend_from_slice(query.as_bytes());
    }
    let path = PathAndQuery::from_maybe_shared(Bytes::from(path));
    Uri::from(path.expect("taking out segments and escapes of letters leaves a path"))
}

/// `http://host/path` without what only a proxy needs to know.
fn origin_form(uri: Uri) -> Uri {
    if uri.authority().is_none() {
        return uri;
    }
    uri.into_parts().path_and_query.map_or_else(|| Uri::from_static("/"), Uri::from)
}

/// What a trusted proxy says of the client it speaks for.
#[derive(Default)]
struct Told {
    /// All that it has passed through, nearest last.
    path: Vec<u8>,
    proto: Option<HeaderValue>,
    host: Option<HeaderValue>,
}

impl Told {
    fn by(headers: &HeaderMap) -> Told {
        let paths: Vec<&[u8]> = headers.get_all(&X_FORWARDED_FOR).iter().map(HeaderValue::as_bytes).collect();
        let proto = headers.get(&X_FORWARDED_PROTO).filter(|proto| matches!(proto.as_bytes(), b"http" | b"https"));
        Told { path: paths.join(&b", "[..]), proto: proto.cloned(), host: headers.get(&X_FORWARDED_HOST).cloned() }
    }

    /// The same with whoever told it at the end.
    fn before(&self, peer: &HeaderValue) -> HeaderValue {
        if self.path.is_empty() {
            return peer.clone();
        }
        let path = [self.path.as_slice(), peer.as_bytes()].join(&b", "[..]);
        HeaderValue::from_bytes(&path).expect("two values of fields and a comma are one")
    }
}

fn request_id(random: u64) -> HeaderValue {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [0; 16];
    for (index, byte) in random.to_be_bytes().into_iter().enumerate() {
        text[2 * index] = DIGITS[usize::from(byte >> 4)];
        text[2 * index + 1] = DIGITS[usize::from(byte & 15)];
    }
    HeaderValue::from_bytes(&text).expect("hexadecimal digits are visible ASCII")
}
