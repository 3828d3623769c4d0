//! The default name and ports of a node, which the client needs to plan and check an installation.

use std::net::SocketAddr;

/// The default HTTP port of the proxy.
pub const DEFAULT_HTTP_PORT: u16 = 80;
/// The fallback for a process that is not allowed to bind [`DEFAULT_HTTP_PORT`].
pub const FALLBACK_HTTP_PORT: u16 = 8080;

/// The default HTTPS address: port 443 if HTTP uses 80, and 8443 if HTTP uses 8080.
pub fn default_https_address(http: SocketAddr) -> Option<SocketAddr> {
    let port = match http.port() {
        DEFAULT_HTTP_PORT => 443,
        FALLBACK_HTTP_PORT => 8443,
        _ => return None,
    };
    Some(SocketAddr::new(http.ip(), port))
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
