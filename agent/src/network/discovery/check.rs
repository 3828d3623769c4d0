//! Checks that containers can reach the resolver. The query is sent from the network namespace of one container in each
//! project, because a host firewall treats the host's own queries differently. It names one of the project's services,
//! so it never leaves the node.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ServiceName};
use orca_model::report::symptoms::ResolverCheck;
use orca_model::route::Tables;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::server::PORT;
use crate::docker::{DnsMode, Docker, NetworkMember};
use crate::host::resolv_conf::SEARCH_DOMAIN;

/// Each check inspects a container and starts a thread, and a node may have hundreds of projects.
const CONCURRENT_CHECKS: usize = 8;
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A single lost datagram must not fail the check.
const ATTEMPTS: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const DOCKER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Checks = SortedMap<Label, ResolverCheck>;

pub(super) async fn run(docker: Docker, tables: watch::Receiver<Arc<Tables>>, checks: watch::Sender<Checks>) {
    loop {
        checks.send_replace(check_projects(&docker, &tables).await.unwrap_or_default());
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns `None` if the resolver is not running or Docker does not respond. Both are reported elsewhere.
async fn check_projects(docker: &Docker, tables: &watch::Receiver<Arc<Tables>>) -> Option<Checks> {
    let DnsMode::Resolver(resolver) = docker.networks().dns_mode().await else { return None };
    let listed = timeout(DOCKER_TIMEOUT, docker.networks().network_members()).await.ok()?;
    let members = listed.ok()?;
    let tables = Arc::clone(&tables.borrow());

    // Any one container represents its project, provided that the resolver knows the container's service.
    let mut by_project = SortedMap::new();
    for member in members {
        if tables.services.contains_key(&member.service) {
            by_project.insert(member.service.project.clone(), member);
        }
    }

    let mut checks = Vec::new();
    for member in by_project.into_values() {
        checks.push(check_project(docker, member, resolver));
    }

    Some(stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS).collect().await)
}

async fn check_project(docker: &Docker, member: NetworkMember, resolver: Ipv4Addr) -> (Label, ResolverCheck) {
    let check = match open_socket_in(docker, &member).await {
        Ok(socket) => match query(&socket, (resolver, PORT).into(), &member.service).await {
            Ok(check) => check,
            Err(error) => ResolverCheck::Failed { reason: error.to_string() },
        },
        Err(error) => {
            ResolverCheck::NotRun { reason: format!("cannot open a socket in a container's network: {error}") }
        }
    };
    (member.service.project, check)
}

/// Opens a UDP socket in a container's network namespace. The socket stays in that namespace on any thread.
async fn open_socket_in(docker: &Docker, member: &NetworkMember) -> io::Result<UdpSocket> {
    let response = timeout(DOCKER_TIMEOUT, docker.containers().process(member.replica)).await.ok();
    let process = response.and_then(Result::ok).flatten();
    let Some((pid, _)) = process else {
        return Err(io::Error::other("Docker did not report the container's process"));
    };
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    let address = member.address;
    let bind = move || -> io::Result<std::net::UdpSocket> {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        // This fails in any other namespace, such as that of a process that has reused the id.
        std::net::UdpSocket::bind((address, 0))
    };

    let (sender, receiver) = oneshot::channel();
    // The thread stays in the namespace, so it must not belong to a pool.
    std::thread::Builder::new().name("namespace".to_owned()).spawn(move || sender.send(bind()).is_ok())?;
    let bound = receiver.await.map_err(io::Error::other)?;
    let socket = bound?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

async fn query(socket: &UdpSocket, resolver: SocketAddr, service: &ServiceName) -> io::Result<ResolverCheck> {
    let name = format!("{}.{}.{SEARCH_DOMAIN}.", service.service, service.project);
    let mut query = Message::query();
    // The response to AAAA does not depend on the service's replicas, and it is not counted as a container's query.
    query.add_query(Query::query(Name::from_ascii(&name).map_err(io::Error::other)?, RecordType::AAAA));
    let query = query.to_vec().map_err(io::Error::other)?;

    socket.connect(resolver).await?;
    let mut response = vec![0; 512];
    for _ in 0..ATTEMPTS {
        socket.send(&query).await?;
        let Ok(length) = timeout(RESPONSE_TIMEOUT, socket.recv(&mut response)).await else { continue };
        let message = Message::from_vec(&response[..length?]).map_err(io::Error::other)?;
        return Ok(match message.metadata.response_code {
            ResponseCode::NoError => ResolverCheck::Resolved,
            code => ResolverCheck::Failed { reason: format!("the response for {name} was {code:?}") },
        });
    }

    Ok(ResolverCheck::TimedOut)
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;

    use super::*;

    async fn check(code: Option<ResponseCode>) -> ResolverCheck {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let respond = async {
            let Some(code) = code else { return };
            let mut packet = [0; 512];
            let (length, from) = server.recv_from(&mut packet).await.unwrap();
            let request = Message::from_vec(&packet[..length]).unwrap();
            assert_eq!(request.queries[0].name().to_ascii(), "web.shop.orca.internal.");
            let response = Message::error_msg(request.metadata.id, OpCode::Query, code);
            server.send_to(&response.to_vec().unwrap(), from).await.unwrap();
        };

        let service: ServiceName = "shop/web".parse().unwrap();
        let (check, ()) = tokio::join!(query(&client, server.local_addr().unwrap(), &service), respond);
        check.unwrap()
    }

    #[tokio::test]
    async fn the_response_code_decides_the_check() {
        assert_eq!(check(Some(ResponseCode::NoError)).await, ResolverCheck::Resolved);
        let reason = "the response for web.shop.orca.internal. was Refused".to_owned();
        assert_eq!(check(Some(ResponseCode::Refused)).await, ResolverCheck::Failed { reason });
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_queries_time_out() {
        assert_eq!(check(None).await, ResolverCheck::TimedOut);
    }
}
