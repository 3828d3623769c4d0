//! The table formats of the `sk_lookup` program, which selects the socket for TCP connections and UDP datagrams that are sent
//! to virtual addresses. Every process loads its own tables, so these formats never outlive a binary.

/// Virtual addresses and ports that have a listener.
pub const DESTINATIONS_MAX: u32 = 65_536;
/// Listeners. Each has a TCP socket and a UDP socket.
pub const LISTENERS_MAX: u32 = 2;
/// In a destination: all ports of the address that have no entry of their own.
pub const ANY_PORT: u16 = 0;

/// The key of a destination. Address and port are in host order.
#[inline(always)]
pub fn destination(address: u32, port: u16) -> u64 {
    u64::from(address) << 16 | u64::from(port)
}

/// The index of a listener's socket in the socket table.
#[inline(always)]
pub fn socket(listener: u32, is_udp: bool) -> u32 {
    listener << 1 | u32::from(is_udp)
}
