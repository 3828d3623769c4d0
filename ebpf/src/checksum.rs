//! The Internet checksum. It is a ones' complement sum, so it can be updated for a change without reading the other
//! data.

/// The checksum after the word `from` was replaced with `to`. All values are in network order.
#[inline(always)]
pub const fn replace(checksum: u16, from: u32, to: u32) -> u16 {
    // A carry flag would become a branch, and Linux 6.1 verifies every combination of such branches.
    let sum = !from as u64 + to as u64;
    add(checksum, ((sum >> 32) + sum) as u32)
}

/// The checksum after a [`difference`] was added to the sum of the data.
#[inline(always)]
pub const fn add(checksum: u16, difference: u32) -> u16 {
    let sum = !checksum as u32 + (difference >> 16) + (difference & 0xffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    !((sum >> 16) + sum) as u16
}

/// Whether a TCP or UDP checksum is complete, given its values before and after the kernel applied the [`difference`] of the
/// addresses. An incomplete one is not inverted, so it changes in the opposite direction. `None` if the difference is zero.
#[inline(always)]
pub const fn is_complete(before: u16, difference: u32, after: u16) -> Option<bool> {
    let folded = (difference >> 16) + (difference & 0xffff);
    if folded == 0 || folded == 0xffff || folded == 2 * 0xffff {
        return None;
    }
    let complete = add(before, difference);
    Some(after == complete || after == for_udp(complete))
}

/// A UDP checksum of 0 means that there is none, so a computed 0 is written as 0xffff, which is the same number.
#[inline(always)]
pub const fn for_udp(checksum: u16) -> u16 {
    if checksum == 0 { 0xffff } else { checksum }
}

/// The change of the sum when the words `from` are replaced with `to`, in the form that the kernel's helpers accept.
#[inline(always)]
pub fn difference<const N: usize>(from: [u32; N], to: [u32; N]) -> u32 {
    let mut sum = 0_u64;
    for word in 0..N {
        sum += u64::from(!from[word]) + u64::from(to[word]);
    }
    fold(sum)
}

/// Reduces a sum of 32-bit words to one word.
#[inline(always)]
pub const fn fold(sum: u64) -> u32 {
    let sum = (sum >> 32) + (sum & 0xffff_ffff);
    ((sum >> 32) + sum) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{add, difference, for_udp, is_complete, replace};

    fn full_checksum(words: &[u16]) -> u16 {
        let sum: u32 = words.iter().map(|word| u32::from(*word)).sum();
        let sum = (sum >> 16) + (sum & 0xffff);
        !((sum >> 16) + sum) as u16
    }

    #[test]
    fn a_udp_checksum_that_becomes_zero_is_recognized() {
        assert_eq!(add(0x1234, 0x1234), 0);
        assert_eq!(is_complete(0x1234, 0x1234, for_udp(0)), Some(true));
        assert_eq!(is_complete(!0x1234, 0x1234, 0xffff), Some(false));
    }

    proptest! {
        #[test]
        fn an_incremental_update_equals_a_full_computation(words in prop::array::uniform10(any::<u16>()), to: u32) {
            // A header is never all zeros, for which there are two checksums.
            prop_assume!(words[0] != 0);
            let from = u32::from(words[8]) | u32::from(words[9]) << 16;
            let mut changed = words;
            (changed[8], changed[9]) = (to as u16, (to >> 16) as u16);
            prop_assert_eq!(replace(full_checksum(&words), from, to), full_checksum(&changed));
        }

        #[test]
        fn the_direction_of_a_change_shows_whether_a_checksum_is_complete(before: u16, difference: u32) {
            let is_decidable = !difference.is_multiple_of(0xffff);
            let complete = add(before, difference);
            let incomplete = !add(!before, difference);
            prop_assert_eq!(is_complete(before, difference, complete), is_decidable.then_some(true));
            prop_assert_eq!(is_complete(before, difference, incomplete), is_decidable.then_some(false));
            prop_assert_eq!(is_complete(before, (difference & 0xffff) * 0xffff, before), None);
        }

        #[test]
        fn a_combined_difference_equals_replacing_each_word(checksum in 1..u16::MAX, from: [u32; 4], to: [u32; 4]) {
            let word_by_word = from.iter().zip(to).fold(checksum, |sum, (from, to)| replace(sum, *from, to));
            let combined = replace(checksum, 0, difference(from, to));
            // 0 and 0xffff are the same number.
            prop_assert_eq!(word_by_word % u16::MAX, combined % u16::MAX);
        }
    }
}
