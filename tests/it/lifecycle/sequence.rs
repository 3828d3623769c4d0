//! Chooses the steps of a run, and the service that each one changes.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::project::Role;
use super::steps::{STEPS, Step};

/// A random sequence, made of rounds in which every step occurs once. For one seed, a shorter sequence is a prefix of a
/// longer one.
pub fn random(count: usize, rng: &mut StdRng) -> Vec<(Step, Role)> {
    let mut sequence = Vec::new();
    while sequence.len() < count {
        let mut round = STEPS.to_vec();
        round.shuffle(rng);
        sequence.extend(round.into_iter().map(|step| (step, *step.roles.choose(rng).unwrap())));
    }

    sequence.truncate(count);
    sequence
}

/// The comma-separated `STEP` or `STEP:SERVICE` entries in their order, repeated up to `count` steps.
pub fn from_selection(selection: &str, count: Option<usize>, rng: &mut StdRng) -> Vec<(Step, Role)> {
    let entries = selection.split(',');
    let count = count.unwrap_or(entries.clone().count());

    entries.cycle().take(count).map(|entry| parse(entry, rng)).collect()
}

fn parse(entry: &str, rng: &mut StdRng) -> (Step, Role) {
    let mut names = Vec::new();
    let mut candidates = Vec::new();
    for step in STEPS {
        for role in step.roles {
            let name = format!("{}:{role}", step.name);
            if entry == step.name || entry == name {
                candidates.push((*step, *role));
            }
            names.push(name);
        }
    }

    *candidates.choose(rng).unwrap_or_else(|| panic!("unknown step `{entry}`; use one of {}", names.join(", ")))
}
