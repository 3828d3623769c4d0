//! `[floating_address]` in cluster.toml.

use std::net::IpAddr;

use orca_model::floating_address::FloatingSettings;

use super::table::{Item, Table};

const ADDRESS_HINT: &str = "for example [\"192.0.2.10\", \"2001:db8::10\"], without a prefix length";

pub(super) fn read(table: &mut Table<'_>) -> Option<Box<FloatingSettings>> {
    let list = table.get("addresses");
    let interface = table.string("interface").map(str::to_owned);
    let program = table.string("program").map(str::to_owned);
    if list.is_none() && table.is_present() {
        table.report_missing("addresses", "[floating_address] needs `addresses`", ADDRESS_HINT);
    }

    let addresses = list?.items().iter().map(parse_address).collect::<Option<_>>()?;
    Some(Box::new(FloatingSettings { addresses, interface, program }))
}

fn parse_address(item: &Item<'_>) -> Option<IpAddr> {
    item.parse(|text| text.parse().map_err(|_| format!("`{text}` is not an IP address")), Some(ADDRESS_HINT))
}
