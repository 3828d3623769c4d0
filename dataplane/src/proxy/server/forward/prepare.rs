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
use crate::proxy::middleware::forward_auth::OriginalRequest;
use crate::proxy::middleware::https;
use crate::proxy::middleware::https::{HttpsDecision, TransportSecurity, redirect};
use crate::proxy::middleware::rewrite::Head;
use crate::proxy::middleware::rules::ClientInfo;
use crate::proxy::protocol::arena::copy_value;
use crate::proxy::protocol::body::{Body, ClientBody};
use crate::proxy::protocol::grpc::Call;
use crate::proxy::protocol::header::{
    HopByHopInfo, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO, X_REQUEST_ID, strip_request,
};
use crate::proxy::protocol::uri::{escape_target, origin_form, raw_origin_form, split_query, with_path};
use crate::proxy::routing::route::host_name;
use crate::proxy::routing::table::{Service, Table};
use crate::proxy::server::connection::{Connection, Security};
use crate::proxy::server::exchange::forwarded_client;

impl ProxyRequest<'_> {
    /// Routes a request, applies its service's rules and delivers it to a replica.
    pub(super) async fn route_request(&mut self, mut request: Request<ClientBody>) -> Result<ProxyResponse, Refusal> {
        let client = self.request_context.connection();
        let worker = self.request_context.worker();
        if request.method() == Method::CONNECT {
            return Err(Refusal::UnsupportedMethod);
        }

        // With HTTP/1.1, such a head is rejected earlier.
        if request.headers().len() > worker.limits.fields_max {
            return Err(Refusal::TooManyFields);
        }

        if request.headers().contains_key(header::UPGRADE) {
            self.request_context.keep_upgrade(&mut request);
        }

        let (parts, body) = request.into_parts();
        if let Some(called_service) = &client.called_service {
            // Boxed, to keep the future small for other requests.
            return Box::pin(self.route_by_name(called_service, parts, body)).await;
        }

        if is_banned(client, &parts.headers) {
            return Err(Refusal::Banned);
        }

        let authority = authority(&parts.uri, parts.version, &parts.headers)?;
        let host = match &authority {
            None => None,
            Some(value) => {
                let text = value.to_str().map_err(|_| Refusal::InvalidHost)?;
                Some(host_name(text).ok_or(Refusal::InvalidHost)?)
            }
        };

        self.exchange.record_id_and_host(self.id.to_str().unwrap_or_default(), host.as_deref());

        let is_named_in_target = parts.uri.authority().is_some();
        let path = request_path(&parts.method, &parts.uri)?;
        let raw_target = self.exchange.target().map(|target| raw_origin_form(&target));
        if client.security == Security::PlainOnTlsPort {
            let url = self.https_url(host.as_deref(), &parts.uri, raw_target.as_deref());
            return Err(Refusal::PlainHttpOnTlsPort(url.unwrap_or_else(|| "https://".to_owned())));
        }

        let path = raw_target.as_deref().map_or(path, |raw_target| split_query(raw_target).0);
        let path = resolve(path).map_err(Refusal::AmbiguousPath)?;

        let mut service = {
            let table = worker.table();
            if let Some(response) = self.builtin_response(&table, &parts.method, &path) {
                return Ok(ProxyResponse::local(response));
            }
            find_service(&table, host.as_deref(), &path)?
        };
        self.exchange.record_service(&service);

        let forwarded = ForwardedInfo::new(client, &parts.headers);
        if let Some(response) =
            self.redirect_response(&service, &parts, host.as_deref(), &path, raw_target.as_deref(), &forwarded)?
        {
            return Ok(ProxyResponse::local(response));
        }

        self.exchange.record_route(&service);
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
            // A refusal from here on uses the service's error pages.
            self.service = Some(Rc::clone(&service));
            if is_trusted {
                address = forwarded_client(client, &headers).unwrap_or(address);
            }

            self.counted = rules.ban.as_ref().and_then(|counter| {
                counter.begin(address, &parts.method, &path, parts.uri.query().unwrap_or_default(), &headers)
            });
            rules.admit(address, &path, self.exchange.arrival_time())?;
            // The authorization service would decide on another path than the one that the replica serves.
            if rules.forward_auth.is_some() && hides_dot_segment(&path) {
                return Err(Refusal::AmbiguousPath(PathProblem::HiddenDotSegment));
            }

            is_exempt = rules.is_exempt_preflight(&parts.method, &headers, body.is_end_stream());
            if rules.requires_login() {
                // Boxed, to keep the future small for other requests.
                user = Box::pin(rules.authenticate(address, is_exempt, &mut headers)).await?;
                // The table may have changed during the wait, so select from the current one.
                service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
            }

            rules.check_body_size(body.size_hint().exact())?;
        }

        let hop = strip_client_headers(&mut headers, is_trusted);
        let (uri, raw_target) = match (&raw_target, path) {
            (Some(raw_target), path) => {
                let target = [&*path, split_query(raw_target).1].concat();
                (escape_target(&target).ok_or(Refusal::InvalidTarget)?, Some(target))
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

        let proxy_headers = self.build_proxy_headers(forwarded, authority);

        if let Some(rules) = &rules {
            let auth = rules.forward_auth.as_ref().filter(|_| !is_exempt);
            let auth = auth.map(|auth| (auth, auth.credentials(&headers)));
            rules.set_user_header(user, &mut headers);
            if let Some((auth, credentials)) = auth {
                let original_request =
                    OriginalRequest { method: &parts.method, uri: &uri, client: address, credentials };
                // Boxed, to keep the future small for other requests.
                let authorized =
                    Box::pin(self.authorize(auth, &service, original_request, &mut headers, &proxy_headers));
                if let Some(denial) = authorized.await? {
                    return Ok(denial);
                }
                service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
            }
        }

        let is_head = parts.method == Method::HEAD;
        let client_info =
            rules.as_ref().map(|rules| rules.client_info(address, is_head, proxy_headers.proto == "https", &headers));
        let mut body = match &rules {
            Some(rules) if !body.is_end_stream() => Body::from_client_with_rules(Arc::clone(rules), body, is_trusted),
            _ => Body::from_client(body, is_trusted),
        };

        // An upgrade has no body, and the client of a gRPC call may wait for a response before it sends more.
        if let Some(buffering) = rules.as_ref().and_then(|rules| rules.buffering.as_ref())
            && !body.is_end_stream()
            && Call::from_headers(&headers).is_none()
        {
            // Boxed, to keep the future small for other requests.
            body = Box::pin(self.buffer(buffering, &service, body, &mut headers)).await?;
            service = worker.table().current(&service).ok_or(Refusal::NoRoute)?;
        }

        let mut outgoing =
            self.build_outgoing(parts.method, parts.version, Head::new(uri, raw_target, headers), hop, body);
        outgoing.proxy_headers = Some(proxy_headers);

        let delivered = self.deliver(service, &mut outgoing, client_info.as_ref()).await;
        self.is_body_withheld = outgoing.is_body_withheld();
        if let Ok(ProxyResponse::Response(response)) = &delivered
            && (outgoing.may_upgrade || matches!(response.status().as_u16(), 301..=303 | 307..500))
        {
            self.record_details(&outgoing);
        }

        match client_info {
            Some(client_info) => delivered
                .map(|proxied| self.apply_response_rules(proxied, &client_info, outgoing.head.stripped_prefix())),
            None => delivered,
        }
    }

    /// Passes a request that was redirected or rejected to the diagnosis.
    fn record_details(&mut self, outgoing: &OutgoingRequest) {
        let headers = &outgoing.head.headers;
        let (host, proto) = match &outgoing.proxy_headers {
            Some(proxy_headers) => (proxy_headers.host.as_ref(), Some(&proxy_headers.proto)),
            None => (headers.get(&X_FORWARDED_HOST), headers.get(&X_FORWARDED_PROTO)),
        };

        // A module has consumed the headers.
        let Some(authority) = host.and_then(|host| host.to_str().ok()) else { return };
        self.exchange.record_details(headers, authority, proto.is_some_and(|proto| proto == "https"));
    }

    /// The proxy's own response to an ACME challenge or a health check. Both take precedence over all routes.
    fn builtin_response(&mut self, table: &Table, method: &Method, path: &[u8]) -> Option<Response<Body>> {
        // Challenges are also served over TLS, because a CDN may redirect the CA to HTTPS.
        if let Some(proof) = table.acme_response(path) {
            self.exchange.record_local_response("acme_challenge");
            return Some(Response::new(Body::from_bytes(proof.to_owned())));
        }

        // A process that hands its listeners to a successor stops accepting first, and the node stays healthy.
        let worker = self.request_context.worker();
        let is_stopping = worker.is_closing() && worker.is_accepting();
        let response = table.health(path, *method == Method::HEAD, is_stopping)?;
        self.exchange.record_local_response("health_check");
        Some(response)
    }

    /// Applies the service's redirect rules and HTTPS policy. Returns `None` if the request may be forwarded.
    fn redirect_response(
        &mut self,
        service: &Service,
        parts: &Parts,
        host: Option<&str>,
        path: &[u8],
        raw_target: Option<&[u8]>,
        forwarded: &ForwardedInfo,
    ) -> Result<Option<Response<Body>>, Refusal> {
        let decision = self.https_decision(service, host, forwarded);
        if decision == HttpsDecision::PassWithHsts {
            self.hsts = service.https.hsts.clone();
        }

        // The rules apply before the HTTPS redirect, so that the client needs only one redirect.
        if let Some(rules) = &service.rules {
            let target = raw_target.or(parts.uri.path_and_query().map(|target| target.as_str().as_bytes()));
            let query = target.map_or(&b""[..], |target| split_query(target).1);
            if let Some(response) = rules.redirect(host, path, query) {
                self.exchange.record_local_response("redirect");
                return Ok(Some(response));
            }
        }

        match decision {
            HttpsDecision::Pass | HttpsDecision::PassWithHsts => Ok(None),
            // A gRPC client cannot follow a redirect.
            HttpsDecision::Redirect if Call::from_headers(&parts.headers).is_some() => Err(Refusal::TlsRequired),
            HttpsDecision::Redirect if https::would_loop(&parts.headers) => {
                self.exchange.record_route(service);
                Err(Refusal::RedirectLoop)
            }
            HttpsDecision::Redirect => {
                let response = self.https_url(host, &parts.uri, raw_target).and_then(|url| redirect(&url));
                if response.is_some() {
                    self.exchange.record_local_response("to_https");
                }
                Ok(response)
            }
            HttpsDecision::Misdirected if self.request_context.connection().tls_info().is_some() => {
                Err(if service.has_passthrough() { Refusal::TlsPassthrough } else { Refusal::TlsOff })
            }
            HttpsDecision::Misdirected => Err(Refusal::TlsRequired),
        }
    }

    /// The headers that the proxy adds. The values that a trusted proxy reports take precedence.
    fn build_proxy_headers(&self, forwarded: ForwardedInfo, authority: Option<HeaderValue>) -> ProxyHeaders {
        let client = self.request_context.connection();
        let scheme = if client.tls_info().is_some() { "https" } else { "http" };

        ProxyHeaders {
            forwarded_for: forwarded.chain_with(&client.forwarded_for),
            proto: HeaderValue::from_static(forwarded.proto.unwrap_or(scheme)),
            id: self.id.clone(),
            host: authority.map(|authority| forwarded.host.unwrap_or(authority)),
        }
    }

    /// A request that another service sends to this service's DNS name goes through the proxy only to be counted. It
    /// keeps the target and the fields that it would have on a direct connection, and no rule applies to it.
    async fn route_by_name(
        &mut self,
        called_service: &ServiceName,
        parts: Parts,
        body: ClientBody,
    ) -> Result<ProxyResponse, Refusal> {
        self.exchange.record_id_and_host(self.id.to_str().unwrap_or_default(), None);
        let service =
            self.request_context.worker().table().services.get(called_service).cloned().ok_or(Refusal::NoRoute)?;
        self.exchange.record_route(&service);

        let Parts { method, version, uri, mut headers, .. } = parts;
        let hop = strip_request(&mut headers, true);
        if !headers.contains_key(header::HOST) {
            // HTTP/2 carries the host in the target, and HTTP/1.0 may omit it.
            let host = uri.authority().map_or(called_service.service.as_str(), Authority::as_str);
            headers.insert(header::HOST, HeaderValue::from_str(host).map_err(|_| Refusal::InvalidHost)?);
        }

        let raw_target = self.exchange.target().map(|target| raw_origin_form(&target));
        let uri = match &raw_target {
            Some(raw_target) => escape_target(raw_target).ok_or(Refusal::InvalidTarget)?,
            None => origin_form(uri),
        };

        let mut outgoing =
            self.build_outgoing(method, version, Head::new(uri, raw_target, headers), hop, Body::from(body));

        let delivered = self.deliver(service, &mut outgoing, None).await;
        self.is_body_withheld = outgoing.is_body_withheld();
        delivered
    }

    /// Adds the fields for the hop to the replica.
    fn build_outgoing(
        &self,
        method: Method,
        version: Version,
        mut head: Head,
        hop: HopByHopInfo,
        body: Body,
    ) -> OutgoingRequest {
        let headers = &mut head.headers;
        if hop.trailers {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
            headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
        }

        let is_empty = body.is_end_stream();
        let awaits_continue = !is_empty && expects_continue(version, headers);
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
            proxy_headers: None,
            body: self.request_context.track_upload(body),
            awaits_continue,
            accepts_interim: version == Version::HTTP_11,
            may_upgrade,
            upload: None,
        }
    }

    /// Applies the service's rules to a response.
    fn apply_response_rules(
        &self,
        proxied: ProxyResponse,
        client_info: &ClientInfo,
        stripped: Option<&str>,
    ) -> ProxyResponse {
        let Some(rules) = self.service.as_ref().and_then(|service| service.rules.as_ref()) else { return proxied };
        let replica = self.exchange.replica();
        match proxied {
            ProxyResponse::Response(response) => {
                let (mut head, mut content) = response.into_parts();
                if let Some(prefix) = stripped {
                    client_info.restore_prefix(prefix, &mut head.headers);
                }

                rules.apply_to_response(&mut head.headers);
                if let Some(replica) = replica {
                    rules.set_session_cookie(client_info, replica, &mut head.headers);
                }

                let length = content.length();
                if let Some(encoder) = rules.encoder(client_info, head.status, &mut head.headers, length) {
                    content = content.encoded(encoder);
                }

                ProxyResponse::Response(Response::from_parts(head, content))
            }
            ProxyResponse::Upgrade { mut headers, replica, transport, client_upgrade } => {
                rules.set_session_cookie(client_info, replica.id, &mut headers);
                ProxyResponse::Upgrade { headers, replica, transport, client_upgrade }
            }
        }
    }

    /// Applies the HTTPS policy to the scheme that the request used.
    fn https_decision(&self, service: &Service, host: Option<&str>, forwarded: &ForwardedInfo) -> HttpsDecision {
        let client = self.request_context.connection();
        let worker = self.request_context.worker();
        let table = worker.table();
        let certificates = table.certificates.as_ref().zip(host);
        service.https.decide(TransportSecurity {
            is_secure: client.tls_info().is_some(),
            is_forwarded_https: forwarded.proto == Some("https"),
            has_trusted_certificate: certificates.is_some_and(|(certificates, host)| certificates.is_trusted_for(host)),
            has_https_listener: worker.https_port.is_some(),
        })
    }

    /// The HTTPS URL of the request.
    fn https_url(&self, host: Option<&str>, uri: &Uri, raw_target: Option<&[u8]>) -> Option<String> {
        let escaped = raw_target.and_then(escape_target);
        let target = escaped.as_ref().unwrap_or(uri).path_and_query();
        Some(https::url(host?, self.request_context.worker().https_port?, target))
    }
}

/// Whether the client is banned. A trusted proxy's connection also carries the requests of other clients, and a client's
/// own connection stays open until the worker's next tick.
fn is_banned(connection: &Connection, headers: &HeaderMap) -> bool {
    let bans = &connection.worker.bans;
    if bans.is_empty() {
        return false;
    }

    let forwarded = if connection.is_trusted { forwarded_client(connection, headers) } else { None };
    bans.is_banned(forwarded.unwrap_or(connection.peer))
}

/// The service whose route matches a host and a resolved path.
fn find_service(table: &Table, host: Option<&str>, path: &[u8]) -> Result<Rc<Service>, Refusal> {
    let service = table.find(host, path);

    // A replica that decodes an escaped slash sees a path that may match another service's route.
    if let Some(decoded) = with_separators(path).map_err(Refusal::AmbiguousPath)?
        && table.find(host, &decoded).map(Rc::as_ptr) != service.map(Rc::as_ptr)
    {
        return Err(Refusal::AmbiguousPath(PathProblem::HiddenSeparator));
    }

    Ok(Rc::clone(service.ok_or(Refusal::NoRoute)?))
}

/// Removes the hop-by-hop headers and the client's values for the headers that the proxy sets. The values from a trusted
/// proxy must have been read before.
fn strip_client_headers(headers: &mut HeaderMap, is_trusted: bool) -> HopByHopInfo {
    let hop = strip_request(headers, is_trusted);

    headers.remove(&X_REQUEST_ID);
    if is_trusted {
        for name in [&X_FORWARDED_FOR, &X_FORWARDED_PROTO, &X_FORWARDED_HOST] {
            headers.remove(name);
        }
    }
    hop
}

/// The authority of a request. The request line takes precedence over `Host`.
fn authority(uri: &Uri, version: Version, headers: &HeaderMap) -> Result<Option<HeaderValue>, Refusal> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() || (host.is_none() && version == Version::HTTP_11) {
        return Err(Refusal::InvalidHost);
    }

    match uri.authority() {
        // Servers would interpret the request differently depending on which of the two they read (RFC 9113, section
        // 8.3.1).
        Some(authority) if version == Version::HTTP_2 && host.is_some_and(|host| !is_same_host(host, authority)) => {
            Err(Refusal::InvalidHost)
        }
        Some(authority) => copy_value(authority.as_str().as_bytes()).map(Some).map_err(|_| Refusal::InvalidHost),
        None => Ok(host.cloned()),
    }
}

fn is_same_host(host: &HeaderValue, authority: &Authority) -> bool {
    host.as_bytes().eq_ignore_ascii_case(authority.as_str().as_bytes())
}

/// The request path as it was sent. `OPTIONS *` refers to the whole server.
fn request_path<'a>(method: &Method, uri: &'a Uri) -> Result<&'a [u8], Refusal> {
    match uri.path() {
        "*" if *method == Method::OPTIONS => Ok(b"/"),
        "*" => Err(Refusal::InvalidTarget),
        // `http://host?query`
        "" if uri.scheme().is_some() => Ok(b"/"),
        path if path.starts_with('/') => Ok(path.as_bytes()),
        _ => Err(Refusal::InvalidTarget),
    }
}

/// Whether the client waits for `100 Continue`, which cannot be sent to an HTTP/1.0 client.
fn expects_continue(version: Version, headers: &mut HeaderMap) -> bool {
    let awaits_continue =
        headers.get(header::EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    if awaits_continue && version != Version::HTTP_11 {
        headers.remove(header::EXPECT);
        return false;
    }
    awaits_continue
}
