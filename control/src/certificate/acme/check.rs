//! Checks that a host reaches this cluster's proxies, with the request that a CA sends for HTTP-01.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use orca_cluster::certificate::{has_trusted_certificate, reachability};
use orca_cluster::domain::status::alias_target;
use orca_model::certificate::Challenge;
use orca_model::collections::SortedSet;
use orca_model::domain::DnsCheck;
use orca_model::state::State;
use orca_outbound::{Client, Limits, is_public};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::clock::now;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(5), bytes: 16 << 10 };
const ADDRESSES_MAX: usize = 32;

/// Whether every address of the host serves this cluster's test token. With `target`, only that address is checked.
pub async fn is_reachable(client: &Client, state: &State, host: &str, target: Option<SocketAddr>) -> bool {
    let Some(challenge) = reachability::challenge(state) else { return false };
    if let Some(target) = target {
        return all_serve_challenge(client, host, &[target], &challenge).await;
    }

    serves_challenge_at(client, state, host, resolve(host).await, &challenge).await
}

/// Where the requests for an attached domain arrive. An address that is known to be the cluster's needs no request,
/// which would fail behind a router without hairpin NAT.
pub async fn check_attached(
    client: &Client,
    state: &State,
    node_addresses: &SortedSet<IpAddr>,
    host: &str,
    target: Option<SocketAddr>,
) -> DnsCheck {
    let verdict = |has_passed| if has_passed { DnsCheck::ReachesCluster } else { DnsCheck::OtherServer };
    let Some(challenge) = reachability::challenge(state) else { return DnsCheck::OtherServer };
    if let Some(target) = target {
        return verdict(all_serve_challenge(client, host, &[target], &challenge).await);
    }

    let addresses = look_up(host).await;
    if addresses.is_empty() {
        return DnsCheck::Unresolved;
    }
    if addresses.iter().all(|address| node_addresses.contains(address) || is_node_address(state, *address)) {
        return DnsCheck::ReachesCluster;
    }

    // The addresses of a name with a certificate include those of a load balancer.
    let service = state.domains.get(host).and_then(|domain| domain.services.first());
    let alias = service.and_then(|service| alias_target(state, service));
    if let Some(alias) = alias.filter(|alias| has_trusted_certificate(state, alias, now())) {
        let known = look_up(alias).await;
        if addresses.iter().all(|address| known.contains(address)) {
            return DnsCheck::ReachesCluster;
        }
    }
    verdict(serves_challenge_at(client, state, host, addresses, &challenge).await)
}

async fn serves_challenge_at(
    client: &Client,
    state: &State,
    host: &str,
    addresses: Vec<IpAddr>,
    challenge: &Challenge,
) -> bool {
    // Any deployer can choose a domain, which must not direct requests to other hosts of the private network.
    if !addresses.iter().all(|address| is_public(*address) || is_node_address(state, *address)) {
        return false;
    }

    // Many servers have no IPv6 route, so such addresses are checked only if there are no others.
    let has_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
    let addresses = addresses.into_iter().filter(|address| address.is_ipv4() || !has_ipv4);
    let addresses: Vec<SocketAddr> = addresses.map(|address| SocketAddr::new(address, 80)).collect();
    all_serve_challenge(client, host, &addresses, challenge).await
}

/// The addresses of a host, or none if the lookup fails. Names for testing (RFC 6761) are not sent to the resolver.
pub async fn resolve(host: &str) -> Vec<IpAddr> {
    if matches!(host.rsplit('.').next(), Some("test" | "example" | "invalid")) {
        return Vec::new();
    }
    look_up(host).await
}

async fn look_up(host: &str) -> Vec<IpAddr> {
    // The final dot disables the search domains.
    match timeout(LIMITS.timeout, lookup_host(format!("{host}.:80"))).await {
        Ok(Ok(found)) => found.map(|address| address.ip().to_canonical()).take(ADDRESSES_MAX).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

async fn all_serve_challenge(client: &Client, host: &str, addresses: &[SocketAddr], challenge: &Challenge) -> bool {
    let path = format!("/.well-known/acme-challenge/{}", challenge.token);
    for address in addresses {
        let mut response = get(client, format!("http://{address}{path}"), Some(host)).await;
        let location = response.as_ref().and_then(|response| response.headers().get(hyper::header::LOCATION));
        if location.is_some_and(|location| is_https_redirect(location.as_bytes(), host, &path)) {
            response = get(client, format!("https://{host}{path}"), None).await;
        }

        if !response.is_some_and(|response| serves_challenge(&response, challenge)) {
            return false;
        }
    }
    !addresses.is_empty()
}

fn serves_challenge(response: &Response<Bytes>, challenge: &Challenge) -> bool {
    response.status() == StatusCode::OK && response.body().trim_ascii() == challenge.authorization.as_bytes()
}

/// Whether a redirect changes only the scheme. No other target is followed. Some load balancers include the port.
fn is_https_redirect(location: &[u8], host: &str, path: &str) -> bool {
    ["", ":443"].into_iter().any(|port| location == format!("https://{host}{port}{path}").as_bytes())
}

async fn get(client: &Client, url: String, host: Option<&str>) -> Option<Response<Bytes>> {
    let mut request = Request::get(url);
    if let Some(host) = host {
        request = request.header(HOST, host);
    }
    let request = request.body(Bytes::new()).ok()?;
    client.send(request, LIMITS).await.ok()
}

fn is_node_address(state: &State, address: IpAddr) -> bool {
    state.nodes.values().any(|node| reachability::address(node) == Some(address))
        || state.floating_address.is_active && state.floating_address.addresses.contains(&address)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use hyper::HeaderMap;
    use tokio::net::TcpListener;

    use super::*;

    async fn server(body: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let respond = move |headers: HeaderMap| async move { if headers[HOST] == "shop.test" { body } else { "" } };
        let router: Router = Router::new().route("/.well-known/acme-challenge/check", get(respond));
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        address
    }

    #[test]
    fn only_a_redirect_to_https_on_the_same_host_is_followed() {
        let locations = ["https://a.test/p", "https://a.test:443/p", "https://a.test:8443/p", "https://b.test/p"];
        let followed = locations.map(|location| is_https_redirect(location.as_bytes(), "a.test", "/p"));
        assert_eq!(followed, [true, true, false, false]);
    }

    #[tokio::test]
    async fn every_address_must_serve_the_response_of_this_cluster() {
        let challenge = Challenge { token: "check".to_owned(), authorization: "check.1".to_owned() };
        let cluster_server = server("check.1").await;
        let other = server("check.2").await;
        let client = Client::new(None);

        assert!(all_serve_challenge(&client, "shop.test", &[cluster_server], &challenge).await);
        assert!(!all_serve_challenge(&client, "shop.test", &[cluster_server, other], &challenge).await);
        assert!(!all_serve_challenge(&client, "shop.test", &[], &challenge).await);
    }
}
