//! The netlink messages and attributes of nftables. Numbers in attributes are big-endian.

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::netlink;

const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NLA_F_NESTED: u16 = 1 << 15;

pub const NFTA_CHAIN_NAME: u16 = 3;
pub const NFTA_CHAIN_HOOK: u16 = 4;
pub const NFTA_HOOK_HOOKNUM: u16 = 1;
pub const NFTA_HOOK_PRIORITY: u16 = 2;
pub const NFTA_RULE_CHAIN: u16 = 2;
pub const NFTA_RULE_EXPRESSIONS: u16 = 4;
pub const NFTA_RULE_USERDATA: u16 = 7;
pub const NFTA_EXPR_NAME: u16 = 1;
pub const NFTA_EXPR_DATA: u16 = 2;

/// `nlmsghdr` and `nfgenmsg`.
const MESSAGE_HEADER_LENGTH: usize = 20;
const ATTRIBUTE_HEADER_LENGTH: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    NewRule = 6,
    GetRule = 7,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub operation: Operation,
    /// In a dump, 0 selects all families.
    pub family: u8,
    pub attributes: Vec<u8>,
}

/// An encoded attribute, with its padding.
pub type Attribute = Vec<u8>;

impl Message {
    pub fn with(mut self, attribute: Attribute) -> Message {
        self.attributes.extend(attribute);
        self
    }

    /// Fails if the object does not exist.
    pub fn get(&self) -> io::Result<()> {
        netlink::exchange_encoded(NETLINK_NETFILTER, &self.encode(NLM_F_ACK)).map(drop)
    }

    /// Returns the payload of each matching object.
    pub fn dump(&self) -> io::Result<Vec<Vec<u8>>> {
        netlink::exchange_encoded(NETLINK_NETFILTER, &self.encode(NLM_F_DUMP))
    }

    fn encode(&self, flags: u16) -> Vec<u8> {
        let operation_flags = match self.operation {
            Operation::GetTable | Operation::GetChain | Operation::GetRule | Operation::DeleteTable => 0,
            Operation::NewTable | Operation::NewChain => NLM_F_CREATE,
            Operation::NewRule => NLM_F_CREATE | NLM_F_APPEND,
        };

        let kind = (NFNL_SUBSYS_NFTABLES << 8) | self.operation as u16;
        frame(kind, flags | operation_flags, self.family, &self.attributes)
    }
}

/// Applies all changes or none. Only the last one is acknowledged, so any error is the first response.
pub fn commit(messages: &[Message]) -> io::Result<()> {
    let Some((last, others)) = messages.split_last() else { return Ok(()) };

    let mut batch = frame(NFNL_MSG_BATCH_BEGIN, 0, 0, &[]);
    batch.extend(others.iter().flat_map(|message| message.encode(0)));
    batch.extend(last.encode(NLM_F_ACK));
    batch.extend(frame(NFNL_MSG_BATCH_END, 0, 0, &[]));

    netlink::exchange_encoded(NETLINK_NETFILTER, &batch).map(drop)
}

fn frame(kind: u16, flags: u16, family: u8, attributes: &[u8]) -> Vec<u8> {
    let length = (MESSAGE_HEADER_LENGTH + attributes.len()) as u32;
    let sequence_and_port = [0; 8];
    let family_and_version = [family, 0];

    let mut frame = length.to_ne_bytes().to_vec();
    frame.extend(kind.to_ne_bytes());
    frame.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    frame.extend(sequence_and_port);
    frame.extend(family_and_version);
    frame.extend(NFNL_SUBSYS_NFTABLES.to_be_bytes());
    frame.extend(attributes);
    frame
}

pub fn nested(kind: u16, children: &[Attribute]) -> Attribute {
    attribute(kind | NLA_F_NESTED, &children.concat())
}

pub fn string(kind: u16, value: &str) -> Attribute {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

pub fn number(kind: u16, value: i32) -> Attribute {
    attribute(kind, &value.to_be_bytes())
}

pub fn attribute(kind: u16, value: &[u8]) -> Attribute {
    let length = ATTRIBUTE_HEADER_LENGTH + value.len();

    let mut encoded = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    encoded.resize(length.next_multiple_of(4), 0);
    encoded
}
