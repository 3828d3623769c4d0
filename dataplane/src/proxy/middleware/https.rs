//! The HTTPS policy for a request that arrived over TLS, through a TLS-terminating proxy or in plain text. Redirects to
//! HTTPS and HSTS apply only to hosts with a certificate that clients trust; HSTS also applies behind a trusted proxy.

use std::time::Duration;

use http::header::{HeaderMap, HeaderValue, LOCATION};
use http::uri::PathAndQuery;
use http::{Response, StatusCode};
use orca_model::spec::edge::{Edge, Tls};

use crate::proxy::protocol::body::Body;
use crate::proxy::protocol::header::X_FORWARDED_PROTO;

pub const DEFAULT_PORT: u16 = 443;

/// The HTTPS policy of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpsPolicy {
    pub tls: TlsRequirement,
    pub hsts: Option<HeaderValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsRequirement {
    /// `tls = "off"`: it is not served by TLS.
    Never,
    /// The service is served over TLS as soon as clients trust its certificate.
    Preferred,
    /// Served only over TLS, because its requests are confidential.
    Always,
}

/// The transport security of a request.
#[derive(Debug, Clone, Copy)]
pub struct TransportSecurity {
    pub is_secure: bool,
    /// A trusted proxy reports that its client used HTTPS.
    pub is_forwarded_https: bool,
    /// Clients trust the certificate of its host.
    pub has_trusted_certificate: bool,
    /// The proxy has an HTTPS listener.
    pub has_https_listener: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpsDecision {
    Pass,
    /// Passes the request and adds HSTS to the response.
    PassWithHsts,
    Redirect,
    /// 421: the request used the wrong transport.
    Misdirected,
}

impl HttpsPolicy {
    /// The policy for a service's proxy settings.
    pub fn for_edge(edge: &Edge) -> HttpsPolicy {
        let tls = match edge.tls {
            Tls::Off => TlsRequirement::Never,
            Tls::Auto | Tls::Custom { .. } => TlsRequirement::Preferred,
        };
        HttpsPolicy { tls, hsts: edge.hsts.map(hsts_value) }
    }

    pub fn decide(&self, security: TransportSecurity) -> HttpsDecision {
        let TransportSecurity { is_secure, is_forwarded_https, has_trusted_certificate, has_https_listener } = security;
        match self.tls {
            TlsRequirement::Never if is_secure => HttpsDecision::Misdirected,
            TlsRequirement::Never => HttpsDecision::Pass,
            // Behind a trusted proxy, clients see that proxy's certificate.
            TlsRequirement::Preferred | TlsRequirement::Always
                if ((is_secure && has_trusted_certificate) || is_forwarded_https) && self.hsts.is_some() =>
            {
                HttpsDecision::PassWithHsts
            }
            TlsRequirement::Preferred | TlsRequirement::Always if is_secure || is_forwarded_https => {
                HttpsDecision::Pass
            }
            TlsRequirement::Preferred | TlsRequirement::Always if has_trusted_certificate && has_https_listener => {
                HttpsDecision::Redirect
            }
            TlsRequirement::Preferred => HttpsDecision::Pass,
            TlsRequirement::Always => HttpsDecision::Misdirected,
        }
    }
}

fn hsts_value(time: Duration) -> HeaderValue {
    HeaderValue::try_from(format!("max-age={}", time.as_secs())).expect("a number is visible ASCII")
}

/// The HTTPS URL for the same target.
pub fn url(host: &str, port: u16, target: Option<&PathAndQuery>) -> String {
    let path = target.map_or("/", PathAndQuery::as_str);
    let slash = if path.starts_with('/') { "" } else { "/" };
    match port {
        DEFAULT_PORT => format!("https://{host}{slash}{path}"),
        port => format!("https://{host}:{port}{slash}{path}"),
    }
}

/// The scheme in `X-Forwarded-Proto`: `http` or `https`. In a list, the first entry is from the proxy nearest the client.
pub fn forwarded_scheme(request: &HeaderMap) -> Option<&'static str> {
    let first = request.get(&X_FORWARDED_PROTO)?.as_bytes().split(|byte| *byte == b',').next()?.trim_ascii();
    let spellings = [("https", "https"), ("http", "http"), ("wss", "https"), ("ws", "http")];
    spellings.into_iter().find(|(text, _)| first.eq_ignore_ascii_case(text.as_bytes())).map(|(_, scheme)| scheme)
}

/// Whether the peer reports that its client already uses HTTPS, so that a redirect to HTTPS would repeat the request.
pub fn would_loop(request: &HeaderMap) -> bool {
    forwarded_scheme(request) == Some("https")
}

/// A permanent redirect that preserves the method.
pub fn redirect(url: &str) -> Option<Response<Body>> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::try_from(url).ok()?);
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN_HTTP: TransportSecurity = TransportSecurity {
        is_secure: false,
        is_forwarded_https: false,
        has_trusted_certificate: true,
        has_https_listener: true,
    };

    fn decide(edge: &Edge, security: TransportSecurity) -> HttpsDecision {
        HttpsPolicy::for_edge(edge).decide(security)
    }

    #[test]
    fn only_hosts_with_a_trusted_certificate_are_redirected_to_https() {
        let auto = Edge::default();
        assert_eq!(decide(&auto, PLAIN_HTTP), HttpsDecision::Redirect);
        assert_eq!(
            decide(&auto, TransportSecurity { has_trusted_certificate: false, ..PLAIN_HTTP }),
            HttpsDecision::Pass
        );
        assert_eq!(decide(&auto, TransportSecurity { has_https_listener: false, ..PLAIN_HTTP }), HttpsDecision::Pass);
        assert_eq!(decide(&auto, TransportSecurity { is_forwarded_https: true, ..PLAIN_HTTP }), HttpsDecision::Pass);
        let off = Edge { tls: Tls::Off, ..Edge::default() };
        assert_eq!(decide(&off, PLAIN_HTTP), HttpsDecision::Pass);
        assert_eq!(decide(&off, TransportSecurity { is_secure: true, ..PLAIN_HTTP }), HttpsDecision::Misdirected);
    }

    #[test]
    fn hsts_needs_a_trusted_certificate_or_a_trusted_proxy() {
        let edge = Edge { hsts: Some(Duration::from_secs(60)), ..Edge::default() };
        let secure = TransportSecurity { is_secure: true, ..PLAIN_HTTP };
        assert_eq!(decide(&edge, secure), HttpsDecision::PassWithHsts);
        assert_eq!(decide(&edge, TransportSecurity { has_trusted_certificate: false, ..secure }), HttpsDecision::Pass);
        assert_eq!(
            decide(&edge, TransportSecurity { is_forwarded_https: true, ..PLAIN_HTTP }),
            HttpsDecision::PassWithHsts
        );
        assert_eq!(HttpsPolicy::for_edge(&edge).hsts.unwrap(), "max-age=60");
    }

    #[test]
    fn a_confidential_service_is_never_served_without_tls() {
        let api = HttpsPolicy { tls: TlsRequirement::Always, hsts: None };
        assert_eq!(api.decide(PLAIN_HTTP), HttpsDecision::Redirect);
        assert_eq!(
            api.decide(TransportSecurity { has_trusted_certificate: false, ..PLAIN_HTTP }),
            HttpsDecision::Misdirected
        );
        assert_eq!(
            api.decide(TransportSecurity { has_trusted_certificate: false, is_secure: true, ..PLAIN_HTTP }),
            HttpsDecision::Pass
        );
    }

    #[test]
    fn the_forwarded_scheme_is_read_in_every_spelling() {
        for (values, expected) in [
            (&["https", "HTTPS", "wss", "WSS", "https, https", "https,http", "https\t, http"][..], Some("https")),
            (&["http", "Http", "ws", "http, https"], Some("http")),
            (&["", ", https", "httpss", "ftp", "https http"], None),
        ] {
            for value in values.iter().copied() {
                let request = HeaderMap::from_iter([(X_FORWARDED_PROTO.clone(), HeaderValue::from_static(value))]);
                assert_eq!(forwarded_scheme(&request), expected, "{value}");
                assert_eq!(would_loop(&request), expected == Some("https"), "{value}");
            }
        }
    }

    #[test]
    fn a_url_omits_the_default_port() {
        let target = PathAndQuery::from_static("/a?b=c");
        assert_eq!(url("a.test", 443, Some(&target)), "https://a.test/a?b=c");
        assert_eq!(url("[::1]", 8443, Some(&target)), "https://[::1]:8443/a?b=c");
        assert_eq!(url("a.test", 443, None), "https://a.test/");
    }
}
