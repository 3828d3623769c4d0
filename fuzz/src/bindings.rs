//! Replaces `aya_ebpf::bindings` for the packet parser.

#[allow(dead_code, non_camel_case_types, reason = "it has the kernel's name, and the target never creates one")]
pub struct __sk_buff {
    pub len: u32,
    pub gso_size: u32,
}
