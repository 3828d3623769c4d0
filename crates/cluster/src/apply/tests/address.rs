//! Allocation of virtual addresses.

use orca_model::collections::SortedSet;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::network::FIRST_SERVICE_OFFSET;
use orca_model::state::State;
use orca_model::time::Timestamp;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::apply::Apply as _;
use crate::apply::put::tests::put;

fn deploy(state: &mut State, index: u64, names: &SortedSet<u8>, addresses: bool) {
    let services = names.iter().map(|name| format!("[[service]]\nname = \"s{name}\"\nimage = \"a\"\nreplicas = 0\n"));
    let put = PutServices { prune: true, allocates_addresses: addresses, ..put("shop", &services.collect::<String>()) };
    state
        .apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(put) });
    // A removed service is deleted once the leader has seen its replicas stop.
    let removed = state.services.iter().filter(|(_, deployed)| deployed.removal.is_some());
    for name in removed.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        state.services.remove(&name);
    }
}

fn address_indices(state: &State) -> Vec<(String, Option<u32>)> {
    state.services.iter().map(|(name, deployed)| (name.service.to_string(), deployed.address_index)).collect()
}

proptest! {
    #[test]
    fn addresses_are_unique_compact_and_stable(deploys in vec(prop::collection::btree_set(0..20u8, 1..10).prop_map(SortedSet::from_iter), 1..10)) {
        let mut state = State::default();
        for (index, names) in (1..).zip(&deploys) {
            let before = address_indices(&state);
            deploy(&mut state, index, names, true);
            let after = address_indices(&state);
            let allocated: SortedSet<u32> = after.iter().filter_map(|(_, index)| *index).collect();
            prop_assert_eq!(allocated.len(), names.len());
            let services_max = deploys.iter().map(SortedSet::len).max().unwrap_or_default();
            // Services being removed keep their addresses until they are deleted.
            prop_assert!(allocated.iter().all(|index| (FIRST_SERVICE_OFFSET..FIRST_SERVICE_OFFSET + 2 * services_max as u32).contains(index)), "{:?}", allocated);
            let keeps_address = |(name, index): &(String, Option<u32>)| {
                after.iter().find(|(other, _)| name == other).is_none_or(|(_, now)| now == index)
            };
            prop_assert!(before.iter().all(keeps_address));
        }
    }
}

#[test]
fn log_entries_of_older_releases_allocate_no_addresses_and_the_next_deploy_does() {
    let mut state = State::default();
    deploy(&mut state, 1, &[3, 2].into(), false);
    assert_eq!(address_indices(&state), [("s2".to_owned(), None), ("s3".to_owned(), None)]);
    deploy(&mut state, 2, &[1, 2, 3].into(), true);
    let allocated: Vec<_> = address_indices(&state).into_iter().map(|(_, index)| index.unwrap()).collect();
    assert_eq!(allocated, [FIRST_SERVICE_OFFSET, FIRST_SERVICE_OFFSET + 1, FIRST_SERVICE_OFFSET + 2]);
}
