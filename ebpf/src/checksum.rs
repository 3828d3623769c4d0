//! The checksum of IP: ones' complement, so that it can follow a change without the rest of what it covers.

/// The checksum after a word was replaced. All are in network order.
#[inline(always)]
pub const fn replace(checksum: u16, from: u32, to: u32) -> u16 {
    // A carry flag would become a branch, and Linux 6.1 verifies every combination of such branches.
    let sum = !from as u64 + to as u64;
    add(checksum, ((sum >> 32) + sum) as u32)
}

/// The checksum after the data has gained a [`difference`].
#[inline(always)]
pub const fn add(checksum: u16, difference: u32) -> u16 {
    let sum = !checksum as u32 + (difference >> 16) + (difference & 0xffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    !((sum >> 16) + sum) as u16
}

/// Whether a TCP checksum is complete, given its values before and after the kernel applied the [`difference`] of the addresses.
/// An incomplete one is not inverted, so it changes in the opposite direction. `None` if the difference is zero.
#[inline(always)]
pub const fn is_complete(before: u16, difference: u32, after: u16) -> Option<bool> {
    let folded = (difference >> 16) + (difference & 0xffff);
    if folded == 0 || folded == 0xffff || folded == 2 * 0xffff { None } else { Some(after == add(before, difference)) }
}

/// What a sum of words gains when these are replaced by others, as the kernel takes it.
#[inline(always)]
pub fn difference<const N: usize>(from: [u32; N], to: [u32; N]) -> u32 {
    let mut sum = 0_u64;
    for word in 0..N {
        sum += u64::from(!from[word]) + u64::from(to[word]);
    }
    let sum = (sum >> 32) + (sum & 0xffff_ffff);
    ((sum >> 32) + sum) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{add, difference, is_complete, replace};

    fn whole(words: &[u16]) -> u16 {
        let sum: u32 = words.iter().map(|word| u32::from(*word)).sum();
        let sum = (sum >> 16) + (sum & 0xffff);
        !((sum >> 16) + sum) as u16
    }

    proptest! {
        #[test]
        fn a_followed_checksum_is_that_of_the_changed_words(words in prop::array::uniform10(any::<u16>()), to: u32) {
            // A header is never all zeros, for which there are two checksums.
            prop_assume!(words[0] != 0);
            let from = u32::from(words[8]) | u32::from(words[9]) << 16;
            let mut changed = words;
            (changed[8], changed[9]) = (to as u16, (to >> 16) as u16);
            prop_assert_eq!(replace(whole(&words), from, to), whole(&changed));
        }

        #[test]
        fn the_direction_of_a_change_shows_whether_a_checksum_is_complete(before: u16, difference: u32) {
            let is_clear = !difference.is_multiple_of(0xffff);
            let (complete, incomplete) = (add(before, difference), !add(!before, difference));
            prop_assert_eq!(is_complete(before, difference, complete), is_clear.then_some(true));
            prop_assert_eq!(is_complete(before, difference, incomplete), is_clear.then_some(false));
            prop_assert_eq!(is_complete(before, (difference & 0xffff) * 0xffff, before), None);
        }

        #[test]
        fn a_difference_is_that_of_each_word(checksum in 1..u16::MAX, from: [u32; 4], to: [u32; 4]) {
            let each = from.iter().zip(to).fold(checksum, |sum, (from, to)| replace(sum, *from, to));
            let at_once = replace(checksum, 0, difference(from, to));
            // 0 and 0xffff are the same number.
            prop_assert_eq!(each % u16::MAX, at_once % u16::MAX);
        }
    }
}
