//! Replaces the program contexts of `aya_ebpf`, so that the eBPF packet parser compiles for the host. The fuzz target
//! never creates one.

#![allow(dead_code, reason = "the target creates no context")]

use crate::bindings::{__sk_buff, xdp_md};

pub struct XdpContext {
    pub ctx: *mut xdp_md,
}

pub struct TcContext {
    pub skb: SkBuff,
}

pub struct SkBuff {
    pub skb: *mut __sk_buff,
}
