//! Divides the new clients of a port between this node and other nodes by weight, as a canary requires.
//!
//! This decision precedes the port's ring, which then selects among the local containers only. Traffic that another node
//! has relayed skips it, so that it is not divided twice. Relayed connections are tracked, so unlike a ring this table
//! need not be stable across changes.

use crate::maglev::Index;
use crate::{Flow, hash};

/// Weights are accurate to one slot, which is 0.2 percent.
pub const SLOTS: usize = 512;
/// The client goes to a local container.
pub const LOCAL: Index = 0;
/// The client belongs to a node that the programs cannot reach, and passes to the host. No backend has this index.
pub const HOST: Index = Index::MAX;

/// For each slot [`LOCAL`], [`HOST`] or the backend index of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub struct Shares(pub [Index; SLOTS]);

impl Shares {
    /// Gives each recipient a number of slots in proportion to its weight. Without any weight, all slots are [`LOCAL`].
    pub fn new(recipients: &[(Index, u32)]) -> Shares {
        let total: u64 = recipients.iter().map(|(_, weight)| u64::from(*weight)).sum();
        let mut slots = [LOCAL; SLOTS];
        let mut start = 0;
        let mut sum = 0;
        for &(recipient, weight) in recipients {
            sum += u64::from(weight);
            let end = (sum * SLOTS as u64 + total / 2).checked_div(total).unwrap_or(0) as usize;
            slots[start..end].fill(recipient);
            start = end;
        }
        Shares(slots)
    }
}

/// The slot of a flow. It uses other bits of the hash than the ring does, so the two decisions are independent.
#[inline(always)]
pub fn slot(flow: &Flow) -> u32 {
    (hash::flow(flow) >> 32) as u32 % SLOTS as u32
}

#[cfg(test)]
mod tests {
    use super::{HOST, LOCAL, SLOTS, Shares};

    #[test]
    fn slots_are_proportional_to_weights() {
        let Shares(slots) = Shares::new(&[(LOCAL, 40), (7, 20), (8, 0), (HOST, 40)]);
        let count = |recipient| slots.iter().filter(|slot| **slot == recipient).count();
        assert_eq!([LOCAL, 7, 8, HOST].map(count), [205, 102, 0, 205]);
    }

    #[test]
    fn all_slots_are_local_without_weights() {
        assert_eq!(Shares::new(&[(7, 0)]), Shares([LOCAL; SLOTS]));
    }
}
