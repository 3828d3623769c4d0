//! The setting `[network] xdp`, and the hooks that nodes report for it. The data plane makes the choice for each device.

use serde::{Deserialize, Serialize};

/// When nodes attach XDP to their external devices. Without XDP the same code runs in tc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum XdpMode {
    /// Only with drivers that are known to keep their receive offloads.
    #[default]
    Auto,
    On,
    Off,
}

/// The eBPF hook of one network device. The values are text, so that a server can forward those of a newer node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeviceHook {
    pub device: String,
    /// `xdp` or `tc`: where limits and relaying run.
    pub hook: String,
    /// `tcx` or `clsact`.
    pub tc_attachment: String,
    /// Why XDP is used, or why it is not.
    pub reason: String,
}

impl XdpMode {
    pub const ALL: [XdpMode; 3] = [XdpMode::Auto, XdpMode::On, XdpMode::Off];

    /// The value in `cluster.toml`.
    pub fn name(self) -> &'static str {
        match self {
            XdpMode::Auto => "auto",
            XdpMode::On => "on",
            XdpMode::Off => "off",
        }
    }

    /// Whether the field can be omitted.
    pub fn is_auto(&self) -> bool {
        *self == XdpMode::Auto
    }
}
