//! Divides a node's memory among its Wasm modules. Modules run in the same process as the proxy and the control plane,
//! so their total usage must not trigger the kernel's OOM killer.
//!
//! Half of the budget is divided evenly among the services with modules on the node, as a guaranteed share. The other
//! half is a common pool, allocated on demand. A service can use at most its own share and the pool, so every other
//! service keeps its share.
//!
//! This module only does the accounting. The agent handles waiting and timeouts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;
use crate::resource::Memory;
use crate::time::Timestamp;

/// Of what is left of the node's memory, modules may use this share unless the operator says otherwise: the rest is for
/// the proxy, the control plane, compiled code and containers.
const DEFAULT_SHARE: u64 = 2;
/// The least that is of use: a few instances of a small module.
pub const MODULE_MEMORY_MIN: Memory = Memory(16 << 20);

/// The memory budget for modules on a node with this much available memory.
pub fn default_budget(available: Memory) -> Memory {
    Memory(available.0 / DEFAULT_SHARE).max(MODULE_MEMORY_MIN)
}

/// A larger module takes hundreds of megabytes to compile.
const LARGE_MODULE_BYTES: u64 = 2 << 20;
/// Any small module compiles with so much.
const COMPILE_MEMORY_MIN: Memory = Memory(192 << 20);
/// No module of the size that is accepted needs more.
const COMPILE_MEMORY_MAX: Memory = Memory(8 << 30);

/// The memory limit for compiling a module on a node with this much available memory. One large module or two small
/// ones are compiled at a time.
pub fn compile_memory(available: Memory, module_bytes: u64) -> Memory {
    let share = if module_bytes > LARGE_MODULE_BYTES { 2 } else { 8 };
    Memory(available.0 / share).clamp(COMPILE_MEMORY_MIN, COMPILE_MEMORY_MAX)
}

/// Identifies a service's share of a budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartId(u64);

/// The accounting of one memory budget.
#[derive(Debug)]
pub struct ModuleMemory {
    total: u64,
    used: u64,
    /// The memory that services use beyond their own shares.
    common_used: u64,
    parts: BTreeMap<PartId, Part>,
    names: BTreeMap<ServiceName, PartId>,
    next: u64,
}

#[derive(Debug)]
struct Part {
    name: ServiceName,
    /// Replicas here. A part without one lasts until what they used has been given back.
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
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub refused: BTreeMap<ServiceName, RefusedMemory>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RefusedMemory {
    /// The number of refused requests and runs.
    pub count: u64,
    pub last: Timestamp,
}

impl ModuleMemory {
    pub fn new(total: Memory) -> ModuleMemory {
        let (parts, names) = Default::default();
        ModuleMemory { total: total.0, used: 0, common_used: 0, parts, names, next: 0 }
    }

    /// A replica of this service starts.
    pub fn join(&mut self, name: &ServiceName) -> PartId {
        let id = match self.names.get(name) {
            Some(id) => *id,
            None => {
                let id = PartId(self.next);
                self.next += 1;
                self.names.insert(name.clone(), id);
                self.parts.insert(id, Part { name: name.clone(), replicas: 0, used: 0 });
                id
            }
        };
        self.parts.get_mut(&id).expect("every name has its part").replicas += 1;
        self.divide();
        id
    }

    /// A replica has ended. What it used is given back as its instances end.
    pub fn leave(&mut self, id: PartId) {
        let part = self.parts.get_mut(&id).expect("it has joined");
        part.replicas -= 1;
        self.remove_if_over(id);
    }

    /// Takes so much for an instance, if it is there.
    pub fn take(&mut self, id: PartId, bytes: u64) -> bool {
        let own = self.own();
        let part = self.parts.get_mut(&id).expect("it has joined");
        let more_common = beyond(part.used.saturating_add(bytes), own) - beyond(part.used, own);
        let fits_common =
            more_common == 0 || self.common_used.saturating_add(more_common) <= self.total - self.total / 2;
        let fits = fits_common && self.used.saturating_add(bytes) <= self.total;
        if fits {
            part.used += bytes;
            self.used += bytes;
            self.common_used += more_common;
        }
        fits
    }

    pub fn give_back(&mut self, id: PartId, bytes: u64) {
        let own = self.own();
        let part = self.parts.get_mut(&id).expect("a part lasts as long as something of it is used");
        assert!(bytes <= part.used, "more was given back than was taken");
        let less_common = beyond(part.used, own) - beyond(part.used - bytes, own);
        part.used -= bytes;
        self.used -= bytes;
        self.common_used -= less_common;
        self.remove_if_over(id);
    }

    /// Whether so much is in what the service has for itself, so that nobody who waits is passed by.
    pub fn fits_own(&self, id: PartId, bytes: u64) -> bool {
        self.parts.get(&id).is_some_and(|part| part.used.saturating_add(bytes) <= self.own())
    }

    /// The most that one service can have here at the moment, if all others have nothing.
    pub fn most(&self) -> Memory {
        Memory(self.own() + (self.total - self.total / 2))
    }

    pub fn total(&self) -> Memory {
        Memory(self.total)
    }

    pub fn used(&self) -> Memory {
        Memory(self.used)
    }

    /// Every service's own part.
    fn own(&self) -> u64 {
        self.total / 2 / (self.parts.len() as u64).max(1)
    }

    fn remove_if_over(&mut self, id: PartId) {
        if self.parts.get(&id).is_some_and(|part| part.replicas == 0 && part.used == 0) {
            let part = self.parts.remove(&id).expect("it was just there");
            self.names.remove(&part.name);
            self.divide();
        }
    }

    /// The size of the common pool depends on the number of services that share the rest.
    fn divide(&mut self) {
        let own = self.own();
        self.common_used = self.parts.values().map(|part| beyond(part.used, own)).sum();
    }
}

fn beyond(used: u64, own: u64) -> u64 {
    used.saturating_sub(own)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn name(service: &str) -> ServiceName {
        format!("shop/{service}").parse().unwrap()
    }

    fn budget(mib: u64, services: &[&str]) -> (ModuleMemory, Vec<PartId>) {
        let mut memory = ModuleMemory::new(Memory(mib * MIB));
        let parts = services.iter().map(|service| memory.join(&name(service))).collect();
        (memory, parts)
    }

    fn take_all(memory: &mut ModuleMemory, part: PartId) -> u64 {
        let mut taken = 0;
        while memory.take(part, MIB) {
            taken += MIB;
        }
        taken / MIB
    }

    #[test]
    fn a_service_alone_may_have_all_of_it() {
        let (mut memory, parts) = budget(100, &["hog"]);
        assert_eq!(memory.most(), Memory(100 * MIB));
        assert_eq!(take_all(&mut memory, parts[0]), 100);
    }

    #[test]
    fn one_that_eats_leaves_every_other_its_part() {
        let (mut memory, parts) = budget(120, &["hog", "web", "api"]);
        assert_eq!(take_all(&mut memory, parts[0]), 20 + 60);
        assert!(!memory.fits_own(parts[0], MIB) && memory.fits_own(parts[1], 20 * MIB));
        assert_eq!(take_all(&mut memory, parts[1]), 20);
        assert_eq!(take_all(&mut memory, parts[2]), 20);
        assert_eq!(memory.used(), Memory(120 * MIB));
        // Released memory is available to any service.
        memory.give_back(parts[0], 10 * MIB);
        assert_eq!(take_all(&mut memory, parts[1]), 10);
    }

    #[test]
    fn two_that_eat_share_the_common_half_and_leave_the_rest() {
        let (mut memory, parts) = budget(120, &["hog", "pig", "web"]);
        assert_eq!(take_all(&mut memory, parts[0]) + take_all(&mut memory, parts[1]), 100);
        assert_eq!(take_all(&mut memory, parts[2]), 20);
    }

    #[test]
    fn replicas_of_a_service_have_one_part_and_it_lasts_until_all_is_given_back() {
        let (mut memory, parts) = budget(100, &["web", "web"]);
        assert_eq!(parts[0], parts[1]);
        assert!(memory.take(parts[0], 10 * MIB));
        memory.leave(parts[0]);
        memory.leave(parts[0]);
        let other = memory.join(&name("api"));
        assert_eq!(memory.most(), Memory(75 * MIB), "what drains is still there");
        memory.give_back(parts[0], 10 * MIB);
        assert_eq!((memory.most(), memory.used()), (Memory(100 * MIB), Memory(0)));
        assert_eq!(take_all(&mut memory, other), 100);
    }

    #[test]
    fn a_node_with_little_left_still_runs_a_small_module() {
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
        GiveBack(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        let who = 0..5u8;
        prop_oneof![
            who.clone().prop_map(Step::Join),
            who.clone().prop_map(Step::Leave),
            (who.clone(), 1..200u64).prop_map(|(who, bytes)| Step::Take(who, bytes)),
            who.prop_map(Step::GiveBack),
        ]
    }

    proptest! {
        #[test]
        fn the_account_is_never_overdrawn_and_ends_at_nothing(total in 1..1000u64, steps in prop::collection::vec(step(), 0..200)) {
            let mut memory = ModuleMemory::new(Memory(total));
            let mut replicas: Vec<(u8, PartId)> = Vec::new();
            let mut taken: Vec<(u8, PartId, u64)> = Vec::new();
            for step in steps {
                match step {
                    Step::Join(who) => replicas.push((who, memory.join(&name(&format!("s{who}"))))),
                    Step::Leave(who) => if let Some(at) = replicas.iter().position(|(is, _)| *is == who) {
                        memory.leave(replicas.swap_remove(at).1);
                    },
                    Step::Take(who, bytes) => if let Some((_, part)) = replicas.iter().find(|(is, _)| *is == who)
                        && memory.take(*part, bytes) {
                        taken.push((who, *part, bytes));
                    },
                    Step::GiveBack(who) => if let Some(at) = taken.iter().position(|(is, ..)| *is == who) {
                        let (_, part, bytes) = taken.swap_remove(at);
                        memory.give_back(part, bytes);
                    },
                }
                let sum: u64 = taken.iter().map(|(.., bytes)| bytes).sum();
                prop_assert_eq!(memory.used().0, sum);
                prop_assert!(sum <= total);
            }
            for (_, part, bytes) in taken {
                memory.give_back(part, bytes);
            }
            for (_, part) in replicas {
                memory.leave(part);
            }
            prop_assert_eq!((memory.used, memory.common_used, memory.parts.len(), memory.names.len()), (0, 0, 0, 0));
        }
    }
}
