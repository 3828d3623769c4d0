//! Encodes the few nftables requests that Orca uses. The constants are those of `linux/netfilter/nf_tables.h`.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::netlink;

const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NLA_F_NESTED: u16 = 1 << 15;

const NFTA_TABLE_NAME: u16 = 1;
const NFTA_CHAIN_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_TPROXY_FAMILY: u16 = 1;
const NFTA_TPROXY_REG_ADDR: u16 = 2;
const NFTA_TPROXY_REG_PORT: u16 = 3;

/// `nlmsghdr` and `nfgenmsg`.
const MESSAGE_HEADER_LENGTH: usize = 20;
const ATTRIBUTE_HEADER_LENGTH: usize = 4;
/// The positions of the addresses in an IPv4 header.
const SOURCE_OFFSET: i32 = 12;
const DESTINATION_OFFSET: i32 = 16;
/// `IP_CT_DIR_REPLY` of `linux/netfilter/nf_conntrack_tuple_common.h`.
const REPLY_DIRECTION: u8 = 1;

/// A condition of a filter rule.
#[derive(Debug, Clone)]
pub enum Condition {
    Source(RangeInclusive<Ipv4Addr>),
    Destination(RangeInclusive<Ipv4Addr>),
    /// The packet belongs to a connection that its recipient opened.
    Reply,
}

#[derive(Debug, Clone, Copy)]
pub enum Verdict {
    /// Skips the rest of this chain. The chains of other tables still apply.
    Accept,
    Drop,
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    NewRule = 6,
}

#[derive(Debug)]
pub struct Message {
    operation: Operation,
    attributes: Vec<Attribute>,
}

/// An encoded attribute, with its padding.
type Attribute = Vec<u8>;

impl Condition {
    fn expressions(&self) -> Vec<Attribute> {
        match self {
            Condition::Source(range) => match_address(SOURCE_OFFSET, range),
            Condition::Destination(range) => match_address(DESTINATION_OFFSET, range),
            Condition::Reply => {
                let direction = [number(NFTA_CT_DREG, libc::NFT_REG_1), number(NFTA_CT_KEY, libc::NFT_CT_DIRECTION)];
                vec![expression("ct", &direction), compare(libc::NFT_CMP_EQ, &[REPLY_DIRECTION])]
            }
        }
    }
}

impl Message {
    /// Creates a table, or removes everything from it.
    pub fn empty_table(name: &str) -> Vec<Message> {
        // Deleting a missing table would fail the transaction.
        let operations = [Operation::NewTable, Operation::DeleteTable, Operation::NewTable];
        Vec::from(operations.map(|operation| Message::table(operation, name)))
    }

    fn table(operation: Operation, name: &str) -> Message {
        Message { operation, attributes: vec![string(NFTA_TABLE_NAME, name)] }
    }

    pub fn prerouting_chain(table: &str, name: &str, priority: i32) -> Message {
        let hook = [number(NFTA_HOOK_HOOKNUM, libc::NF_INET_PRE_ROUTING), number(NFTA_HOOK_PRIORITY, priority)];
        let attributes =
            vec![string(NFTA_CHAIN_TABLE, table), string(NFTA_CHAIN_NAME, name), nested(NFTA_CHAIN_HOOK, &hook)];

        Message { operation: Operation::NewChain, attributes }
    }

    pub fn tproxy_rule(
        table: &str,
        chain: &str,
        destinations: &RangeInclusive<Ipv4Addr>,
        protocol: u8,
        listener: SocketAddrV4,
    ) -> Message {
        let transport = [number(NFTA_META_DREG, libc::NFT_REG_1), number(NFTA_META_KEY, libc::NFT_META_L4PROTO)];
        let target = [
            number(NFTA_TPROXY_FAMILY, libc::NFPROTO_IPV4),
            number(NFTA_TPROXY_REG_ADDR, libc::NFT_REG_1),
            number(NFTA_TPROXY_REG_PORT, libc::NFT_REG_2),
        ];

        let mut expressions = match_address(DESTINATION_OFFSET, destinations);
        expressions.extend([
            expression("meta", &transport),
            compare(libc::NFT_CMP_EQ, &[protocol]),
            load(libc::NFT_REG_1, &listener.ip().octets()),
            load(libc::NFT_REG_2, &listener.port().to_be_bytes()),
            expression("tproxy", &target),
        ]);

        Message::rule(table, chain, &expressions)
    }

    pub fn filter_rule(table: &str, chain: &str, conditions: &[Condition], verdict: Verdict) -> Message {
        let code = match verdict {
            Verdict::Accept => libc::NF_ACCEPT,
            Verdict::Drop => libc::NF_DROP,
        };
        let data = nested(NFTA_IMMEDIATE_DATA, &[nested(NFTA_DATA_VERDICT, &[number(NFTA_VERDICT_CODE, code)])]);

        let mut expressions: Vec<Attribute> = conditions.iter().flat_map(Condition::expressions).collect();
        expressions.push(expression("immediate", &[number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT), data]));

        Message::rule(table, chain, &expressions)
    }

    fn rule(table: &str, chain: &str, expressions: &[Attribute]) -> Message {
        let attributes = vec![
            string(NFTA_RULE_TABLE, table),
            string(NFTA_RULE_CHAIN, chain),
            nested(NFTA_RULE_EXPRESSIONS, expressions),
        ];

        Message { operation: Operation::NewRule, attributes }
    }

    fn encode(&self, flags: u16) -> Vec<u8> {
        let operation_flags = match self.operation {
            Operation::GetTable | Operation::DeleteTable => 0,
            Operation::NewTable | Operation::NewChain => NLM_F_CREATE,
            Operation::NewRule => NLM_F_CREATE | NLM_F_APPEND,
        };

        frame((NFNL_SUBSYS_NFTABLES << 8) | self.operation as u16, flags | operation_flags, &self.attributes.concat())
    }
}

/// Also false if this process cannot use nftables.
pub fn has_table(name: &str) -> bool {
    let request = Message::table(Operation::GetTable, name).encode(NLM_F_ACK);
    netlink::exchange_encoded(NETLINK_NETFILTER, &request).is_ok()
}

/// Removes a table if it exists.
pub fn remove_table(name: &str) -> io::Result<()> {
    if !has_table(name) {
        return Ok(());
    }

    commit(&[Message::table(Operation::DeleteTable, name)])
}

/// Applies all changes or none. Only the last one is acknowledged, so any error is the first response.
pub fn commit(messages: &[Message]) -> io::Result<()> {
    let Some((last, others)) = messages.split_last() else { return Ok(()) };

    let mut batch = frame(NFNL_MSG_BATCH_BEGIN, 0, &[]);
    batch.extend(others.iter().flat_map(|message| message.encode(0)));
    batch.extend(last.encode(NLM_F_ACK));
    batch.extend(frame(NFNL_MSG_BATCH_END, 0, &[]));

    netlink::exchange_encoded(NETLINK_NETFILTER, &batch).map(drop)
}

fn frame(kind: u16, flags: u16, attributes: &[u8]) -> Vec<u8> {
    let length = (MESSAGE_HEADER_LENGTH + attributes.len()) as u32;
    let sequence_and_port = [0; 8];
    let family_and_version = [libc::NFPROTO_IPV4 as u8, 0];

    let mut frame = length.to_ne_bytes().to_vec();
    frame.extend(kind.to_ne_bytes());
    frame.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    frame.extend(sequence_and_port);
    frame.extend(family_and_version);
    frame.extend(NFNL_SUBSYS_NFTABLES.to_be_bytes());
    frame.extend(attributes);
    frame
}

/// Continues the rule only if the address at this position of the header is in the range.
fn match_address(offset: i32, range: &RangeInclusive<Ipv4Addr>) -> Vec<Attribute> {
    let address = [
        number(NFTA_PAYLOAD_DREG, libc::NFT_REG_1),
        number(NFTA_PAYLOAD_BASE, libc::NFT_PAYLOAD_NETWORK_HEADER),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, 4),
    ];

    vec![
        expression("payload", &address),
        compare(libc::NFT_CMP_GTE, &range.start().octets()),
        compare(libc::NFT_CMP_LTE, &range.end().octets()),
    ]
}

/// Continues the rule only if the first register has this relation to the value.
fn compare(operator: i32, value: &[u8]) -> Attribute {
    let value = nested(NFTA_CMP_DATA, &[attribute(NFTA_DATA_VALUE, value)]);
    expression("cmp", &[number(NFTA_CMP_SREG, libc::NFT_REG_1), number(NFTA_CMP_OP, operator), value])
}

fn load(register: i32, value: &[u8]) -> Attribute {
    let value = nested(NFTA_IMMEDIATE_DATA, &[attribute(NFTA_DATA_VALUE, value)]);
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, register), value])
}

fn expression(name: &str, arguments: &[Attribute]) -> Attribute {
    nested(NFTA_LIST_ELEM, &[string(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, arguments)])
}

fn nested(kind: u16, children: &[Attribute]) -> Attribute {
    attribute(kind | NLA_F_NESTED, &children.concat())
}

fn string(kind: u16, value: &str) -> Attribute {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

fn number(kind: u16, value: i32) -> Attribute {
    attribute(kind, &value.to_be_bytes())
}

fn attribute(kind: u16, value: &[u8]) -> Attribute {
    let length = ATTRIBUTE_HEADER_LENGTH + value.len();

    let mut encoded = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    encoded.resize(length.next_multiple_of(4), 0);
    encoded
}
