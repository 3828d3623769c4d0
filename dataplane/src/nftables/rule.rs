//! The conditions and actions of rules, and the expressions that implement them.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv6Net};

use super::encoding::{Attribute, NFTA_EXPR_DATA, NFTA_EXPR_NAME, attribute, nested, number, string};

const NFTA_LIST_ELEM: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFT_META_IIFKIND: i32 = 26;
const NFT_META_OIFKIND: i32 = 27;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_BITWISE_SREG: u16 = 1;
const NFTA_BITWISE_DREG: u16 = 2;
const NFTA_BITWISE_LEN: u16 = 3;
const NFTA_BITWISE_MASK: u16 = 4;
const NFTA_BITWISE_XOR: u16 = 5;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_TPROXY_FAMILY: u16 = 1;
const NFTA_TPROXY_REG_ADDR: u16 = 2;
const NFTA_TPROXY_REG_PORT: u16 = 3;

/// The positions of the addresses in the IP headers.
const SOURCE_OFFSET: i32 = 12;
const DESTINATION_OFFSET: i32 = 16;
const IPV6_SOURCE_OFFSET: i32 = 8;
const IPV6_DESTINATION_OFFSET: i32 = 24;
/// The position of the flags in the TCP header, and two of them.
const TCP_FLAGS_OFFSET: i32 = 13;
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;
/// `IP_CT_DIR_REPLY` of `linux/netfilter/nf_conntrack_tuple_common.h`.
const REPLY_DIRECTION: u8 = 1;
/// The bits of `ct state established,related`, and `IPS_DST_NAT`, of `linux/netfilter/nf_conntrack_common.h`.
const ESTABLISHED_OR_RELATED: u32 = 0b110;
const DESTINATION_TRANSLATED: u32 = 1 << 5;

#[derive(Debug, Clone)]
pub enum Condition<'a> {
    /// Only for tables of the IPv4 family.
    Source(RangeInclusive<Ipv4Addr>),
    /// Only for tables of the IPv4 family.
    Destination(RangeInclusive<Ipv4Addr>),
    /// Only for tables of the IPv6 family.
    Ipv6Destination(Ipv6Net),
    /// Includes the test of the packet's family.
    SourceNetwork(IpNet),
    /// Includes the test of the packet's family.
    DestinationAddress(IpAddr),
    /// The first packet of a TCP connection.
    TcpSyn,
    /// The packet has the address family of this network.
    FamilyOf(IpNet),
    Protocol(u8),
    InputDevice(&'a str),
    InputDevicePrefix(&'a str),
    NotInputDevice(&'a str),
    OutputDevice(&'a str),
    NotOutputDevice(&'a str),
    NotOutputDevicePrefix(&'a str),
    /// The input and the output device are both bridges.
    BetweenBridges,
    /// The packet belongs to a connection that its recipient opened.
    Reply,
    /// The packet belongs or relates to a connection that has had a reply.
    Established,
    /// A rule has translated the connection's destination.
    DestinationTranslated,
}

#[derive(Debug, Clone, Copy)]
pub enum Action<'a> {
    /// Skips the rest of this chain. The chains of other tables still apply.
    Accept,
    Drop,
    Jump(&'a str),
    Count,
    Masquerade,
    Tproxy(SocketAddrV4),
}

impl Condition<'_> {
    pub(super) fn expressions(&self) -> Vec<Attribute> {
        match self {
            Condition::Source(range) => match_address(SOURCE_OFFSET, &range.start().octets(), &range.end().octets()),
            Condition::Destination(range) => {
                match_address(DESTINATION_OFFSET, &range.start().octets(), &range.end().octets())
            }
            Condition::Ipv6Destination(network) => {
                match_address(IPV6_DESTINATION_OFFSET, &network.network().octets(), &network.broadcast().octets())
            }
            Condition::SourceNetwork(network) => [match_family(*network), match_source_network(*network)].concat(),
            Condition::DestinationAddress(address) => {
                [match_family((*address).into()), match_destination(*address)].concat()
            }
            Condition::TcpSyn => match_tcp_syn(),
            Condition::FamilyOf(network) => match_family(*network),
            Condition::Protocol(protocol) => match_metadata(libc::NFT_META_L4PROTO, libc::NFT_CMP_EQ, &[*protocol]),
            Condition::InputDevice(name) => match_device(libc::NFT_META_IIFNAME, libc::NFT_CMP_EQ, name),
            Condition::InputDevicePrefix(prefix) => {
                match_metadata(libc::NFT_META_IIFNAME, libc::NFT_CMP_EQ, prefix.as_bytes())
            }
            Condition::NotInputDevice(name) => match_device(libc::NFT_META_IIFNAME, libc::NFT_CMP_NEQ, name),
            Condition::OutputDevice(name) => match_device(libc::NFT_META_OIFNAME, libc::NFT_CMP_EQ, name),
            Condition::NotOutputDevice(name) => match_device(libc::NFT_META_OIFNAME, libc::NFT_CMP_NEQ, name),
            Condition::NotOutputDevicePrefix(prefix) => {
                match_metadata(libc::NFT_META_OIFNAME, libc::NFT_CMP_NEQ, prefix.as_bytes())
            }
            Condition::BetweenBridges => {
                [NFT_META_IIFKIND, NFT_META_OIFKIND].map(|key| match_device(key, libc::NFT_CMP_EQ, "bridge")).concat()
            }
            Condition::Reply => {
                vec![load_connection(libc::NFT_CT_DIRECTION), compare(libc::NFT_CMP_EQ, &[REPLY_DIRECTION])]
            }
            Condition::Established => match_connection_bits(libc::NFT_CT_STATE, ESTABLISHED_OR_RELATED),
            Condition::DestinationTranslated => match_connection_bits(libc::NFT_CT_STATUS, DESTINATION_TRANSLATED),
        }
    }
}

impl Action<'_> {
    pub(super) fn expressions(self) -> Vec<Attribute> {
        match self {
            Action::Accept => vec![verdict(&[number(NFTA_VERDICT_CODE, libc::NF_ACCEPT)])],
            Action::Drop => vec![verdict(&[number(NFTA_VERDICT_CODE, libc::NF_DROP)])],
            Action::Jump(chain) => {
                vec![verdict(&[number(NFTA_VERDICT_CODE, libc::NFT_JUMP), string(NFTA_VERDICT_CHAIN, chain)])]
            }
            Action::Count => vec![expression("counter", &[])],
            Action::Masquerade => vec![expression("masq", &[])],
            Action::Tproxy(listener) => {
                let target = [
                    number(NFTA_TPROXY_FAMILY, libc::NFPROTO_IPV4),
                    number(NFTA_TPROXY_REG_ADDR, libc::NFT_REG_1),
                    number(NFTA_TPROXY_REG_PORT, libc::NFT_REG_2),
                ];

                vec![
                    load(libc::NFT_REG_1, &listener.ip().octets()),
                    load(libc::NFT_REG_2, &listener.port().to_be_bytes()),
                    expression("tproxy", &target),
                ]
            }
        }
    }
}

fn match_source_network(network: IpNet) -> Vec<Attribute> {
    match network {
        IpNet::V4(network) => match_address(SOURCE_OFFSET, &network.network().octets(), &network.broadcast().octets()),
        IpNet::V6(network) => {
            match_address(IPV6_SOURCE_OFFSET, &network.network().octets(), &network.broadcast().octets())
        }
    }
}

fn match_destination(address: IpAddr) -> Vec<Attribute> {
    match address {
        IpAddr::V4(address) => match_address(DESTINATION_OFFSET, &address.octets(), &address.octets()),
        IpAddr::V6(address) => match_address(IPV6_DESTINATION_OFFSET, &address.octets(), &address.octets()),
    }
}

fn match_tcp_syn() -> Vec<Attribute> {
    let flags = [
        number(NFTA_PAYLOAD_DREG, libc::NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, libc::NFT_PAYLOAD_TRANSPORT_HEADER),
        number(NFTA_PAYLOAD_OFFSET, TCP_FLAGS_OFFSET),
        number(NFTA_PAYLOAD_LEN, 1),
    ];

    let mut expressions = match_metadata(libc::NFT_META_L4PROTO, libc::NFT_CMP_EQ, &[libc::IPPROTO_TCP as u8]);
    expressions.extend([
        expression("payload", &flags),
        mask(&[TCP_SYN | TCP_ACK]),
        compare(libc::NFT_CMP_EQ, &[TCP_SYN]),
    ]);
    expressions
}

/// Continues the rule only if the address at this position of the header is in the range.
fn match_address(offset: i32, first: &[u8], last: &[u8]) -> Vec<Attribute> {
    let address = [
        number(NFTA_PAYLOAD_DREG, libc::NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, libc::NFT_PAYLOAD_NETWORK_HEADER),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, first.len() as i32),
    ];

    vec![expression("payload", &address), compare(libc::NFT_CMP_GTE, first), compare(libc::NFT_CMP_LTE, last)]
}

fn match_family(network: IpNet) -> Vec<Attribute> {
    let family = match network {
        IpNet::V4(_) => libc::NFPROTO_IPV4,
        IpNet::V6(_) => libc::NFPROTO_IPV6,
    };

    match_metadata(libc::NFT_META_NFPROTO, libc::NFT_CMP_EQ, &[family as u8])
}

fn match_device(key: i32, operator: i32, name: &str) -> Vec<Attribute> {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(libc::IFNAMSIZ, 0);

    match_metadata(key, operator, &padded)
}

fn match_metadata(key: i32, operator: i32, value: &[u8]) -> Vec<Attribute> {
    let metadata = [number(NFTA_META_DREG, libc::NFT_REG_1), number(NFTA_META_KEY, key)];
    vec![expression("meta", &metadata), compare(operator, value)]
}

/// Continues the rule only if the connection has one of these bits.
fn match_connection_bits(key: i32, bits: u32) -> Vec<Attribute> {
    vec![load_connection(key), mask(&bits.to_ne_bytes()), compare(libc::NFT_CMP_NEQ, &[0; 4])]
}

/// Clears the other bits of the first register.
fn mask(bits: &[u8]) -> Attribute {
    let zero = vec![0; bits.len()];
    let arguments = [
        number(NFTA_BITWISE_SREG, libc::NFT_REG_1),
        number(NFTA_BITWISE_DREG, libc::NFT_REG_1),
        number(NFTA_BITWISE_LEN, bits.len() as i32),
        data(NFTA_BITWISE_MASK, bits),
        data(NFTA_BITWISE_XOR, &zero),
    ];

    expression("bitwise", &arguments)
}

fn load_connection(key: i32) -> Attribute {
    expression("ct", &[number(NFTA_CT_DREG, libc::NFT_REG_1), number(NFTA_CT_KEY, key)])
}

/// Continues the rule only if the first register has this relation to the value.
fn compare(operator: i32, value: &[u8]) -> Attribute {
    let value = data(NFTA_CMP_DATA, value);
    expression("cmp", &[number(NFTA_CMP_SREG, libc::NFT_REG_1), number(NFTA_CMP_OP, operator), value])
}

fn load(register: i32, value: &[u8]) -> Attribute {
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, register), data(NFTA_IMMEDIATE_DATA, value)])
}

fn verdict(attributes: &[Attribute]) -> Attribute {
    let value = nested(NFTA_IMMEDIATE_DATA, &[nested(NFTA_DATA_VERDICT, attributes)]);
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT), value])
}

fn data(kind: u16, value: &[u8]) -> Attribute {
    nested(kind, &[attribute(NFTA_DATA_VALUE, value)])
}

fn expression(name: &str, arguments: &[Attribute]) -> Attribute {
    nested(NFTA_LIST_ELEM, &[string(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, arguments)])
}
