//! Selects the forward proxy for a URL from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.

use std::net::IpAddr;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tracing::warn;

/// The environment variables that configure proxies. A child process that sends requests must inherit them.
pub const PROXY_VARIABLES: [&str; 8] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"];

#[derive(Debug)]
pub(crate) struct Proxies(Matcher);

impl Proxies {
    /// `variable` returns the value of an environment variable. The upper-case name takes precedence unless it is empty.
    pub(crate) fn new(variable: impl Fn(&str) -> Option<String>) -> Proxies {
        let excluded = read_variable(&variable, "NO_PROXY");
        // The matcher applies `*` to names only, not to IP addresses.
        if excluded.split(',').any(|entry| entry.trim() == "*") {
            return Proxies(Matcher::builder().build());
        }

        let matcher = Matcher::builder()
            .https(read_proxy_url(&variable, "HTTPS_PROXY"))
            .http(read_proxy_url(&variable, "HTTP_PROXY"))
            .all(read_proxy_url(&variable, "ALL_PROXY"));

        Proxies(matcher.no(excluded).build())
    }

    /// Loopback destinations have no proxy, which would connect to its own machine.
    pub(crate) fn select(&self, uri: &Uri) -> Option<Intercept> {
        if is_loopback(uri.host()?) { None } else { self.0.intercept(uri) }
    }
}

/// The first non-empty value of the variable, by its upper-case and then its lower-case name.
fn read_variable(variable: &impl Fn(&str) -> Option<String>, name: &str) -> String {
    let values = [variable(name), variable(&name.to_ascii_lowercase())].into_iter().flatten();
    values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty()).unwrap_or_default()
}

/// Reads a proxy variable, and logs a warning if the matcher will ignore its value.
fn read_proxy_url(variable: &impl Fn(&str) -> Option<String>, name: &str) -> String {
    let url = read_variable(variable, name);
    let sample = Uri::from_static("http://example.invalid");
    if !url.is_empty() && Matcher::builder().all(&url).build().intercept(&sample).is_none() {
        // The value is not logged, because it may contain a password.
        warn!(variable = name, "ignoring an invalid proxy URL; use the form http://host:port");
    }
    url
}

/// Whether a host name or an address, without a port, is that of this machine.
pub fn is_loopback(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => {
            host.trim_end_matches('.').rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let proxies =
            Proxies::new(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, url)| (*url).to_owned()));
        let proxy = proxies.select(&url.parse().unwrap())?;
        proxy.uri().host().map(str::to_owned)
    }

    #[test]
    fn the_variable_of_the_scheme_takes_precedence_in_either_case() {
        let variables = [("HTTPS_PROXY", ""), ("https_proxy", "secure:3128"), ("ALL_PROXY", "http://any:3128")];
        assert_eq!(selected(&variables, "https://a.test").as_deref(), Some("secure"));
        assert_eq!(selected(&variables, "http://a.test").as_deref(), Some("any"));
        let variables = [("http_proxy", "http://lower"), ("HTTP_PROXY", "http://upper")];
        assert_eq!(selected(&variables, "http://a.test").as_deref(), Some("upper"));
        assert_eq!(selected(&variables, "https://a.test"), None);
    }

    #[test]
    fn loopback_and_excluded_hosts_are_not_proxied() {
        let variables = [("ALL_PROXY", "http://any"), ("no_proxy", "corp.test, 10.0.0.0/8")];
        for host in ["localhost", "a.LOCALHOST.", "127.0.0.2", "[::1]", "corp.test", "s3.corp.test", "10.1.2.3"] {
            assert_eq!(selected(&variables, &format!("https://{host}:9000")), None, "{host}");
        }
        assert_eq!(selected(&variables, "https://notcorp.test").as_deref(), Some("any"));
        assert_eq!(selected(&[("ALL_PROXY", "http://any"), ("NO_PROXY", "*")], "https://192.0.2.1"), None);
    }
}
