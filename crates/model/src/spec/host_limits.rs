//! Limits on the resources that one Wasm instance can hold in the host or pass to it, apart from its linear memory.

use serde::{Deserialize, Serialize};

use crate::resource::Memory;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostLimits {
    /// Open handles: streams, pollables, requests and bodies.
    pub resources: u32,
    /// The data that one call passes to the host.
    pub call_size: Memory,
    /// The size in memory of one set of header fields.
    pub header_size: Memory,
    /// The random bytes that one call returns.
    pub random_size: Memory,
    /// The data in `/tmp`, of all instances of a replica together.
    #[serde(skip_serializing_if = "is_default_tmp_size")]
    pub tmp_size: Memory,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
fn is_default_tmp_size(size: &Memory) -> bool {
    *size == HostLimits::DEFAULT.tmp_size
}

impl HostLimits {
    pub const DEFAULT: HostLimits = HostLimits {
        // A guest with a garbage collector may keep a handle for each chunk of a body.
        resources: 65_536,
        call_size: Memory(4 << 20),
        header_size: Memory(64 << 10),
        random_size: Memory(64 << 10),
        tmp_size: Memory(64 << 20),
    };
    /// Enough for any component that `wasmtime serve` runs with its defaults.
    pub const MAX: HostLimits = HostLimits {
        resources: 1_000_000,
        call_size: Memory(128 << 20),
        header_size: Memory(1 << 20),
        random_size: Memory(64 << 20),
        tmp_size: Memory(4 << 30),
    };
    /// A request needs a few handles before the module runs.
    pub const RESOURCES_MIN: u32 = 16;
    pub const SIZE_MIN: Memory = Memory(4 << 10);

    pub fn is_default(&self) -> bool {
        *self == HostLimits::DEFAULT
    }

    /// Each size with its key in `[service.module]`.
    pub fn sizes(&self) -> [(&'static str, Memory); 4] {
        [
            ("max_call_size", self.call_size),
            ("max_header_size", self.header_size),
            ("max_random_size", self.random_size),
            ("max_tmp_size", self.tmp_size),
        ]
    }
}

impl Default for HostLimits {
    fn default() -> HostLimits {
        HostLimits::DEFAULT
    }
}
