//! The HTTPS policy for a request that arrived over TLS, through a TLS-terminating proxy or in plain text. Redirects to
//! HTTPS and HSTS apply only to hosts with a certificate that clients trust.

use std::time::Duration;

use http::header::{HeaderValue, LOCATION};
use http::uri::PathAndQuery;
use http::{Response, StatusCode};
use orca_cluster::spec::edge::{Edge, Tls};

use crate::l7::body::Body;

pub const PORT: u16 = 443;

/// The HTTPS policy of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub tls: Need,
    pub hsts: Option<HeaderValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// `tls = "off"`: it is not served by TLS.
    Never,
    /// By TLS as soon as clients trust its certificate.
    Wanted,
    /// By nothing else: what is sent to it is nobody's business.
    Always,
}

/// The transport security of a request.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub is_secure: bool,
    /// A trusted proxy says that its client used HTTPS.
    pub is_secure_elsewhere: bool,
    /// Clients trust the certificate of its host.
    pub is_certified: bool,
    /// There is a port for HTTPS.
    pub has_port: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Pass,
    /// And the client is told to come back by HTTPS only.
    PassAndTell,
    Redirect,
    /// 421: it came by the wrong way.
    Misdirected,
}

impl Rule {
    pub fn of(edge: &Edge) -> Rule {
        let tls = match edge.tls {
            Tls::Off => Need::Never,
            Tls::Auto | Tls::Own { .. } => Need::Wanted,
        };
        Rule { tls, hsts: edge.hsts.map(strict) }
    }

    pub fn judge(&self, arrival: Arrival) -> Verdict {
        let Arrival { is_secure, is_secure_elsewhere, is_certified, has_port } = arrival;
        match self.tls {
            Need::Never if is_secure => Verdict::Misdirected,
            Need::Never => Verdict::Pass,
            Need::Wanted | Need::Always if is_secure && is_certified && self.hsts.is_some() => Verdict::PassAndTell,
            Need::Wanted | Need::Always if is_secure || is_secure_elsewhere => Verdict::Pass,
            Need::Wanted | Need::Always if is_certified && has_port => Verdict::Redirect,
            Need::Wanted => Verdict::Pass,
            Need::Always => Verdict::Misdirected,
        }
    }
}

fn strict(time: Duration) -> HeaderValue {
    HeaderValue::try_from(format!("max-age={}", time.as_secs())).expect("a number is visible ASCII")
}

/// The same address by HTTPS.
pub fn url(host: &str, port: u16, target: Option<&PathAndQuery>) -> String {
    let path = target.map_or("/", PathAndQuery::as_str);
    let slash = if path.starts_with('/') { "" } else { "/" };
    match port {
        PORT => format!("https://{host}{slash}{path}"),
        port => format!("https://{host}:{port}{slash}{path}"),
    }
}

/// For good, and with the same method.
pub fn redirect(url: &str) -> Option<Response<Body>> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::try_from(url).ok()?);
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: Arrival = Arrival { is_secure: false, is_secure_elsewhere: false, is_certified: true, has_port: true };

    fn judge(edge: &Edge, arrival: Arrival) -> Verdict {
        Rule::of(edge).judge(arrival)
    }

    #[test]
    fn only_hosts_that_clients_trust_are_moved_to_https() {
        let auto = Edge::default();
        assert_eq!(judge(&auto, OPEN), Verdict::Redirect);
        assert_eq!(judge(&auto, Arrival { is_certified: false, ..OPEN }), Verdict::Pass);
        assert_eq!(judge(&auto, Arrival { has_port: false, ..OPEN }), Verdict::Pass);
        assert_eq!(judge(&auto, Arrival { is_secure_elsewhere: true, ..OPEN }), Verdict::Pass);
        let off = Edge { tls: Tls::Off, ..Edge::default() };
        assert_eq!(judge(&off, OPEN), Verdict::Pass);
        assert_eq!(judge(&off, Arrival { is_secure: true, ..OPEN }), Verdict::Misdirected);
    }

    #[test]
    fn browsers_are_told_only_by_tls_and_under_a_certificate_that_they_trust() {
        let edge = Edge { hsts: Some(Duration::from_secs(60)), ..Edge::default() };
        let secure = Arrival { is_secure: true, ..OPEN };
        assert_eq!(judge(&edge, secure), Verdict::PassAndTell);
        assert_eq!(judge(&edge, Arrival { is_certified: false, ..secure }), Verdict::Pass);
        assert_eq!(judge(&edge, Arrival { is_secure_elsewhere: true, ..OPEN }), Verdict::Pass);
        assert_eq!(Rule::of(&edge).hsts.unwrap(), "max-age=60");
    }

    #[test]
    fn what_may_not_be_read_on_the_way_is_not_taken_in_the_open() {
        let api = Rule { tls: Need::Always, hsts: None };
        assert_eq!(api.judge(OPEN), Verdict::Redirect);
        assert_eq!(api.judge(Arrival { is_certified: false, ..OPEN }), Verdict::Misdirected);
        assert_eq!(api.judge(Arrival { is_certified: false, is_secure: true, ..OPEN }), Verdict::Pass);
    }

    #[test]
    fn a_url_names_the_port_only_if_it_has_to() {
        let target = PathAndQuery::from_static("/a?b=c");
        assert_eq!(url("a.test", 443, Some(&target)), "https://a.test/a?b=c");
        assert_eq!(url("[::1]", 8443, Some(&target)), "https://[::1]:8443/a?b=c");
        assert_eq!(url("a.test", 443, None), "https://a.test/");
    }
}
