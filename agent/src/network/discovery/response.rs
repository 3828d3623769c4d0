//! Parses DNS queries and builds their responses. This module performs no I/O.

use std::net::Ipv4Addr;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use orca_dataplane::symptoms::Observation;
use orca_model::route::Tables;

use super::external::Transport;
use super::name::{self, NamedService, Resolution};
use crate::network::callers::Caller;

/// In seconds. Replicas change often, and a repeated query is local and takes microseconds.
const TTL: u32 = 1;
/// A payload size that fits in one packet on any network.
const PAYLOAD_MAX: u16 = 1232;
const HEADER_LENGTH: usize = 12;

/// The outcome of a query.
#[derive(Debug)]
pub(super) enum Reply<'a> {
    Response(Vec<u8>),
    /// The query is for the [addresses](super::records) of a service.
    Addresses(AddressQuery<'a>),
    /// The name is not a service's, but Docker or the host's resolvers may know it. See [`Resolution::Local`].
    Local,
    /// The query is for the resolvers outside the cluster.
    External,
    /// The packet is not a query, or is too short to contain an ID.
    Ignore,
}

#[derive(Debug)]
pub(super) struct AddressQuery<'a> {
    pub service: NamedService<'a>,
    query: Box<Message>,
}

impl AddressQuery<'_> {
    /// Encodes the response. One that exceeds the client's limit is truncated, so that the client repeats the query
    /// over TCP.
    pub fn respond(&self, mut addresses: Vec<Ipv4Addr>, transport: Transport) -> Option<Vec<u8>> {
        // An empty list is a valid answer only for `tasks.NAME`, which lists the replicas. Any other name lacks an
        // address if the service has no virtual address, and no replica is local.
        if addresses.is_empty() && !self.service.lists_replicas {
            return empty_response(&self.query, ResponseCode::ServFail).to_vec().ok();
        }

        // Most clients use the first address, so the list is rotated by the query's ID to spread them over the
        // replicas.
        let first = usize::from(self.query.metadata.id) % addresses.len().max(1);
        addresses.rotate_left(first);

        let name = self.query.queries.first()?.name();
        let mut response = empty_response(&self.query, ResponseCode::NoError);
        response
            .add_answers(addresses.iter().map(|address| Record::from_rdata(name.clone(), TTL, RData::A(A(*address)))));

        let length_max = match transport {
            Transport::Udp => self.query.max_payload().min(PAYLOAD_MAX),
            Transport::Tcp => u16::MAX,
        };
        loop {
            let encoded = response.to_vec().ok()?;
            if encoded.len() <= usize::from(length_max) || response.answers.is_empty() {
                return Some(encoded);
            }

            response.metadata.truncation = true;
            response.answers.truncate(response.answers.len() / 2);
        }
    }
}

/// Decides how to respond to a packet from `caller`.
pub(super) fn reply<'a>(packet: &[u8], tables: &'a Tables, caller: &Caller) -> Reply<'a> {
    let query = match Message::from_vec(packet) {
        Ok(query) if query.metadata.message_type == MessageType::Query => query,
        Ok(_response) => return Reply::Ignore,
        Err(_) => return reply_to_malformed(packet),
    };

    let [question] = query.queries.as_slice() else { return without_records(&query, ResponseCode::FormErr) };
    if query.metadata.op_code != OpCode::Query {
        return without_records(&query, ResponseCode::NotImp);
    }
    if *caller == Caller::Unknown {
        return without_records(&query, ResponseCode::Refused);
    }
    if question.query_class() != DNSClass::IN {
        return Reply::External;
    }

    match name::resolve(&normalized_name(question), tables, caller) {
        Resolution::Service(service) if question.query_type() == RecordType::A => {
            Reply::Addresses(AddressQuery { service, query: Box::new(query) })
        }
        // The name exists but has no other records. A client that also queries for an IPv6 address must not receive an
        // error.
        Resolution::Service(_) => without_records(&query, ResponseCode::NoError),
        Resolution::Missing => without_records(&query, ResponseCode::NXDomain),
        Resolution::Local => Reply::Local,
        Resolution::External => Reply::External,
    }
}

/// Whether a response is NXDOMAIN.
pub(super) fn is_name_error(response: &[u8]) -> bool {
    // The response code is in the low four bits of the header's fourth byte.
    response.get(3).is_some_and(|flags| flags & 0x0f == ResponseCode::NXDomain.low())
}

/// Classifies a container's query for `service` or `service.project` as a denied or an unknown service, for the node's
/// report. Returns `None` if the name resolves. It also returns `None` for other callers, other names and unknown
/// projects, because such names are mostly the result of DNS search lists.
pub(super) fn classify_unresolved(
    packet: &[u8],
    tables: &Tables,
    caller: &Caller,
) -> Option<(Observation, RecordType)> {
    let Caller::Project { project: caller_project, .. } = caller else { return None };
    let query = Message::from_vec(packet).ok()?;
    let question = query.queries.first()?;
    let name = normalized_name(question);
    let name = name::strip_search_domain(&name);

    let target = name::qualify(name, caller)?;
    let is_known_project =
        target.project == *caller_project || tables.services.keys().any(|known| known.project == target.project);
    let observation = match name::find_service(name, tables, caller) {
        Some(service) if caller.may_use(service.name, &service.upstream.endpoint) => return None,
        Some(_) => Observation::Denied { caller: caller_project.clone(), target },
        None if is_known_project => Observation::UnknownName { caller: caller_project.clone(), name: name.to_owned() },
        None => return None,
    };

    Some((observation, question.query_type()))
}

/// The response to a query that this server does not resolve.
pub(super) fn error_response(packet: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    empty_response(&Message::from_vec(packet).ok()?, code).to_vec().ok()
}

fn normalized_name(question: &Query) -> String {
    question.name().to_lowercase().to_ascii().trim_end_matches('.').to_owned()
}

fn without_records(query: &Message, code: ResponseCode) -> Reply<'static> {
    empty_response(query, code).to_vec().map_or(Reply::Ignore, Reply::Response)
}

fn empty_response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata.response_code = code;
    response.metadata.authoritative = true;
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_queries(query.queries.iter().cloned());

    if query.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD_MAX);
        response.set_edns(edns);
    }

    response
}

/// Responds only to packets that could be queries; otherwise two servers could respond to each other forever.
fn reply_to_malformed(packet: &[u8]) -> Reply<'static> {
    // The header starts with a two-byte ID. The next bit, QR, is set in a response.
    let is_query = packet.len() >= HEADER_LENGTH && packet[2] & 0x80 == 0;
    if !is_query {
        return Reply::Ignore;
    }
    let id = u16::from_be_bytes([packet[0], packet[1]]);
    let response = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    response.to_vec().map_or(Reply::Ignore, Reply::Response)
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use hickory_proto::rr::Name;
    use orca_model::id::{Label, NodeId};
    use orca_model::network::SERVICE_CIDR;
    use orca_model::route::{BackendLocation, Endpoint};
    use proptest::prelude::*;

    use super::*;
    use crate::network::discovery::records::{self, ListenerCoverage};
    use crate::testing::upstream;

    fn local_location(address: &str) -> BackendLocation {
        BackendLocation::Local(address.parse::<SocketAddr>().unwrap())
    }

    /// Services with the virtual addresses 10.212.0.16 to 10.212.0.20, and `blog/old`, which has none.
    fn tables() -> Tables {
        let services = [
            (
                "shop/cache",
                upstream(
                    virtual_endpoint(16, false),
                    &[local_location("172.18.0.5:80"), BackendLocation::Remote(NodeId(2))],
                ),
            ),
            ("shop/far", upstream(virtual_endpoint(17, true), &[BackendLocation::Remote(NodeId(2))])),
            ("shop/host", upstream(virtual_endpoint(18, true), &[local_location("127.0.0.1:80")])),
            (
                "shop/worker",
                upstream(Endpoint { port: None, ..virtual_endpoint(20, false) }, &[local_location("172.18.0.6:0")]),
            ),
            ("blog/web", upstream(virtual_endpoint(19, false), &[])),
            ("blog/old", upstream(Endpoint::default(), &[])),
        ];
        let services = services.map(|(name, upstream)| (name.parse().unwrap(), upstream)).into();
        let aliases = [("shop/remote".parse().unwrap(), "shop/far".parse().unwrap())].into();
        Tables { services, aliases, service_cidr: Some(SERVICE_CIDR), ..Tables::default() }
    }

    /// The endpoint at 10.212.0.`last`. With `internal`, other projects may use the service too.
    fn virtual_endpoint(last: u8, internal: bool) -> Endpoint {
        Endpoint { can_sleep: false, address: Some([10, 212, 0, last].into()), port: Some(80), internal }
    }

    fn container(project: &str) -> Caller {
        let network = if project == "shop" { "172.18.0.0/16" } else { "172.19.0.0/16" };
        Caller::Project { project: Label::new(project).unwrap(), network: network.parse().unwrap() }
    }

    pub fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        query.to_vec().unwrap()
    }

    /// Formats the response code and each address with its TTL, as in `NoError 10.212.0.16 1s`. A query that this
    /// module does not answer gives `local`, `outside` or `nothing`.
    fn resolve_and_format(caller: &Caller, name: &str, kind: RecordType) -> String {
        let tables = tables();

        match reply(&query(name, kind), &tables, caller) {
            Reply::Local => "local".to_owned(),
            Reply::External => "outside".to_owned(),
            Reply::Ignore => "nothing".to_owned(),
            Reply::Response(response) => format_response(&response),
            Reply::Addresses(query) => {
                let addresses = records::addresses(query.service, caller, None, &tables, &ListenerCoverage::default());
                format_response(&query.respond(addresses, Transport::Udp).unwrap())
            }
        }
    }

    fn address_query<'a>(name: &str, tables: &'a Tables) -> AddressQuery<'a> {
        match reply(&query(name, RecordType::A), tables, &container("shop")) {
            Reply::Addresses(query) => query,
            other => panic!("{name} is not a service: {other:?}"),
        }
    }

    /// The addresses that a container of `shop` receives.
    fn addresses(name: &str, caller_address: Option<Ipv4Addr>, tables: &Tables, coverage: &ListenerCoverage) -> String {
        let service = address_query(name, tables).service;
        format!("{:?}", records::addresses(service, &container("shop"), caller_address, tables, coverage))
    }

    pub fn format_response(response: &[u8]) -> String {
        let response = Message::from_vec(response).unwrap();
        let mut text = format!("{:?}", response.metadata.response_code);
        for record in &response.answers {
            text += &format!(" {} {}s", record.data, record.ttl);
        }
        text
    }

    fn is_missing(name: &str) -> bool {
        let tables = tables();
        let reply = reply(&query(name, RecordType::A), &tables, &container("shop"));
        matches!(reply, Reply::Response(response) if is_name_error(&response))
    }

    #[test]
    fn unresolved_service_names_are_observed_with_the_calling_project() {
        let caller = Label::new("shop").unwrap();
        let unknown = |name: &str| Some(Observation::UnknownName { caller: caller.clone(), name: name.to_owned() });
        let denied = Observation::Denied { caller: caller.clone(), target: "blog/web".parse().unwrap() };
        for (name, expected) in [
            ("cahce.", unknown("cahce")),
            ("Cahce.orca.internal.", unknown("cahce")),
            ("db.blog.", unknown("db.blog")),
            ("web.blog.", Some(denied)),
            ("cache.", None),
            ("remote.", None),
            ("example.test.", None),
            ("www.example.test.orca.internal.", None),
        ] {
            let found = classify_unresolved(&query(name, RecordType::A), &tables(), &container("shop"));
            assert_eq!(found.map(|(observation, _)| observation), expected, "{name}");
        }

        assert!(is_missing("web.blog.") && !is_missing("far."));
    }

    #[test]
    fn a_name_resolves_to_the_virtual_address() {
        let shop = container("shop");
        let blog = container("blog");
        for (caller, name, expected) in [
            (&shop, "cache.", "NoError 10.212.0.16 1s"),
            (&shop, "CACHE.Shop.", "NoError 10.212.0.16 1s"),
            (&shop, "cache.orca.internal.", "NoError 10.212.0.16 1s"),
            (&shop, "far.", "NoError 10.212.0.17 1s"),
            (&blog, "far.shop.", "NoError 10.212.0.17 1s"),
            (&shop, "worker.", "NoError 10.212.0.20 1s"),
            (&shop, "remote.", "NoError 10.212.0.17 1s"),
            (&shop, "remote.shop.orca.internal.", "NoError 10.212.0.17 1s"),
            (&blog, "remote.shop.orca.internal.", "NXDomain"),
            // The service listens on the host, whose loopback interface differs from the caller's.
            (&shop, "host.", "NoError 10.212.0.18 1s"),
            // A service resolves before it is ready.
            (&blog, "web.", "NoError 10.212.0.19 1s"),
            (&blog, "old.", "ServFail"),
            // Docker or the host's resolvers may know such names.
            (&blog, "cache.", "local"),
            (&shop, "orca-shop-cache-r1.orca-shop.", "local"),
            (&shop, "5.0.18.172.in-addr.arpa.", "local"),
            (&shop, "5.2.0.192.in-addr.arpa.", "outside"),
            (&shop, "tasks.worker.shop.", "NoError 172.18.0.6 1s"),
            (&blog, "tasks.web.", "NoError"),
            (&blog, "tasks.far.shop.", "NXDomain"),
            (&shop, "tasks.example.com.", "outside"),
            (&blog, "cache.shop.", "NXDomain"),
            (&Caller::Host, "cache.shop.", "NoError 10.212.0.16 1s"),
            (&Caller::Unknown, "cache.shop.", "Refused"),
            (&Caller::Unknown, "example.com.", "Refused"),
            (&shop, "example.com.", "outside"),
            (&shop, "nosuch.shop.", "outside"),
            (&shop, "nosuch.orca.internal.", "NXDomain"),
        ] {
            assert_eq!(resolve_and_format(caller, name, RecordType::A), expected, "{name} for {caller:?}");
        }

        assert_eq!(resolve_and_format(&shop, "cache.", RecordType::AAAA), "NoError");
        assert_eq!(resolve_and_format(&shop, ".", RecordType::NS), "outside");
    }

    #[test]
    fn a_replica_resolves_its_own_names_to_its_own_address() {
        for name in ["far.", "remote.", "far.shop."] {
            assert_eq!(
                addresses(name, Some([172, 18, 0, 9].into()), &tables(), &ListenerCoverage::default()),
                "[172.18.0.9]"
            );
        }
    }

    #[test]
    fn an_alias_with_a_dot_resolves_only_within_its_project() {
        let mut tables = tables();
        let far = tables.services.get_mut(&"shop/far".parse().unwrap()).unwrap();
        Arc::make_mut(far).dotted_aliases.insert("dev.realtime".to_owned().try_into().unwrap());

        assert_eq!(addresses("dev.realtime.", None, &tables, &ListenerCoverage::default()), "[10.212.0.17]");
        assert!(matches!(reply(&query("dev.realtime.", RecordType::A), &tables, &container("blog")), Reply::External));
    }

    #[test]
    fn tasks_lists_the_caller_and_unready_and_remote_replicas() {
        let mut tables = tables();
        tables.services.retain(|name, _| name.service.as_str() == "cache");
        let cache = Arc::make_mut(tables.services.values_mut().next().unwrap());
        cache.unready = std::mem::take(&mut cache.backends);

        // 10.212.255.252 is the virtual address of the remote replica, and 172.18.0.9 is the caller.
        let listed = addresses("tasks.cache.", Some([172, 18, 0, 9].into()), &tables, &ListenerCoverage::default());
        assert_eq!(listed, "[10.212.255.252, 172.18.0.5, 172.18.0.9]");

        // `peers.` omits the caller, which is now the local replica.
        let caller = Some([172, 18, 0, 5].into());
        let peers = addresses("peers.tasks.cache.", caller, &tables, &ListenerCoverage::default());
        assert_eq!(peers, "[10.212.255.252]");
    }

    #[test]
    fn without_ebpf_and_nftables_local_replicas_are_returned_unless_calls_are_measured() {
        let coverage = ListenerCoverage { only_declared_ports: true, ..ListenerCoverage::default() };
        let mut tables = tables();
        assert_eq!(addresses("cache.", None, &tables, &coverage), "[172.18.0.5]");
        assert_eq!(addresses("far.", None, &tables, &coverage), "[10.212.0.17]");

        for upstream in tables.services.values_mut() {
            Arc::make_mut(upstream).is_canary_measured = true;
        }
        assert_eq!(addresses("cache.", None, &tables, &coverage), "[10.212.0.16]");
    }

    #[test]
    fn a_long_list_is_rotated_and_is_truncated_only_over_udp() {
        let tables = tables();
        let all: Vec<Ipv4Addr> = (0..100).map(|last| Ipv4Addr::new(172, 18, 1, last)).collect();
        let mut query = address_query("tasks.cache.", &tables);
        // This ID rotates the 100 addresses by 7.
        query.query.metadata.id = 107;

        let datagram = query.respond(all.clone(), Transport::Udp).unwrap();
        // The limit is 512 bytes for a query without EDNS.
        assert!(datagram.len() <= 512 && Message::from_vec(&datagram).unwrap().metadata.truncation);

        let complete = Message::from_vec(&query.respond(all, Transport::Tcp).unwrap()).unwrap();
        assert_eq!(complete.answers.len(), 100);
        assert_eq!(complete.answers[0].data.to_string(), "172.18.1.7");
    }

    proptest! {
        #[test]
        fn arbitrary_packets_never_cause_a_panic_or_a_reply_loop(
            packet in prop::collection::vec(any::<u8>(), 0..600),
            length in 0..80usize,
            flips in prop::collection::vec((0..40usize, any::<u8>()), 0..4),
        ) {
            let tables = tables();
            let random = reply(&packet, &tables, &container("shop"));
            prop_assert!(!matches!(random, Reply::Response(_)) || packet.len() >= HEADER_LENGTH);

            // Nearly valid queries reach more of the code.
            let mut mutated = query("cache.shop.", RecordType::A);
            for (index, bits) in flips {
                if let Some(byte) = mutated.get_mut(index) {
                    *byte ^= bits;
                }
            }

            mutated.truncate(length);

            let response = match reply(&mutated, &tables, &container("shop")) {
                Reply::Response(response) => Some(response),
                Reply::Addresses(query) => query.respond(vec![Ipv4Addr::LOCALHOST], Transport::Udp),
                Reply::Local | Reply::External | Reply::Ignore => None,
            };
            if let Some(response) = response {
                // The response has the query's ID and the QR bit, and would not be answered in turn.
                prop_assert_eq!(&response[..2], &mutated[..2]);
                prop_assert_eq!(response[2] & 0x80, 0x80);
                prop_assert!(matches!(reply(&response, &tables, &container("shop")), Reply::Ignore));
            }

            // This only has to return without a panic.
            error_response(&mutated, ResponseCode::ServFail);
        }
    }
}
