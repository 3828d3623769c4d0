//! Replaces the program contexts of `aya_ebpf`, which the parser names but the target does not use.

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
