//! The CPU use of a node, and the pressure on its CPU, memory and storage. Pressure is the share of time in which at
//! least one task waited for the resource. These are measurements: thresholds belong to the diagnosis.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::resource::Cpu;

/// The period of [`Pressure::sustained_percent`].
pub const SUSTAINED_PERIOD: Duration = Duration::from_secs(15 * 60);

/// The load of a node. A node in a container, or in a cgroup with limits, reports the load of that cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeLoad {
    /// The CPU use of all processes in the last 10 seconds, in thousandths of a core.
    pub cpu: Cpu,
    /// The CPU use in the last minute; null until the node has measured for that long.
    pub minute_cpu: Option<Cpu>,
    pub cpu_pressure: Option<Pressure>,
    pub memory_pressure: Option<Pressure>,
    pub io_pressure: Option<Pressure>,
}

/// The percentage of time in which at least one task waited for a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Pressure {
    /// In the last 10 seconds.
    pub percent: u8,
    /// In the last minute; null until the node has measured for that long.
    pub minute_percent: Option<u8>,
    /// In the last 15 minutes; null until the node has measured for that long.
    pub sustained_percent: Option<u8>,
    /// Whether the values are estimates, because the kernel has no pressure stall information.
    pub is_estimate: bool,
}

/// A resource that tasks can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureResource {
    Cpu,
    Memory,
    Io,
}

impl NodeLoad {
    /// `None` if the node cannot measure it.
    pub fn pressure(&self, resource: PressureResource) -> Option<Pressure> {
        match resource {
            PressureResource::Cpu => self.cpu_pressure,
            PressureResource::Memory => self.memory_pressure,
            PressureResource::Io => self.io_pressure,
        }
    }

    /// The pressure on CPU, memory and I/O, such as `62/0/3%`. An unknown value is `-`, and `~` marks estimates.
    pub fn pressure_summary(&self) -> String {
        let pressures = PressureResource::ALL.map(|resource| self.pressure(resource));
        let prefix = if pressures.iter().flatten().any(|pressure| pressure.is_estimate) { "~" } else { "" };
        let values = pressures.map(|pressure| pressure.map_or("-".to_owned(), |known| known.percent.to_string()));

        format!("{prefix}{}%", values.join("/"))
    }
}

impl PressureResource {
    pub const ALL: [PressureResource; 3] = [PressureResource::Cpu, PressureResource::Memory, PressureResource::Io];

    /// The name in the kernel's files and in metric labels.
    pub fn key(self) -> &'static str {
        match self {
            PressureResource::Cpu => "cpu",
            PressureResource::Memory => "memory",
            PressureResource::Io => "io",
        }
    }
}

impl fmt::Display for PressureResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PressureResource::Cpu => "CPU",
            PressureResource::Memory => "memory",
            PressureResource::Io => "I/O",
        })
    }
}
