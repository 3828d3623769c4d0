//! Lists tables, chains and rules, including those of other programs. Only the attributes that Orca uses are decoded.

use std::io;

use super::encoding::{
    Message, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_EXPR_DATA, NFTA_EXPR_NAME, NFTA_HOOK_HOOKNUM, NFTA_RULE_CHAIN,
    NFTA_RULE_EXPRESSIONS, NFTA_RULE_USERDATA, Operation, string,
};
use super::{Family, Hook, NFTA_CHAIN_TYPE, NFTA_TABLE_NAME, Table};
use crate::netlink;

const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_USE: u16 = 6;
const NFTA_COUNTER_PACKETS: u16 = 2;
/// The size of `nfgenmsg`, whose first byte is the family.
const HEADER_LENGTH: usize = 4;

/// A base chain that filters packets at the input or the forward hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterChain {
    pub table: Table,
    pub name: String,
    pub hook: Hook,
    pub drops_by_default: bool,
    pub has_rules: bool,
}

#[derive(Debug)]
pub struct Rule {
    pub user_data: Vec<u8>,
    expressions: Vec<u8>,
}

impl Table {
    /// The rules of one chain or of all. A missing table or chain has none.
    pub(crate) fn rules(&self, chain: Option<&str>) -> io::Result<Vec<Rule>> {
        let filter = chain.map(|chain| string(NFTA_RULE_CHAIN, chain)).unwrap_or_default();
        let payloads = self.message(Operation::GetRule).with(filter).dump()?;

        Ok(payloads.iter().map(|payload| Rule::parse(attributes_of(payload))).collect())
    }
}

impl Rule {
    fn parse(attributes: &[u8]) -> Rule {
        Rule {
            user_data: find(attributes, NFTA_RULE_USERDATA).unwrap_or_default(),
            expressions: find(attributes, NFTA_RULE_EXPRESSIONS).unwrap_or_default(),
        }
    }

    /// The strings that the rule compares with, such as the names of devices, among other fragments of its encoding.
    pub fn strings(&self) -> impl Iterator<Item = &str> {
        self.expressions.split(|byte| *byte == 0).filter_map(|part| str::from_utf8(part).ok())
    }

    /// The number of packets that the rule's counter has seen, if it has one.
    pub fn packet_count(&self) -> Option<u64> {
        let counter = netlink::attributes(&self.expressions, 0)
            .find(|expression| find_string(expression.value(), NFTA_EXPR_NAME).as_deref() == Some("counter"))?;
        let packets = find(&find(counter.value(), NFTA_EXPR_DATA)?, NFTA_COUNTER_PACKETS)?;

        Some(u64::from_be_bytes(packets.try_into().ok()?))
    }
}

pub fn tables(family: Family) -> io::Result<Vec<Table>> {
    let payloads = Message { operation: Operation::GetTable, family: family as u8, attributes: Vec::new() }.dump()?;
    Ok(payloads.iter().filter_map(|payload| parse_table(payload)).collect())
}

/// The filter chains of all tables.
pub fn filter_chains() -> io::Result<Vec<FilterChain>> {
    let payloads = Message { operation: Operation::GetChain, family: 0, attributes: Vec::new() }.dump()?;
    Ok(payloads.iter().filter_map(|payload| parse_filter_chain(payload)).collect())
}

fn parse_filter_chain(payload: &[u8]) -> Option<FilterChain> {
    let attributes = attributes_of(payload);
    find_string(attributes, NFTA_CHAIN_TYPE).filter(|kind| kind == "filter")?;
    let number = find_number(&find(attributes, NFTA_CHAIN_HOOK)?, NFTA_HOOK_HOOKNUM)?;

    Some(FilterChain {
        table: parse_table(payload)?,
        name: find_string(attributes, NFTA_CHAIN_NAME)?,
        hook: [Hook::Input, Hook::Forward].into_iter().find(|hook| *hook as i32 == number)?,
        drops_by_default: find_number(attributes, NFTA_CHAIN_POLICY) == Some(libc::NF_DROP),
        has_rules: find_number(attributes, NFTA_CHAIN_USE) != Some(0),
    })
}

fn parse_table(payload: &[u8]) -> Option<Table> {
    let number = *payload.first()?;
    let family = [Family::Inet, Family::Ipv4, Family::Ipv6].into_iter().find(|family| *family as u8 == number)?;

    Some(Table::new(family, find_string(attributes_of(payload), NFTA_TABLE_NAME)?))
}

fn attributes_of(payload: &[u8]) -> &[u8] {
    payload.get(HEADER_LENGTH..).unwrap_or_default()
}

fn find_string(attributes: &[u8], kind: u16) -> Option<String> {
    Some(netlink::parse_c_string(&find(attributes, kind)?))
}

fn find_number(attributes: &[u8], kind: u16) -> Option<i32> {
    Some(i32::from_be_bytes(find(attributes, kind)?.try_into().ok()?))
}

fn find(attributes: &[u8], kind: u16) -> Option<Vec<u8>> {
    netlink::attributes(attributes, 0).find(|attribute| attribute.kind() == kind).map(|found| found.value().to_vec())
}
