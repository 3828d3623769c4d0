//! Runs a fuzz target's check in the normal test suite, on its seeds and on fixed mutations of them.
//! A *seed* is a file with a valid input, from which the fuzzer starts.

use std::fs;
use std::path::Path;

const MUTATIONS_PER_SEED: usize = 150;

/// `check` must accept every seed in the directory, and reject some of the mutations.
pub fn run(directory: &Path, check: fn(&[u8]) -> bool) {
    let mut rejected = 0;
    for entry in fs::read_dir(directory).expect("the target has seeds") {
        let path = entry.expect("the directory is readable").path();
        let seed = fs::read(&path).expect("the seed is readable");
        assert!(check(&seed), "{} is no longer valid input", path.display());
        let mut state = seed.len() as u64;
        for _ in 0..MUTATIONS_PER_SEED {
            if !check(&mutate(&seed, &mut state)) {
                rejected += 1;
            }
        }
    }
    assert!(rejected > 0, "no input in {} was rejected", directory.display());
}

/// Makes one to three random edits: flips a bit, replaces a byte, inserts a byte, or truncates the input.
fn mutate(seed: &[u8], state: &mut u64) -> Vec<u8> {
    let mut input = seed.to_vec();
    for _ in 0..=random_below(state, 3) {
        let position = random_below(state, input.len());
        match random_below(state, 4) {
            0 => input[position] ^= 1 << random_below(state, 8),
            1 => input[position] = random_below(state, 256) as u8,
            2 => input.insert(position, seed[random_below(state, seed.len())]),
            _ => input.truncate(position + 1),
        }
    }
    input
}

/// A linear congruential generator, so that every run has the same inputs.
fn random_below(state: &mut u64, bound: usize) -> usize {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    (*state >> 33) as usize % bound
}
