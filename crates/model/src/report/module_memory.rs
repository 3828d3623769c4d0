//! Divides a node's memory among its Wasm modules. Modules run in the same process as the proxy and the control plane,
//! so their total usage must not trigger the kernel's OOM killer.
//!
//! Half of the budget is divided evenly among the services with modules on the node, as a guaranteed share. The other
//! half is a common pool, allocated on demand. A service can use at most its own share and the pool, so every other
//! service keeps its share.
//!
//! This module only does the accounting. The agent handles waiting and timeouts.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::ServiceName;
use crate::resource::Memory;
use crate::time::Timestamp;

/// By default, modules may use the node's available memory divided by this number. The rest is for the proxy, the
/// control plane, compiled code and containers.
const DEFAULT_BUDGET_DIVISOR: u64 = 2;
/// The smallest useful budget, which is enough for a few instances of a small module.
pub const MODULE_MEMORY_MIN: Memory = Memory(16 << 20);

/// The memory budget for modules on a node with this much available memory.
pub fn default_budget(available: Memory) -> Memory {
    Memory(available.0 / DEFAULT_BUDGET_DIVISOR).max(MODULE_MEMORY_MIN)
}

/// A larger module takes hundreds of megabytes to compile.
const LARGE_MODULE_BYTES: u64 = 2 << 20;
/// Any small module compiles within this limit.
const COMPILE_MEMORY_MIN: Memory = Memory(192 << 20);
/// No module of an accepted size needs more than this to compile.
const COMPILE_MEMORY_MAX: Memory = Memory(8 << 30);

/// The memory limit for compiling a module on a node with this much available memory. One large module or two small
/// ones are compiled at a time.
pub fn compile_memory(available: Memory, module_bytes: u64) -> Memory {
    let divisor = if module_bytes > LARGE_MODULE_BYTES { 2 } else { 8 };
    Memory(available.0 / divisor).clamp(COMPILE_MEMORY_MIN, COMPILE_MEMORY_MAX)
}

/// Identifies a service's share of a budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareId(u64);

/// The accounting of one memory budget.
#[derive(Debug)]
pub struct ModuleMemory {
    total: u64,
    used: u64,
    /// The memory that services use from the common pool, beyond their guaranteed shares.
    pool_used: u64,
    shares: SortedMap<ShareId, Share>,
    names: SortedMap<ServiceName, ShareId>,
    next: u64,
}

/// The usage of one service.
#[derive(Debug)]
struct Share {
    name: ServiceName,
    /// The number of the service's replicas on this node. A share without replicas exists until its memory is released.
    replicas: u32,
    used: u64,
}

/// The usage of the module memory budget, as a node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ModuleMemoryUse {
    pub total: Memory,
    pub used: Memory,
    /// Requests and runs refused for lack of memory since the process started, by service.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub refused: SortedMap<ServiceName, RefusedMemory>,
}

/// The requests and runs of one service that were refused for lack of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RefusedMemory {
    /// The number of refused requests and runs.
    pub count: u64,
    pub last: Timestamp,
}

impl ModuleMemory {
    pub fn new(total: Memory) -> ModuleMemory {
        ModuleMemory {
            total: total.0,
            used: 0,
            pool_used: 0,
            shares: SortedMap::new(),
            names: SortedMap::new(),
            next: 0,
        }
    }

    /// Registers a replica of this service, and returns the service's share.
    pub fn join(&mut self, name: &ServiceName) -> ShareId {
        let id = match self.names.get(name) {
            Some(id) => *id,
            None => {
                let id = ShareId(self.next);
                self.next += 1;
                self.names.insert(name.clone(), id);
                self.shares.insert(id, Share { name: name.clone(), replicas: 0, used: 0 });
                id
            }
        };
        self.shares.get_mut(&id).expect("every name has a share").replicas += 1;
        self.recompute_pool_usage();
        id
    }

    /// Unregisters a replica. Its memory is released as its instances exit.
    pub fn leave(&mut self, id: ShareId) {
        let share = self.shares.get_mut(&id).expect("the replica is registered");
        share.replicas -= 1;
        self.remove_if_unused(id);
    }

    /// Reserves memory for an instance. Returns false if not enough is available.
    pub fn take(&mut self, id: ShareId, bytes: u64) -> bool {
        let guaranteed_bytes = self.guaranteed_bytes();
        let share = self.shares.get_mut(&id).expect("the replica is registered");

        let pool_increase =
            pool_usage(share.used.saturating_add(bytes), guaranteed_bytes) - pool_usage(share.used, guaranteed_bytes);
        let fits_pool =
            pool_increase == 0 || self.pool_used.saturating_add(pool_increase) <= self.total - self.total / 2;
        let fits = fits_pool && self.used.saturating_add(bytes) <= self.total;

        if fits {
            share.used += bytes;
            self.used += bytes;
            self.pool_used += pool_increase;
        }
        fits
    }

    /// Releases reserved memory.
    pub fn release(&mut self, id: ShareId, bytes: u64) {
        let guaranteed_bytes = self.guaranteed_bytes();
        let share = self.shares.get_mut(&id).expect("a share exists while it has reserved memory");
        assert!(bytes <= share.used, "more memory was released than was reserved");

        let pool_decrease = pool_usage(share.used, guaranteed_bytes) - pool_usage(share.used - bytes, guaranteed_bytes);
        share.used -= bytes;
        self.used -= bytes;
        self.pool_used -= pool_decrease;
        self.remove_if_unused(id);
    }

    /// Whether this amount fits in the service's guaranteed share, so that reserving it bypasses no waiting request.
    pub fn fits_guaranteed_share(&self, id: ShareId, bytes: u64) -> bool {
        self.shares.get(&id).is_some_and(|share| share.used.saturating_add(bytes) <= self.guaranteed_bytes())
    }

    /// The maximum that one service can currently reserve, if the others reserve nothing.
    pub fn service_max(&self) -> Memory {
        Memory(self.guaranteed_bytes() + (self.total - self.total / 2))
    }

    pub fn total(&self) -> Memory {
        Memory(self.total)
    }

    pub fn used(&self) -> Memory {
        Memory(self.used)
    }

    /// The size of each service's guaranteed share.
    fn guaranteed_bytes(&self) -> u64 {
        self.total / 2 / (self.shares.len() as u64).max(1)
    }

    fn remove_if_unused(&mut self, id: ShareId) {
        if self.shares.get(&id).is_some_and(|share| share.replicas == 0 && share.used == 0) {
            let share = self.shares.remove(&id).expect("the share was found above");
            self.names.remove(&share.name);
            self.recompute_pool_usage();
        }
    }

    /// The pool usage depends on the size of the guaranteed shares, which changes with the number of services.
    fn recompute_pool_usage(&mut self) {
        let guaranteed_bytes = self.guaranteed_bytes();
        self.pool_used = self.shares.values().map(|share| pool_usage(share.used, guaranteed_bytes)).sum();
    }
}

/// The part of a service's usage that exceeds its guaranteed share.
fn pool_usage(used: u64, guaranteed_bytes: u64) -> u64 {
    used.saturating_sub(guaranteed_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn name(service: &str) -> ServiceName {
        format!("shop/{service}").parse().unwrap()
    }

    fn budget(mib: u64, services: &[&str]) -> (ModuleMemory, Vec<ShareId>) {
        let mut memory = ModuleMemory::new(Memory(mib * MIB));
        let shares = services.iter().map(|service| memory.join(&name(service))).collect();
        (memory, shares)
    }

    fn take_all(memory: &mut ModuleMemory, share: ShareId) -> u64 {
        let mut taken = 0;
        while memory.take(share, MIB) {
            taken += MIB;
        }
        taken / MIB
    }

    #[test]
    fn a_single_service_may_use_the_whole_budget() {
        let (mut memory, shares) = budget(100, &["hog"]);
        assert_eq!(memory.service_max(), Memory(100 * MIB));
        assert_eq!(take_all(&mut memory, shares[0]), 100);
    }

    #[test]
    fn a_greedy_service_leaves_the_others_their_guaranteed_shares() {
        let (mut memory, shares) = budget(120, &["hog", "web", "api"]);
        assert_eq!(take_all(&mut memory, shares[0]), 20 + 60);
        assert!(!memory.fits_guaranteed_share(shares[0], MIB) && memory.fits_guaranteed_share(shares[1], 20 * MIB));
        assert_eq!(take_all(&mut memory, shares[1]), 20);
        assert_eq!(take_all(&mut memory, shares[2]), 20);
        assert_eq!(memory.used(), Memory(120 * MIB));
        // Released memory is available to any service.
        memory.release(shares[0], 10 * MIB);
        assert_eq!(take_all(&mut memory, shares[1]), 10);
    }

    #[test]
    fn two_greedy_services_compete_only_for_the_pool() {
        let (mut memory, shares) = budget(120, &["hog", "pig", "web"]);
        assert_eq!(take_all(&mut memory, shares[0]) + take_all(&mut memory, shares[1]), 100);
        assert_eq!(take_all(&mut memory, shares[2]), 20);
    }

    #[test]
    fn replicas_of_a_service_have_one_share_until_its_memory_is_released() {
        let (mut memory, shares) = budget(100, &["web", "web"]);
        assert_eq!(shares[0], shares[1]);
        assert!(memory.take(shares[0], 10 * MIB));
        memory.leave(shares[0]);
        memory.leave(shares[0]);
        let other = memory.join(&name("api"));
        assert_eq!(memory.service_max(), Memory(75 * MIB), "a draining service keeps its share");
        memory.release(shares[0], 10 * MIB);
        assert_eq!((memory.service_max(), memory.used()), (Memory(100 * MIB), Memory(0)));
        assert_eq!(take_all(&mut memory, other), 100);
    }

    #[test]
    fn a_node_with_little_available_memory_still_runs_a_small_module() {
        assert_eq!(default_budget(Memory(4 << 30)), Memory(2 << 30));
        assert_eq!(default_budget(Memory(0)), MODULE_MEMORY_MIN);
        assert_eq!(compile_memory(Memory(0), 1 << 20), COMPILE_MEMORY_MIN);
        assert_eq!(compile_memory(Memory(4 << 30), 20 << 20), Memory(2 << 30));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Join(u8),
        Leave(u8),
        Take(u8, u64),
        Release(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        let service = 0..5u8;
        prop_oneof![
            service.clone().prop_map(Step::Join),
            service.clone().prop_map(Step::Leave),
            (service.clone(), 1..200u64).prop_map(|(service, bytes)| Step::Take(service, bytes)),
            service.prop_map(Step::Release),
        ]
    }

    proptest! {
        #[test]
        fn usage_never_exceeds_the_budget_and_returns_to_zero(total in 1..1000u64, steps in prop::collection::vec(step(), 0..200)) {
            let mut memory = ModuleMemory::new(Memory(total));
            let mut replicas: Vec<(u8, ShareId)> = Vec::new();
            let mut taken: Vec<(u8, ShareId, u64)> = Vec::new();
            for step in steps {
                match step {
                    Step::Join(service) => replicas.push((service, memory.join(&name(&format!("s{service}"))))),
                    Step::Leave(service) => if let Some(index) = replicas.iter().position(|(owner, _)| *owner == service) {
                        memory.leave(replicas.swap_remove(index).1);
                    },
                    Step::Take(service, bytes) => if let Some((_, share)) = replicas.iter().find(|(owner, _)| *owner == service)
                        && memory.take(*share, bytes) {
                        taken.push((service, *share, bytes));
                    },
                    Step::Release(service) => if let Some(index) = taken.iter().position(|(owner, ..)| *owner == service) {
                        let (_, share, bytes) = taken.swap_remove(index);
                        memory.release(share, bytes);
                    },
                }

                let sum: u64 = taken.iter().map(|(.., bytes)| bytes).sum();
                prop_assert_eq!(memory.used().0, sum);
                prop_assert!(sum <= total);
            }
            for (_, share, bytes) in taken {
                memory.release(share, bytes);
            }
            for (_, share) in replicas {
                memory.leave(share);
            }
            prop_assert_eq!((memory.used, memory.pool_used, memory.shares.len(), memory.names.len()), (0, 0, 0, 0));
        }
    }
}
