//! Replaces `aya_ebpf::bindings` for the packet parser.

#![allow(dead_code, non_camel_case_types, reason = "the types have the kernel's names, and the target creates none")]

pub struct __sk_buff {
    pub len: u32,
    pub gso_size: u32,
    pub vlan_present: u32,
    pub data: u32,
    pub data_end: u32,
    pub ifindex: u32,
}

pub struct xdp_md {
    pub data: u32,
    pub data_end: u32,
    pub ingress_ifindex: u32,
}
