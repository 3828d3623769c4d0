//! Selects the certificate orders to start. The hosts in service files come first, then the renewals of attached
//! domains, and then their first orders.

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::domain::DnsCheck;
use orca_model::state::State;
use orca_model::time::Timestamp;

use super::attached;
use super::{ORDERS_MAX, account, allowance, desired_hosts, order_at, orders_in_progress};

/// The hosts whose order should start now.
pub fn hosts_due_for_order(state: &State, wall_time: Timestamp) -> Vec<String> {
    let running: Vec<&str> = orders_in_progress(state).collect();
    // The first order creates the account that all others use.
    let concurrency = if account(state).is_some() { ORDERS_MAX } else { 1 };
    let free_slots = concurrency.saturating_sub(running.len());
    if free_slots == 0 {
        return Vec::new();
    }

    let configured = desired_hosts(state);
    let mut due: Vec<_> =
        configured.iter().filter_map(|host| Some((order_at(state, host, wall_time)?, host))).collect();
    due.retain(|(at, _)| *at <= wall_time);
    due.stable_sort();
    let urgent = due.into_iter().map(|(_, host)| host).chain(due_domains(state, wall_time, true));

    // A domain and its wildcard use the same TXT record name, which some providers overwrite.
    let mut busy_domains: SortedSet<&str> = running.iter().copied().map(base_domain).collect();
    let mut hosts: Vec<String> =
        urgent.filter(|host| busy_domains.insert(base_domain(host))).take(free_slots).cloned().collect();

    // One slot stays free for renewals, because the server of a customer can delay an order by minutes.
    let first_slots = (ORDERS_MAX - 1).saturating_sub(running.len() + hosts.len()).min(free_slots - hosts.len());
    let allowed_count =
        (0..first_slots).filter(|index| allowance::allowed_at(state, *index, wall_time) <= wall_time).count();
    let first_orders = due_first_orders(state, wall_time).into_iter();
    hosts.extend(first_orders.filter(|host| busy_domains.insert(base_domain(host))).take(allowed_count).cloned());
    hosts
}

/// The attached domains that wait for the start of their first order, in the order in which they were added.
pub(crate) fn due_first_orders(state: &State, wall_time: Timestamp) -> Vec<&String> {
    due_domains(state, wall_time, false)
}

/// A due order waits for its check, so only the domains with a current one are examined.
fn due_domains(state: &State, wall_time: Timestamp, is_renewal: bool) -> Vec<&String> {
    let mut due = Vec::new();
    for (host, domain) in state.domains.iter().filter(|(_, domain)| domain.dns == Some(DnsCheck::ReachesCluster)) {
        let has_certificate = state.certificates.hosts.get(host).is_some_and(|record| super::is_renewal(state, record));
        if has_certificate == is_renewal
            && let Some(at) = attached::order_at(state, host, domain, wall_time).filter(|at| *at <= wall_time)
        {
            due.push((if is_renewal { at } else { domain.added }, host));
        }
    }
    due.stable_sort();
    due.into_iter().map(|(_, host)| host).collect()
}

/// The host without its wildcard label, if it has one.
fn base_domain(host: &str) -> &str {
    host.trim_start_matches("*.")
}

/// When the next order is due. That of an attached domain starts with its check, which changes the state.
pub fn deadline(state: &State, wall_time: Timestamp) -> Option<Timestamp> {
    let configured = desired_hosts(state).into_iter().filter_map(|host| order_at(state, &host, wall_time));
    configured.chain([allowance::allowed_at(state, 0, wall_time)]).filter(|at| *at > wall_time).min()
}
