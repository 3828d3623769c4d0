//! Builds the DNS response for a name and a client. This module performs no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use orca_model::id::{Label, ServiceName};
use orca_model::report::symptoms::Observation;
use orca_model::route::{Tables, Upstream};

use super::local_replicas;
use crate::host::resolv_conf::SEARCH_DOMAIN;
use crate::network::callers::Caller;

/// In seconds. Replicas change often, and a repeated query is local and takes microseconds.
const TTL: u32 = 1;
/// More than a client tries, and few enough for the smallest packet.
const ADDRESSES_MAX: usize = 12;
/// A payload size that fits in one packet on any network.
const PAYLOAD_MAX: u16 = 1232;
const HEADER_LENGTH: usize = 12;

/// The outcome of a query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Answer(Vec<u8>),
    /// A container asks for the address of a service. If eBPF redirects its connections, it receives the virtual address,
    /// which is stable. Otherwise it receives the replicas in its own network, if there are any.
    Near {
        replicas: Vec<u8>,
        service: Vec<u8>,
    },
    /// The query is for an external name.
    Outside,
    /// The packet is not a query, or is too short to contain an ID.
    Nothing,
}

/// `taken` lists service addresses at which another process would respond; they are never returned.
pub(super) fn reply(packet: &[u8], tables: &Tables, taken: &BTreeSet<Ipv4Addr>, caller: &Caller) -> Reply {
    let query = match Message::from_vec(packet) {
        Ok(query) if query.metadata.message_type == MessageType::Query => query,
        Ok(_response) => return Reply::Nothing,
        Err(_) => return malformed(packet),
    };
    let [question] = query.queries.as_slice() else { return written(&query, ResponseCode::FormErr, &[]) };
    if query.metadata.op_code != OpCode::Query {
        return written(&query, ResponseCode::NotImp, &[]);
    }
    if *caller == Caller::Stranger {
        return written(&query, ResponseCode::Refused, &[]);
    }
    match meaning(question, tables, caller) {
        Resolution::Service(upstream) if question.query_type() == RecordType::A => {
            let own = upstream.endpoint.address.filter(|address| !taken.contains(address));
            let answer = |addresses: &[Ipv4Addr]| {
                // A service from an older version may have no address yet and no local replica.
                let code = if addresses.is_empty() { ResponseCode::ServFail } else { ResponseCode::NoError };
                written(&query, code, addresses)
            };
            let near = replicas_near(upstream, caller);
            // A call to a replica's own address would not be counted.
            let is_counted = upstream.measured && own.is_some() && upstream.endpoint.port.is_some();
            let replicas = answer(if near.is_empty() || is_counted { own.as_slice() } else { near.as_slice() });
            let own = own.filter(|_| matches!(caller, Caller::Project { .. }));
            match (replicas, own.map(|own| answer(&[own]))) {
                (Reply::Answer(replicas), Some(Reply::Answer(service))) => Reply::Near { replicas, service },
                (replicas, _) => replicas,
            }
        }
        // The name exists but has no other records. A client that also queries for an IPv6 address must not receive an
        // error.
        Resolution::Service(_) => written(&query, ResponseCode::NoError, &[]),
        Resolution::Nobody => written(&query, ResponseCode::NXDomain, &[]),
        Resolution::Outside => Reply::Outside,
    }
}

#[derive(Debug)]
enum Resolution<'a> {
    Service(&'a Upstream),
    /// The name does not exist externally either.
    Nobody,
    Outside,
}

fn meaning<'a>(question: &Query, tables: &'a Tables, caller: &Caller) -> Resolution<'a> {
    if question.query_class() != DNSClass::IN {
        return Resolution::Outside;
    }
    let name = question.name().to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    let below = name.strip_suffix(SEARCH_DOMAIN).and_then(|rest| rest.strip_suffix('.'));
    let is_ours = below.is_some() || name == SEARCH_DOMAIN;
    let labels: Vec<&str> = below.unwrap_or(name).split('.').collect();
    let service = match (labels.as_slice(), caller) {
        ([service], Caller::Project { project, .. }) => Some((project.as_str(), *service)),
        ([service, project], _) => Some((*project, *service)),
        _ => None,
    };
    let service = service.and_then(|(project, service)| {
        let name = ServiceName::new(Label::new(project).ok()?, Label::new(service).ok()?);
        find_service(&name, tables, caller)
    });
    match service {
        Some((name, upstream)) if caller.may_use(name, &upstream.endpoint) => Resolution::Service(upstream),
        Some((name, _)) => {
            tracing::debug!(%name, ?caller, "a DNS query names a service of another project that is not `internal`");
            Resolution::Nobody
        }
        None if is_ours => Resolution::Nobody,
        None => Resolution::Outside,
    }
}

/// The service with this name or alias. An alias is valid only within its project.
fn find_service<'a>(
    name: &ServiceName,
    tables: &'a Tables,
    caller: &Caller,
) -> Option<(&'a ServiceName, &'a Upstream)> {
    let is_own = matches!(caller, Caller::Project { project, .. } if *project == name.project);
    let name = tables.aliases.get(name).filter(|_| is_own).unwrap_or(name);
    tables.services.get_key_value(name).map(|(name, upstream)| (name, &**upstream))
}

/// Whether a response is NXDOMAIN.
pub(super) fn is_name_error(response: &[u8]) -> bool {
    response.get(3).is_some_and(|flags| flags & 0x0f == ResponseCode::NXDomain.low())
}

/// Classifies a query that did not resolve. Returns `None` unless a container asked for `service` or `service.project`
/// with an existing project: other names are mostly the result of search lists.
pub(super) fn unresolved(packet: &[u8], tables: &Tables, caller: &Caller) -> Option<(Observation, RecordType)> {
    let Caller::Project { project: own, .. } = caller else { return None };
    let query = Message::from_vec(packet).ok()?;
    let question = query.queries.first()?;
    let name = question.name().to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    let name = name.strip_suffix(SEARCH_DOMAIN).and_then(|rest| rest.strip_suffix('.')).unwrap_or(name);
    let (service, project) = name.split_once('.').unwrap_or((name, own.as_str()));
    let target = ServiceName::new(Label::new(project).ok()?, Label::new(service).ok()?);
    let is_project = target.project == *own || tables.services.keys().any(|known| known.project == target.project);
    let observation = match find_service(&target, tables, caller) {
        Some((service, upstream)) if caller.may_use(service, &upstream.endpoint) => return None,
        Some(_) => Observation::Denied { caller: own.clone(), target },
        None if is_project => Observation::UnknownName { caller: own.clone(), name: name.to_owned() },
        None => return None,
    };
    Some((observation, question.query_type()))
}

/// Ready replicas that the caller can reach directly.
fn replicas_near(upstream: &Upstream, caller: &Caller) -> Vec<Ipv4Addr> {
    match caller {
        Caller::Project { network, .. } => {
            local_replicas::replicas(upstream, *network).map(|(_, address)| *address.ip()).collect()
        }
        Caller::Host | Caller::Stranger => Vec::new(),
    }
}

fn written(query: &Message, code: ResponseCode, addresses: &[Ipv4Addr]) -> Reply {
    let mut answer = Message::response(query.metadata.id, query.metadata.op_code);
    answer.metadata.response_code = code;
    answer.metadata.authoritative = true;
    answer.metadata.recursion_desired = query.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.add_queries(query.queries.iter().cloned());
    if let Some(question) = query.queries.first() {
        // Rotate the addresses for each query, because most clients use the first.
        let first = usize::from(query.metadata.id) % addresses.len().max(1);
        let turned = addresses[first..].iter().chain(&addresses[..first]).take(ADDRESSES_MAX);
        answer
            .add_answers(turned.map(|address| Record::from_rdata(question.name().clone(), TTL, RData::A(A(*address)))));
    }
    if query.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD_MAX);
        answer.set_edns(edns);
    }
    answer.to_vec().map_or(Reply::Nothing, Reply::Answer)
}

/// Responds only to packets that could be queries; otherwise two servers could respond to each other forever.
fn malformed(packet: &[u8]) -> Reply {
    let is_query = packet.len() >= HEADER_LENGTH && packet[2] & 0x80 == 0;
    if !is_query {
        return Reply::Nothing;
    }
    let id = u16::from_be_bytes([packet[0], packet[1]]);
    let answer = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    answer.to_vec().map_or(Reply::Nothing, Reply::Answer)
}

/// The response to a query that cannot currently be resolved.
pub(super) fn failure(packet: &[u8]) -> Option<Vec<u8>> {
    let query = Message::from_vec(packet).ok()?;
    match written(&query, ResponseCode::ServFail, &[]) {
        Reply::Answer(answer) => Some(answer),
        Reply::Near { .. } | Reply::Outside | Reply::Nothing => None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use hickory_proto::rr::Name;
    use orca_model::id::NodeId;
    use orca_model::route::{Endpoint, Reach};
    use proptest::prelude::*;

    use super::*;
    use crate::testing::upstream;

    fn here(address: &str) -> Reach {
        Reach::Here(address.parse::<SocketAddr>().unwrap())
    }

    fn tables() -> Tables {
        let endpoint = |last, internal| Endpoint { address: Some([10, 212, 0, last].into()), port: Some(80), internal };
        let services = [
            ("shop/cache", upstream(endpoint(16, false), &[here("172.18.0.5:80"), Reach::Via(NodeId(2))])),
            ("shop/far", upstream(endpoint(17, true), &[Reach::Via(NodeId(2))])),
            ("shop/host", upstream(endpoint(18, true), &[here("127.0.0.1:80")])),
            ("shop/worker", upstream(Endpoint { port: None, ..endpoint(20, false) }, &[here("172.18.0.6:0")])),
            ("blog/web", upstream(endpoint(19, false), &[])),
            ("blog/old", upstream(Endpoint::default(), &[])),
        ];
        let services = services.map(|(name, upstream)| (name.parse().unwrap(), upstream)).into();
        let aliases = [("shop/remote".parse().unwrap(), "shop/far".parse().unwrap())].into();
        Tables { services, aliases, ..Tables::default() }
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

    /// Formats the response code and the addresses.
    fn told(caller: &Caller, name: &str, kind: RecordType) -> String {
        match reply(&query(name, kind), &tables(), &BTreeSet::new(), caller) {
            Reply::Outside => "outside".to_owned(),
            Reply::Nothing => "nothing".to_owned(),
            Reply::Answer(answer) => words(&answer),
            Reply::Near { replicas, service } if replicas == service => words(&service),
            Reply::Near { replicas, service } => format!("{}, or led by {}", words(&replicas), words(&service)),
        }
    }

    pub fn words(answer: &[u8]) -> String {
        let answer = Message::from_vec(answer).unwrap();
        let mut told = format!("{:?}", answer.metadata.response_code);
        for record in &answer.answers {
            told += &format!(" {} {}s", record.data, record.ttl);
        }
        told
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
            let found = unresolved(&query(name, RecordType::A), &tables(), &container("shop"));
            assert_eq!(found.map(|(observation, _)| observation), expected, "{name}");
        }
        let is_missing = |name: &str| {
            let reply = reply(&query(name, RecordType::A), &tables(), &BTreeSet::new(), &container("shop"));
            matches!(reply, Reply::Answer(response) if is_name_error(&response))
        };
        assert!(is_missing("web.blog.") && !is_missing("far."));
    }

    #[test]
    fn a_name_means_replicas_nearby_or_else_the_virtual_address() {
        let (shop, blog) = (container("shop"), container("blog"));
        for (caller, name, expected) in [
            (&shop, "cache.", "NoError 172.18.0.5 1s, or led by NoError 10.212.0.16 1s"),
            (&shop, "CACHE.Shop.", "NoError 172.18.0.5 1s, or led by NoError 10.212.0.16 1s"),
            (&shop, "cache.orca.internal.", "NoError 172.18.0.5 1s, or led by NoError 10.212.0.16 1s"),
            (&shop, "far.", "NoError 10.212.0.17 1s"),
            (&blog, "far.shop.", "NoError 10.212.0.17 1s"),
            (&shop, "worker.", "NoError 172.18.0.6 1s, or led by NoError 10.212.0.20 1s"),
            (&shop, "remote.", "NoError 10.212.0.17 1s"),
            (&shop, "remote.shop.orca.internal.", "NoError 10.212.0.17 1s"),
            (&blog, "remote.shop.orca.internal.", "NXDomain"),
            // The service listens on the host, whose loopback interface differs from the caller's.
            (&shop, "host.", "NoError 10.212.0.18 1s"),
            // A service resolves before it is ready.
            (&blog, "web.", "NoError 10.212.0.19 1s"),
            (&blog, "old.", "ServFail"),
            // The host's resolvers may know machines by such names.
            (&blog, "cache.", "outside"),
            (&blog, "cache.shop.", "NXDomain"),
            (&Caller::Host, "cache.shop.", "NoError 10.212.0.16 1s"),
            (&Caller::Stranger, "cache.shop.", "Refused"),
            (&Caller::Stranger, "example.com.", "Refused"),
            (&shop, "example.com.", "outside"),
            (&shop, "nosuch.shop.", "outside"),
            (&shop, "nosuch.orca.internal.", "NXDomain"),
        ] {
            assert_eq!(told(caller, name, RecordType::A), expected, "{name} for {caller:?}");
        }
        assert_eq!(told(&shop, "cache.", RecordType::AAAA), "NoError");
        assert_eq!(told(&shop, ".", RecordType::NS), "outside");
    }

    #[test]
    fn a_measured_service_resolves_to_its_virtual_address_for_every_caller() {
        let mut tables = tables();
        for upstream in tables.services.values_mut() {
            Arc::make_mut(upstream).measured = true;
        }
        let answer = reply(&query("cache.", RecordType::A), &tables, &BTreeSet::new(), &container("shop"));
        let Reply::Near { replicas, service } = answer else { panic!("a replica is in the caller's network") };
        assert_eq!([words(&replicas), words(&service)], ["NoError 10.212.0.16 1s"; 2]);
    }

    #[test]
    fn a_container_is_offered_to_ebpf_also_without_a_local_replica() {
        let reply = reply(&query("far.", RecordType::A), &tables(), &BTreeSet::new(), &container("shop"));
        assert!(matches!(reply, Reply::Near { .. }), "{reply:?}");
    }

    #[test]
    fn callers_are_spread_over_many_replicas() {
        let reaches: Vec<Reach> = (1..=100).map(|last| here(&format!("172.18.0.{last}:80"))).collect();
        let services = [("shop/many".parse().unwrap(), upstream(Endpoint::default(), &reaches))].into();
        let tables = Tables { services, ..Tables::default() };
        let mut first = BTreeSet::new();
        for _ in 0..200 {
            let Reply::Answer(answer) =
                reply(&query("many.", RecordType::A), &tables, &BTreeSet::new(), &container("shop"))
            else {
                panic!("it is a service")
            };
            assert!(answer.len() <= 512, "{} bytes", answer.len());
            let answer = Message::from_vec(&answer).unwrap();
            assert_eq!(answer.answers.len(), ADDRESSES_MAX);
            first.insert(answer.answers[0].data.to_string());
        }
        assert!(first.len() > 20, "{first:?}");
    }

    proptest! {
        #[test]
        fn no_packet_is_too_strange(
            packet in prop::collection::vec(any::<u8>(), 0..600),
            cut in 0..80usize,
            flips in prop::collection::vec((0..40usize, any::<u8>()), 0..4),
        ) {
            let is_answer = |reply: &Reply| !matches!(reply, Reply::Answer(_));
            let random = reply(&packet, &tables(), &BTreeSet::new(), &container("shop"));
            prop_assert!(is_answer(&random) || packet.len() >= HEADER_LENGTH);
            // Nearly valid queries reach more of the code.
            let mut near = query("cache.shop.", RecordType::A);
            for (at, bits) in flips {
                if let Some(byte) = near.get_mut(at) {
                    *byte ^= bits;
                }
            }
            near.truncate(cut);
            if let Reply::Answer(answer) | Reply::Near { service: answer, .. } = reply(&near, &tables(), &BTreeSet::new(), &container("shop")) {
                prop_assert_eq!(&answer[..2], &near[..2]);
                prop_assert_eq!(answer[2] & 0x80, 0x80);
                prop_assert_eq!(reply(&answer, &tables(), &BTreeSet::new(), &container("shop")), Reply::Nothing);
            }
            failure(&near);
        }
    }
}
