//! Adds the counters of the predecessor proxy to each report. A process does this for its whole life after a handover, so
//! the sums of the services whose counters have not changed are kept.

use std::mem::take;
use std::sync::Arc;

use orca_model::id::ServiceName;
use orca_model::report::traffic::{ServiceTraffic, Traffic};
use orca_model::shared::{CowMap, changed_keys};

type Services = CowMap<ServiceName, Arc<ServiceTraffic>>;

/// The operands and the result of the last addition.
#[derive(Debug, Default)]
pub struct InheritedTraffic {
    own: Services,
    inherited: Services,
    sums: Services,
}

impl InheritedTraffic {
    /// Has the same effect as [`Traffic::inherit`].
    pub fn add_to(&mut self, traffic: &mut Traffic, predecessor: &Traffic) {
        let own = take(&mut traffic.services);
        let inherited = predecessor.services.clone();

        for name in changed_keys(&self.own, &own).into_iter().chain(changed_keys(&self.inherited, &inherited)) {
            let operands = own.get(name).into_iter().chain(inherited.get(name)).cloned();
            let sum = operands.reduce(|mut sum, other| {
                Arc::make_mut(&mut sum).add(&other);
                sum
            });
            match sum {
                Some(sum) => self.sums.insert(name.clone(), sum),
                None => self.sums.remove(name),
            };
        }
        self.own = own;
        self.inherited = inherited;

        traffic.inherit(&Traffic { services: Services::default(), ..predecessor.clone() });
        traffic.services = self.sums.clone();
    }
}

#[cfg(test)]
mod tests {
    use orca_model::report::traffic::Counters;

    use super::*;

    fn traffic(services: &[(&str, u64)]) -> Traffic {
        let services = services.iter().map(|&(name, requests)| {
            let retired = Counters { requests, ..Counters::default() };
            (name.parse().unwrap(), Arc::new(ServiceTraffic { retired, ..ServiceTraffic::default() }))
        });
        Traffic { services: services.collect(), gaps: 1, ..Traffic::default() }
    }

    #[test]
    fn the_sums_follow_both_proxies_and_are_shared_while_neither_changes() {
        let mut inherited = InheritedTraffic::default();
        let mut add = |mut own: Traffic, predecessor: Traffic| {
            let mut expected = own.clone();
            expected.inherit(&predecessor);
            inherited.add_to(&mut own, &predecessor);
            assert_eq!(own, expected);
            own.services
        };

        add(traffic(&[("a/web", 1), ("a/new", 1)]), traffic(&[("a/web", 10), ("a/old", 10)]));
        add(traffic(&[("a/web", 1), ("a/new", 1)]), traffic(&[("a/web", 11), ("a/old", 10)]));
        let first = add(traffic(&[("a/web", 2)]), traffic(&[("a/web", 11), ("a/old", 10)]));
        let second = add(traffic(&[("a/web", 2)]), traffic(&[("a/web", 11), ("a/old", 10)]));
        assert!(first.is_shared_with(&second));
    }
}
