//! Validates a request, finds its service, applies the service's rules and builds the request for the replica.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Method, Request, Response, Uri, Version};
use http_body::Body as _;
use orca_model::id::ServiceName;
use orca_model::network::path::{PathProblem, hides_dot_segment, resolve, with_separators};

use super::forwarded::{ForwardedInfo, ProxyHeaders};
use super::outgoing::OutgoingRequest;
use super::{ProxyRequest, ProxyResponse};
use crate::proxy::middleware::error_page::Refusal;
use crate::proxy::middleware::forward_auth::Subject;
use crate::proxy::middleware::https;
use crate::proxy::middleware::https::{Arrival, HttpsDecision, redirect};
use crate::proxy::middleware::rewrite::Head;
use crate::proxy::middleware::rules::ClientInfo;
use crate::proxy::protocol::body::{Body, ClientBody};
use crate::proxy::protocol::grpc::Call;
use crate::proxy::protocol::header::{
    Hop, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO, X_REQUEST_ID, strip_request,
};
use crate::proxy::protocol::uri::{escaped, in_origin_form, origin_form, split_query, with_path};
use crate::proxy::routing::route::host_name;
use crate::proxy::routing::table::Service;
use crate::proxy::server::connection::Security;
use crate::proxy::server::exchange::spoken_for;

impl ProxyRequest<'_> {
    pub(super) async fn go(&mut self, mut request: Request<ClientBody>) -> Result<ProxyResponse, Refusal> {
        let (client, worker) = (self.turn.connection(), self.turn.worker());
        if request.method() == Method::CONNECT {
            return Err(Refusal::Method);
        }
        // With HTTP/1.1, such a head is rejected earlier.
        if request.headers().len() > worker.limits.fields_max {
            return Err(Refusal::TooManyFields);
        }
        if request.headers().contains_key(header::UPGRADE) {
            self.turn.keep_upgrade(&mut request);
        }
        let (parts, body) = request.into_parts();
        if let Some(callee) = &client.callee {
            // Boxed, to keep the future small for other requests.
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
            // Also served over TLS, because a CDN may redirect the CA to HTTPS.
            if let Some(proof) = table.proof(&path) {
                self.exchange.diverted("acme_challenge");
                return Ok(ProxyResponse::ours(Response::new(Body::whole(proof.to_owned()))));
            }
            // A process that hands its listeners to a successor stops accepting first, and the node stays healthy.
            let is_stopping = worker.is_closing() && worker.is_accepting();
            if let Some(response) = table.health(&path, parts.method == Method::HEAD, is_stopping) {
                self.exchange.diverted("health_check");
                return Ok(ProxyResponse::ours(response));
            }
            let found = |path: &[u8]| table.find(host.as_deref(), path);
            let service = found(&path);
            // A replica that decodes an escaped slash sees a path that may match another service's route.
            if let Some(open) = with_separators(&path).map_err(Refusal::Path)?
                && found(&open).map(Rc::as_ptr) != service.map(Rc::as_ptr)
            {
                return Err(Refusal::Path(PathProblem::HiddenSeparator));
            }
            Rc::clone(service.ok_or(Refusal::NoRoute)?)
        };
        let told = if client.is_trusted { ForwardedInfo::by(&parts.headers) } else { ForwardedInfo::default() };
        let verdict = self.judge(&service, host.as_deref(), &told);
        if verdict == HttpsDecision::PassAndTell {
            self.hsts = service.https.hsts.clone();
        }
        // Applied before the HTTPS redirect, so that the client needs only one redirect.
        if let Some(rules) = &service.rules {
            let target = raw.as_deref().or(parts.uri.path_and_query().map(|target| target.as_str().as_bytes()));
            let query = target.map_or(&b""[..], |target| split_query(target).1);
            if let Some(response) = rules.redirect(host.as_deref(), &path, query) {
                self.exchange.diverted("redirect");
                return Ok(ProxyResponse::ours(response));
            }
        }
        match verdict {
            HttpsDecision::Pass | HttpsDecision::PassAndTell => {}
            // A gRPC client cannot follow a redirect.
            HttpsDecision::Redirect if Call::of(&parts.headers).is_some() => return Err(Refusal::TlsNeeded),
            HttpsDecision::Redirect if https::would_loop(&parts.headers) => {
                self.exchange.routed(&service);
                return Err(Refusal::RedirectLoop);
            }
            HttpsDecision::Redirect => {
                if let Some(response) =
                    self.url(host.as_deref(), &parts.uri, raw.as_deref()).and_then(|url| redirect(&url))
                {
                    self.exchange.diverted("to_https");
                    return Ok(ProxyResponse::ours(response));
                }
            }
            HttpsDecision::Misdirected if client.secured().is_some() => return Err(Refusal::TlsOff),
            HttpsDecision::Misdirected => return Err(Refusal::TlsNeeded),
        }
        self.exchange.routed(&service);
        if service.is_in_maintenance {
            self.service = Some(service);
            return Err(Refusal::Maintenance);
        }

        let mut headers = parts.headers;
        let mut user = None;
        let is_trusted = client.is_trusted;
        let rules = service.rules.clone();
        let mut address = client.peer;
        let mut is_exempt = false;
        if let Some(rules) = &rules {
            // Needed for the service's pages.
            self.service = Some(Rc::clone(&service));
            if is_trusted {
                address = spoken_for(client, &headers).unwrap_or(address);
            }
            rules.admit(address, self.exchange.arrived())?;
            // The authorization service would decide on another path than the one that the replica serves.
            if rules.forward_auth.is_some() && hides_dot_segment(&path) {
                return Err(Refusal::Path(PathProblem::HiddenDotSegment));
            }
            is_exempt = rules.exempts(&parts.method, &headers, body.is_end_stream());
            if rules.asks_for_login() {
                // Boxed, to keep the future small for other requests.
                user = Box::pin(rules.log_in(address, is_exempt, &mut headers)).await?;
                // The table may have changed during the wait, so select from the current one.
                service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
            }
            rules.takes(body.size_hint().exact())?;
        }
        let hop = strip_request(&mut headers, is_trusted);
        // Remove client-supplied values. Those from a trusted proxy have already been read.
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
            // An HTTP/1.0 client may omit `Host`, but the forwarded request needs it.
            headers.insert(header::HOST, authority.clone().unwrap_or(HeaderValue::from_static("")));
        }
        if let Some(host) = &service.host {
            headers.insert(header::HOST, host.clone());
        }
        let ours = ProxyHeaders {
            forwarded_for: told.before(&client.forwarded_for),
            proto: told.proto.unwrap_or(HeaderValue::from_static(if client.secured().is_some() {
                "https"
            } else {
                "http"
            })),
            id: self.id.clone(),
            host: authority.map(|authority| told.host.unwrap_or(authority)),
        };
        if let Some(rules) = &rules {
            let auth = rules.forward_auth.as_ref().filter(|_| !is_exempt);
            let auth = auth.map(|auth| (auth, auth.credentials(&headers)));
            rules.identify(user, &mut headers);
            if let Some((auth, credentials)) = auth {
                let subject = Subject { method: &parts.method, uri: &uri, client: address, credentials };
                // Boxed, to keep the future small for other requests.
                let authorized = Box::pin(self.authorize(auth, &service, subject, &mut headers, &ours));
                if let Some(denial) = authorized.await? {
                    return Ok(denial);
                }
                service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
            }
        }
        let is_head = parts.method == Method::HEAD;
        let asker = rules.as_ref().map(|rules| rules.asker(address, is_head, ours.proto == "https", &headers));
        let body = match &rules {
            Some(rules) if !body.is_end_stream() => Body::of_client_under(Arc::clone(rules), body, is_trusted),
            _ => Body::of_client(body, is_trusted),
        };
        let mut outgoing = self.outgoing(parts.method, parts.version, Head::new(uri, raw, headers), hop, body);
        outgoing.ours = Some(ours);
        let delivered = self.deliver(service, &mut outgoing, asker.as_ref()).await;
        self.is_unasked = outgoing.is_unasked();
        match asker {
            Some(asker) => delivered.map(|passed| self.under_rules(passed, &asker, outgoing.head.stripped_prefix())),
            None => delivered,
        }
    }

    /// A call by name goes through the proxy only to be counted. It keeps the target and the fields that it would have on a
    /// direct connection, and no rule applies to it.
    async fn go_by_name(
        &mut self,
        callee: &ServiceName,
        parts: Parts,
        body: ClientBody,
    ) -> Result<ProxyResponse, Refusal> {
        self.exchange.named(self.id.to_str().unwrap_or_default(), None);
        let service = self.turn.worker().table().services.get(callee).cloned().ok_or(Refusal::NoRoute)?;
        self.exchange.routed(&service);
        let Parts { method, version, uri, mut headers, .. } = parts;
        let hop = strip_request(&mut headers, true);
        if !headers.contains_key(header::HOST) {
            // HTTP/2 carries the host in the target, and HTTP/1.0 may omit it.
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
    fn outgoing(&self, method: Method, version: Version, mut head: Head, hop: Hop, body: Body) -> OutgoingRequest {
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
        OutgoingRequest {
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

    /// Applies the service's rules to a response.
    fn under_rules(&self, passed: ProxyResponse, asker: &ClientInfo, stripped: Option<&str>) -> ProxyResponse {
        let Some(rules) = self.service.as_ref().and_then(|service| service.rules.as_ref()) else { return passed };
        let replica = self.exchange.replica();
        match passed {
            ProxyResponse::Response(response) => {
                let (mut head, mut content) = response.into_parts();
                if let Some(prefix) = stripped {
                    asker.restore_prefix(prefix, &mut head.headers);
                }
                rules.apply_to_response(&mut head.headers);
                if let Some(replica) = replica {
                    rules.keep_session(asker, replica, &mut head.headers);
                }
                let length = content.length();
                if let Some(encoder) = rules.encoder(asker, head.status, &mut head.headers, length) {
                    content = content.encoded(encoder);
                }
                ProxyResponse::Response(Response::from_parts(head, content))
            }
            ProxyResponse::Upgrade { mut headers, replica, end, ours } => {
                rules.keep_session(asker, replica.id, &mut headers);
                ProxyResponse::Upgrade { headers, replica, end, ours }
            }
        }
    }

    /// Applies the HTTPS policy to the scheme that the request used.
    fn judge(&self, service: &Service, host: Option<&str>, told: &ForwardedInfo) -> HttpsDecision {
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

    /// The HTTPS URL of the request.
    fn url(&self, host: Option<&str>, uri: &Uri, raw: Option<&[u8]>) -> Option<String> {
        let escaped = raw.and_then(escaped);
        let target = escaped.as_ref().unwrap_or(uri).path_and_query();
        Some(https::url(host?, self.turn.worker().https_port?, target))
    }
}

/// The authority of a request. The request line takes precedence over `Host`.
fn authority(uri: &Uri, version: Version, headers: &HeaderMap) -> Result<Option<HeaderValue>, Refusal> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() || (host.is_none() && version == Version::HTTP_11) {
        return Err(Refusal::Host);
    }
    match uri.authority() {
        // Servers would interpret the request differently depending on which of the two they read (RFC 9113, section
        // 8.3.1).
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

/// The request path as it was sent. `OPTIONS *` refers to the whole server.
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

/// Whether the client waits for `100 Continue`, which cannot be sent to an HTTP/1.0 client.
fn expects_continue(version: Version, headers: &mut HeaderMap) -> bool {
    let expects =
        headers.get(header::EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if expects && version != Version::HTTP_11 {
        headers.remove(header::EXPECT);
        return false;
    }
    expects
}
