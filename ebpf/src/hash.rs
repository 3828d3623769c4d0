//! The hash functions that select the ring slot of a flow and the rate limit cells of a source. The results must be the
//! same on every node, and in the kernel and the loader.

use crate::{Address, Flow, Port};

/// Odd numbers with about as many ones as zeros, from the fraction of the golden ratio and of square roots.
const FACTORS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0x6a09_e667_f3bc_c909, 0xbb67_ae85_84ca_a73b];

/// The hash of a connection.
#[inline(always)]
pub fn flow(flow: &Flow) -> u64 {
    let Port { port, protocol, .. } = flow.port;
    let ports = u64::from(flow.client_port) | u64::from(port) << 16 | u64::from(protocol) << 32;
    address(&flow.client, ports)
}

/// The hash of an address and an additional value.
#[inline(always)]
pub fn address(address: &Address, salt: u64) -> u64 {
    let [a, b, c, d] = address.0;
    let sum = (u64::from(a) | u64::from(b) << 32)
        .wrapping_mul(FACTORS[0])
        .wrapping_add((u64::from(c) | u64::from(d) << 32).wrapping_mul(FACTORS[1]))
        .wrapping_add(salt.wrapping_mul(FACTORS[2]));
    mix(sum)
}

/// Reduces an address to one word for [`bucket`]. The rotations keep equal differences in two words from cancelling out.
#[inline(always)]
pub const fn fold(address: &Address) -> u32 {
    let [a, b, c, d] = address.0;
    (a ^ c).rotate_left(8) ^ b.rotate_left(16) ^ d
}

/// A cheap hash for the index of a cache. `buckets` is a power of two, at least 2.
#[inline(always)]
pub const fn bucket(word: u32, buckets: u32) -> u32 {
    ((word as u64).wrapping_mul(FACTORS[0]) >> (64 - buckets.ilog2())) as u32
}

/// Mixes the bits, so that a change in any input bit affects all output bits.
#[inline(always)]
pub fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 32).wrapping_mul(FACTORS[0]);
    let number = (number ^ number >> 29).wrapping_mul(FACTORS[1]);
    number ^ number >> 32
}

#[cfg(test)]
mod tests {
    use super::flow;
    use crate::{Address, Family, Flow, Port, Protocol};

    /// The size of the fullest of 64 buckets, each of which should receive 1000 flows.
    fn largest_bucket(flows: impl Iterator<Item = Flow>, shift: u32) -> usize {
        let mut buckets = [0_usize; 64];
        flows.for_each(|key| buckets[(flow(&key) >> shift & 63) as usize] += 1);
        *buckets.iter().max().unwrap()
    }

    fn client_flow(address: u32, port: u32) -> Flow {
        Flow {
            client: Address::v4(address.to_be()),
            client_port: port,
            port: Port::new(443, Protocol::Tcp, Family::V4),
        }
    }

    #[test]
    fn consecutive_ports_and_addresses_are_spread_evenly() {
        for shift in [0, 6, 16, 58] {
            let ports = (0..64_000).map(|n| client_flow(1, n));
            let addresses = (0..64_000).map(|n| client_flow(n, 40_000));
            // The bound is six standard deviations above the mean.
            assert!(largest_bucket(ports, shift) < 1190 && largest_bucket(addresses, shift) < 1190, "from bit {shift}");
        }
    }
}
