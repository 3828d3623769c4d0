//! Load balancing by two random choices: two different replicas are drawn, and the one with less load gets the request.
//! If both are busy, a third is drawn: with few clients, two draws leave a single-threaded replica idle too often. The
//! least loaded of all is not taken, because a replica that fails quickly would attract nearly all requests.
//! During a canary the revision is drawn first, by weight alone, so that load and locality do not change its share.
//!
//! A replica that fails several times in a row is ejected for a time that doubles; when all are ejected none is,
//! because the cause is then more likely local, and an attempt is better than a refusal.

use std::io;
use std::time::Duration;

use orca_model::backoff::Backoff;
use orca_model::id::Revision;

/// Consecutive failures after which a replica is ejected. A single one may be transient, but each causes a retry.
const FAILURES_TO_EJECT: u32 = 3;
/// The durations of consecutive ejections.
const EJECTION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// With [`Locality::Preferred`], a local replica is chosen while its load is at most this factor times the load of a
/// remote one, plus this margin.
const LOCAL_LOAD_FACTOR: u64 = 3;
const LOCAL_LOAD_MARGIN: u64 = 8;

/// The properties of a replica that affect load balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    pub weight: u16,
    /// Its requests in flight from this node, over all workers.
    pub load: u32,
    pub available: bool,
    pub revision: Revision,
    /// It is on another node.
    pub is_remote: bool,
}

/// The effect of a replica's node on the choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locality {
    /// The node has no effect. Used for a new sticky session, which outlasts the present load.
    Ignored,
    /// Of two replicas of one revision with equal load the local one is chosen. For HTTP requests.
    BreaksTie,
    /// Local replicas are chosen until they have much more load. For TCP and UDP, which the kernel keeps local too.
    Preferred,
}

/// Chooses a candidate using two random numbers; `None` only if there are no candidates.
pub fn choose<F>(count: usize, candidate: F, locality: Locality, random: [u32; 2]) -> Option<usize>
where
    F: Fn(usize) -> Candidate,
{
    if count == 1 {
        return Some(0);
    }
    let all = (0..count).map(|index| (index, candidate(index)));
    let some_available = all.clone().any(|(_, entry)| entry.available);
    let usable = all.clone().filter(|(_, entry)| entry.available || !some_available);

    let first = draw(usable.clone(), random[0])?;
    // Outside a canary all weights are 1.
    let is_canary = all.clone().any(|(_, entry)| entry.weight > 1);
    let peers = usable.filter(|(_, entry)| !is_canary || entry.revision == first.1.revision);

    let (index, _) = match locality {
        Locality::Ignored => best_of_draws(first, peers, random[1], |entry| entry.load),
        // Locality does not decide between revisions, or a rollout could not verify a new replica on another node.
        Locality::BreaksTie => best_of_draws(first, peers, random[1], |entry| {
            (entry.load, entry.revision != first.1.revision, entry.is_remote)
        }),
        Locality::Preferred => local_first(peers, random)?,
    };
    Some(index)
}

/// Draws a second candidate, and a third if both are busy, all different. Returns the one with the lowest cost; the
/// earliest wins a tie.
fn best_of_draws<Cost: Ord>(
    first: (usize, Candidate),
    peers: impl Iterator<Item = (usize, Candidate)> + Clone,
    random: u32,
    cost: impl Fn(&Candidate) -> Cost,
) -> (usize, Candidate) {
    let cheaper = |a: (usize, Candidate), b: (usize, Candidate)| if cost(&b.1) < cost(&a.1) { b } else { a };
    let others = peers.filter(|(index, _)| *index != first.0);
    let Some(second) = draw(others.clone(), random) else { return first };
    let best = cheaper(first, second);
    if best.1.load == 0 {
        return best;
    }
    // The second draw has used the high bits.
    let third = draw(others.filter(|(index, _)| *index != second.0), random.rotate_left(16));
    third.map_or(best, |third| cheaper(best, third))
}

fn local_first(
    peers: impl Iterator<Item = (usize, Candidate)> + Clone,
    random: [u32; 2],
) -> Option<(usize, Candidate)> {
    // The high bits of the first number have selected the revision.
    let random = random.map(|number| number.wrapping_mul(0x9E37_79B9));
    let best = |is_remote: bool| {
        let side = peers.clone().filter(move |(_, entry)| entry.is_remote == is_remote);
        Some(best_of_draws(draw(side.clone(), random[0])?, side, random[1], |entry| entry.load))
    };

    match (best(false), best(true)) {
        (Some(local), Some(remote)) => {
            let prefers_local =
                u64::from(local.1.load) <= LOCAL_LOAD_FACTOR * u64::from(remote.1.load) + LOCAL_LOAD_MARGIN;
            Some(if prefers_local { local } else { remote })
        }
        (local, remote) => local.or(remote),
    }
}

/// Draws one candidate, with a probability proportional to its weight.
fn draw(mut all: impl Iterator<Item = (usize, Candidate)> + Clone, random: u32) -> Option<(usize, Candidate)> {
    let total: u64 = all.clone().map(|(_, entry)| u64::from(entry.weight.max(1))).sum();
    // The high half of the product is uniform below `total`.
    let mut point = (u64::from(random) * total) >> 32;
    all.find(|(_, entry)| {
        let weight = u64::from(entry.weight.max(1));
        let hit = point < weight;
        point = point.saturating_sub(weight);
        hit
    })
}

/// The passive health state of a replica; a success resets it to the default. Times are in milliseconds of the worker's
/// clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Health {
    failures: u32,
    ejections: u32,
    ejected_until: u64,
}

impl Health {
    pub fn is_available(&self, now: u64) -> bool {
        now >= self.ejected_until
    }

    /// Records that the replica refused a connection or aborted it before responding. Returns whether this ejects it.
    pub fn record_failure(&mut self, now: u64) -> bool {
        if !self.is_available(now) {
            return false;
        }

        self.failures += 1;
        if self.failures < FAILURES_TO_EJECT {
            return false;
        }

        self.ejections += 1;
        let duration = EJECTION_BACKOFF.delay_after(self.ejections);
        self.ejected_until = now + u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        // One more failure after the ejection ends is enough for the next.
        self.failures = FAILURES_TO_EJECT - 1;
        true
    }
}

/// Whether a connection failed because of a local shortage of descriptors, ports or memory.
pub fn is_local_shortage(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let shortages = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM, Errno::ADDRNOTAVAIL];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LOCAL: Candidate = Candidate { weight: 1, load: 0, available: true, revision: Revision(1), is_remote: false };
    const REMOTE: Candidate = Candidate { is_remote: true, ..LOCAL };

    const LOCALITIES: [Locality; 3] = [Locality::Ignored, Locality::BreaksTie, Locality::Preferred];

    /// How often each is chosen, of 10,000 times.
    fn shares<const N: usize>(locality: Locality, all: [Candidate; N]) -> [u32; N] {
        let mut shares = [0; N];
        for number in 0..10_000_u32 {
            // A grid over both random numbers, with enough different values of the first for its low bits to vary.
            let random = [number * (u32::MAX / 10_000), (number % 100) * (u32::MAX / 100) + u32::MAX / 200];
            shares[choose(N, |index| all[index], locality, random).expect("there are some")] += 1;
        }
        shares
    }

    #[track_caller]
    fn assert_about<const N: usize>(shares: [u32; N], expected: [u32; N]) {
        assert!(shares.iter().zip(expected).all(|(share, expected)| share.abs_diff(expected) < 100), "{shares:?}");
    }

    #[test]
    fn locality_only_breaks_a_tie_between_the_two_that_are_drawn() {
        let shares = |all| shares(Locality::BreaksTie, all);
        assert_about(shares([LOCAL, REMOTE, REMOTE]), [6_667, 1_667, 1_667]);
        assert_about(shares([Candidate { load: 1, ..LOCAL }, REMOTE, REMOTE]), [0, 5_000, 5_000]);
    }

    #[test]
    fn a_new_revision_on_another_node_receives_requests_beside_an_idle_local_replica() {
        assert_about(shares(Locality::BreaksTie, [LOCAL, Candidate { revision: Revision(2), ..REMOTE }]), [5_000; 2]);
    }

    #[test]
    fn at_most_one_more_candidate_is_drawn_if_the_first_two_are_busy() {
        let busy = Candidate { load: 1, ..LOCAL };
        assert_eq!(shares(Locality::BreaksTie, [busy, busy, REMOTE])[2], 10_000);
        let idle = shares(Locality::BreaksTie, [busy, busy, busy, busy, busy, REMOTE])[5];
        assert!((4_500..5_500).contains(&idle), "{idle}");
    }

    #[test]
    fn new_sessions_are_spread_evenly_over_idle_replicas_and_avoid_busy_ones() {
        assert_about(shares(Locality::Ignored, [LOCAL, REMOTE, REMOTE]), [3_333; 3]);
        assert_about(shares(Locality::Ignored, [LOCAL, REMOTE, Candidate { load: 1, ..REMOTE }]), [5_000, 5_000, 0]);
    }

    fn local_share(local: Candidate, remote: Candidate) -> u32 {
        shares(Locality::Preferred, [local, remote])[0]
    }

    #[test]
    fn connections_stay_on_this_node_until_its_replicas_have_much_more_load() {
        assert_eq!(local_share(Candidate { load: 8, ..LOCAL }, REMOTE), 10_000);
        assert_eq!(local_share(Candidate { load: 9, ..LOCAL }, REMOTE), 0);
        assert_eq!(local_share(Candidate { load: 38, ..LOCAL }, Candidate { load: 10, ..REMOTE }), 10_000);
        assert_eq!(local_share(Candidate { available: false, ..LOCAL }, REMOTE), 0);
    }

    #[test]
    fn a_canary_gets_its_share_regardless_of_node_and_load() {
        for locality in LOCALITIES {
            for (old, new) in [(LOCAL, LOCAL), (LOCAL, REMOTE), (REMOTE, LOCAL)] {
                for (old_load, new_load) in [(0, 0), (50, 0), (0, 50)] {
                    let old = Candidate { weight: 400, load: old_load, ..old };
                    let new = Candidate { weight: 200, load: new_load, revision: Revision(2), ..new };
                    let shares = shares(locality, [old, old, new]);
                    assert!(shares[2].abs_diff(2_000) <= 1, "{locality:?}: {shares:?}");
                }
            }
        }
    }

    fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
        let one = (1_u16..1000, 0_u32..100, any::<bool>(), 0_u64..3, any::<bool>());
        let one = one.prop_map(|(weight, load, available, revision, is_remote)| Candidate {
            weight,
            load,
            available,
            revision: Revision(revision),
            is_remote,
        });
        proptest::collection::vec(one, 1..8)
    }

    proptest! {
        #[test]
        fn an_ejected_replica_is_chosen_only_when_all_are_ejected(all in candidates(), random in any::<[u32; 2]>()) {
            for locality in LOCALITIES {
                let chosen = choose(all.len(), |index| all[index], locality, random).expect("there are candidates");
                prop_assert!(all[chosen].available || all.iter().all(|entry| !entry.available));
            }
        }

        #[test]
        fn without_load_the_first_draw_decides_by_weight(
            weights in proptest::collection::vec(1_u16..100, 2..6), random in any::<[u32; 2]>(),
        ) {
            let candidate = |index: usize| Candidate { weight: weights[index], ..LOCAL };
            let total: u64 = weights.iter().map(|&w| u64::from(w)).sum();
            let point = (u64::from(random[0]) * total) >> 32;
            let chosen = choose(weights.len(), candidate, Locality::BreaksTie, random).expect("there are candidates");
            let before: u64 = weights[..chosen].iter().map(|&w| u64::from(w)).sum();
            prop_assert!(before <= point && point < before + u64::from(weights[chosen]));
        }
    }

    #[test]
    fn the_less_loaded_of_two_replicas_is_chosen() {
        let loads = [9, 3];
        let candidate = |index: usize| Candidate { load: loads[index], ..LOCAL };
        for random in [[0, 0], [0, u32::MAX], [u32::MAX, 0]] {
            assert_eq!(choose(2, candidate, Locality::BreaksTie, random), Some(1));
        }
    }

    #[test]
    fn no_replica_is_chosen_from_an_empty_list() {
        assert_eq!(choose(0, |_| unreachable!(), Locality::BreaksTie, [0, 0]), None);
    }

    #[test]
    fn ejection_doubles() {
        let mut health = Health::default();
        assert!(!health.record_failure(0) && !health.record_failure(0) && health.record_failure(0));
        assert!(!health.is_available(999) && health.is_available(1000));
        assert!(health.record_failure(1000), "one more failure is enough");
        assert!(!health.is_available(2999) && health.is_available(3000));
    }
}
