//! Writes and reads nftables over netlink, so the `nft` program is not needed. All calls block, and apply to the network
//! namespace of the calling thread. The constants are those of `linux/netfilter/nf_tables.h`.
//!
//! Each rule that Orca writes carries the number of rules in its table as user data, which `nft` neither prints nor
//! writes. A table is therefore known to be intact without comparing its rules: a deleted, added or edited rule shows, as
//! does a copy from a saved ruleset. A newer version from another Orca process is intact, so two processes do not keep
//! replacing each other's table.

mod encoding;
mod listing;
mod rule;

use std::io;

use self::encoding::{Attribute, Message, Operation, attribute, commit, nested, number, string};
pub use self::listing::{FilterChain, filter_chains};
pub(crate) use self::listing::{Rule, tables};
pub(crate) use self::rule::{Action, Condition};

const NFTA_TABLE_NAME: u16 = 1;
const NFTA_CHAIN_TYPE: u16 = 7;
/// The type of the user data. libnftnl assigns types from 0, and ignores unknown ones.
const USER_DATA_TYPE: u8 = 0x4f;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    Inet = 1,
    Ipv4 = 2,
    Ipv6 = 10,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Table {
    pub name: String,
    pub family: Family,
}

/// Where a base chain receives packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    /// Orca's chains at this hook translate addresses.
    Postrouting = 4,
}

/// The complete contents of one of Orca's tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset {
    table: Table,
    chains: Vec<Message>,
    rules: Vec<Message>,
}

impl Family {
    /// The name in `nft` commands.
    pub fn name(self) -> &'static str {
        match self {
            Family::Inet => "inet",
            Family::Ipv4 => "ip",
            Family::Ipv6 => "ip6",
        }
    }
}

impl Table {
    pub fn new(family: Family, name: impl Into<String>) -> Table {
        Table { name: name.into(), family }
    }

    /// Also false if this process cannot use nftables.
    pub fn exists(&self) -> bool {
        self.message(Operation::GetTable).get().is_ok()
    }

    /// Whether the table has exactly the rules that an Orca process wrote.
    pub fn is_intact(&self) -> io::Result<bool> {
        let rules = self.rules(None)?;
        let expected = user_data(rules.len());

        Ok(!rules.is_empty() && rules.iter().all(|rule| rule.user_data == expected))
    }

    /// Removes the table if it exists.
    pub fn remove(&self) -> io::Result<()> {
        if !self.exists() {
            return Ok(());
        }

        // Deleting a table that another process has just deleted would fail the transaction.
        commit(&[self.message(Operation::NewTable), self.message(Operation::DeleteTable)])
    }

    pub(crate) fn has_chain(&self, name: &str) -> bool {
        Message { operation: Operation::GetChain, ..self.new_chain(name) }.get().is_ok()
    }

    /// Creates the table and these regular chains, and leaves existing ones as they are.
    pub(crate) fn add_chains(&self, names: &[&str]) -> io::Result<()> {
        let mut messages = vec![self.message(Operation::NewTable)];
        messages.extend(names.iter().map(|name| self.new_chain(name)));

        commit(&messages)
    }

    fn new_chain(&self, name: &str) -> Message {
        self.message(Operation::NewChain).with(string(encoding::NFTA_CHAIN_NAME, name))
    }

    /// Messages about tables, chains and rules all name the table in the same attribute.
    fn message(&self, operation: Operation) -> Message {
        Message { operation, family: self.family as u8, attributes: string(NFTA_TABLE_NAME, &self.name) }
    }
}

impl Ruleset {
    pub(crate) fn new(table: Table) -> Ruleset {
        Ruleset { table, chains: Vec::new(), rules: Vec::new() }
    }

    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Whether it has no rule, and therefore needs no table.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Replaces the table atomically, or removes it if there are no rules.
    pub fn install(&self) -> io::Result<()> {
        if self.is_empty() {
            return self.table.remove();
        }

        // Deleting a missing table would fail the transaction.
        let operations = [Operation::NewTable, Operation::DeleteTable, Operation::NewTable];
        let mut messages = Vec::from(operations.map(|operation| self.table.message(operation)));
        messages.extend(self.chains.iter().cloned());

        let count: Attribute = attribute(encoding::NFTA_RULE_USERDATA, &user_data(self.rules.len()));
        messages.extend(self.rules.iter().map(|rule| rule.clone().with(count.clone())));

        commit(&messages)
    }

    pub(crate) fn add_base_chain(&mut self, name: &str, hook: Hook, priority: i32) {
        let position =
            [number(encoding::NFTA_HOOK_HOOKNUM, hook as i32), number(encoding::NFTA_HOOK_PRIORITY, priority)];
        let kind = if hook == Hook::Postrouting { "nat" } else { "filter" };

        let chain = self.table.new_chain(name).with(nested(encoding::NFTA_CHAIN_HOOK, &position));
        self.chains.push(chain.with(string(NFTA_CHAIN_TYPE, kind)));
    }

    /// Adds a chain that only [`Action::Jump`] reaches.
    pub(crate) fn add_chain(&mut self, name: &str) {
        self.chains.push(self.table.new_chain(name));
    }

    pub(crate) fn add_rule(&mut self, chain: &str, conditions: &[Condition<'_>], action: Action<'_>) {
        let mut expressions: Vec<Attribute> = conditions.iter().flat_map(Condition::expressions).collect();
        expressions.extend(action.expressions());

        let rule = self.table.message(Operation::NewRule).with(string(encoding::NFTA_RULE_CHAIN, chain));
        self.rules.push(rule.with(nested(encoding::NFTA_RULE_EXPRESSIONS, &expressions)));
    }
}

/// A type, a length and a value, as libnftnl expects.
fn user_data(rule_count: usize) -> Vec<u8> {
    [[USER_DATA_TYPE, 4].as_slice(), &(rule_count as u32).to_be_bytes()].concat()
}
