//! The verdicts that send a packet to another device.

use aya_ebpf::helpers::{bpf_redirect_neigh, bpf_redirect_peer};

/// Transmits the packet to its next hop on a device.
#[inline(always)]
pub fn redirect(device: u32) -> i32 {
    // SAFETY: the helper takes no parameters here, and the kernel looks up the device by its number.
    unsafe { bpf_redirect_neigh(device, core::ptr::null_mut(), 0, 0) as i32 }
}

/// Delivers the packet to the container at the other end of a veth pair.
#[inline(always)]
pub fn deliver(device: u32) -> i32 {
    // SAFETY: the kernel looks up the device by its number.
    unsafe { bpf_redirect_peer(device, 0) as i32 }
}
