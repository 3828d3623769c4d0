//! Tests the accounting of slots and the order of evictions, without sockets.

use super::*;

fn admission(connections_max: usize, connections_per_source_max: u32) -> Arc<Admission> {
    Arc::new(Admission::new(&Limits { connections_max, connections_per_source_max, ..Limits::default() }))
}

fn address(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

fn idle(admission: &Arc<Admission>, host: u8) -> Permit {
    let permit = admission.admit(address(host)).unwrap();
    permit.set_idle(Waker::noop());
    permit
}

#[test]
fn the_least_recently_used_idle_connection_is_evicted() {
    let admission = admission(4, 4);
    let permits = [1, 2, 3, 4].map(|host| idle(&admission, host));
    permits[0].set_busy();
    permits[1].set_busy();
    permits[1].set_idle(Waker::noop());

    let newest = admission.admit(address(5)).unwrap();
    assert_eq!(permits.each_ref().map(Permit::is_evicted), [false, false, true, false]);

    newest.add_stream().unwrap();
    newest.add_stream().unwrap();
    assert_eq!(newest.add_stream(), Err(LimitReached::Node));

    permits[0].set_idle(Waker::noop());
    assert_eq!(newest.add_stream(), Ok(()));
}

#[test]
fn an_address_at_its_limit_evicts_only_its_own_connections() {
    let admission = admission(3, 1);
    let permits = [1, 2, 3].map(|host| idle(&admission, host));

    let _busy = admission.admit(address(2)).unwrap();

    assert_eq!(admission.admit(address(2)).unwrap_err(), LimitReached::Address);
    assert_eq!(permits.each_ref().map(Permit::is_evicted), [false, true, false]);
}

#[test]
fn an_evicted_connection_that_receives_a_request_takes_another_slot() {
    let admission = admission(2, 2);
    let permits = [1, 2, 3].map(|host| idle(&admission, host));

    permits[0].set_busy();

    assert_eq!(permits.each_ref().map(Permit::is_evicted), [false, true, false]);
}

#[test]
fn evicted_connections_that_stay_open_are_bounded() {
    let admission = admission(1, 1);
    let mut permits: Vec<Permit> = (0..=EVICTED_MIN).map(|_| idle(&admission, 1)).collect();
    assert_eq!(admission.admit(address(2)).unwrap_err(), LimitReached::Node);

    permits.remove(0);

    assert!(admission.admit(address(2)).is_ok());
}

#[test]
fn concurrent_workers_keep_the_limit_and_leak_nothing() {
    let admission = admission(12, 6);

    std::thread::scope(|scope| {
        for seed in 0..4 {
            let admission = &admission;
            scope.spawn(move || run_random_operations(admission, seed));
        }
    });

    let registry = admission.registry.lock();
    assert_eq!(admission.used_slots.load(SeqCst), 0);
    assert_eq!(registry.evicted_count, 0);
    assert!(registry.sources.is_empty() && registry.idle.is_empty() && registry.idle_by_address.is_empty());
}

fn run_random_operations(admission: &Arc<Admission>, mut state: u64) {
    let mut permits: [Option<Permit>; 8] = Default::default();

    for _ in 0..20_000 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let [index, operation, host, ..] = state.to_be_bytes();
        let entry = &mut permits[usize::from(index % 8)];

        match (&*entry, operation % 6) {
            (None, _) => *entry = admission.admit(address(host % 3)).ok(),
            (Some(_), 0) => *entry = None,
            (Some(permit), 1) => permit.set_busy(),
            // A refusal is a valid result.
            (Some(permit), 2) => _ = permit.add_stream(),
            (Some(permit), 3) => permit.remove_stream(),
            (Some(permit), _) => permit.set_idle(Waker::noop()),
        }

        assert!(admission.used_slots.load(SeqCst) <= admission.node_max);
    }
}
