//! `[public_dns]` in cluster.toml.

use std::net::IpAddr;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::spec::public_dns::{PublicDns, RecordType};

use super::table::{Item, Table};

const ADDRESS_HINT: &str = "for example \"203.0.113.5\" or \"2001:db8::5\", without a port or a prefix length";

pub(super) fn read(table: &mut Table<'_>) -> Option<Box<PublicDns>> {
    let defaults = PublicDns::default();
    let names = table.get("names");
    let public_dns = PublicDns {
        names: names.iter().flat_map(Item::strings).map(|(_, name)| name.to_ascii_lowercase()).collect(),
        types: table.get("types").map_or(defaults.types, |item| record_types(&item)),
        ttl_secs: table.count("ttl_secs").unwrap_or(defaults.ttl_secs),
        allow_private: table.flag("allow_private").unwrap_or_default(),
        addresses: table.table("addresses", node_addresses),
    };

    // An empty table is treated as absent.
    (public_dns != PublicDns::default()).then(|| Box::new(public_dns))
}

fn record_types(list: &Item<'_>) -> SortedSet<RecordType> {
    let items = list.items();
    let names: Vec<&str> = items.iter().filter_map(|item| item.word(&RecordType::ALL.map(RecordType::name))).collect();
    RecordType::ALL.into_iter().filter(|record_type| names.contains(&record_type.name())).collect()
}

fn node_addresses(table: &mut Table<'_>) -> SortedMap<String, SortedSet<IpAddr>> {
    let mut nodes = SortedMap::new();
    for (node, list) in table.entries() {
        let items = list.items();
        let addresses = items.iter().filter_map(|item| item.parse(str::parse::<IpAddr>, Some(ADDRESS_HINT)));
        nodes.insert(node.to_owned(), addresses.collect());
    }
    nodes
}
