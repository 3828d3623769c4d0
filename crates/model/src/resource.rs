//! Memory and CPU quantities, GPU requests, and the parsing of values such as `"512Mi"`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Bytes of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Memory(pub u64);

/// Thousandths of one CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Cpu(pub u32);

impl Cpu {
    /// This amount as a percentage of `capacity`, up to 100.
    pub fn percent_of(self, capacity: Cpu) -> u64 {
        (u64::from(self.0) * 100 / u64::from(capacity.0.max(1))).min(100)
    }
}

/// The resource limits of a service, which are also its reservations. An absent value means no limit and no
/// reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Resources {
    pub memory: Option<Memory>,
    pub cpu: Option<Cpu>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<GpuRequest>,
}

/// The GPUs of each replica; see [`gpu`](crate::gpu).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRequest {
    pub count: u32,
    pub vendor: Option<GpuVendor>,
    /// The minimum video memory of each device.
    pub vram_min: Option<Memory>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GpuVendor {
    Nvidia,
    Amd,
}

impl GpuVendor {
    pub const ALL: [GpuVendor; 2] = [GpuVendor::Nvidia, GpuVendor::Amd];

    /// The name in a configuration file.
    pub fn name(self) -> &'static str {
        match self {
            GpuVendor::Nvidia => "nvidia",
            GpuVendor::Amd => "amd",
        }
    }
}

/// The minimum memory limit, which is the smallest that Docker accepts.
pub const MEMORY_MIN: Memory = Memory(6 << 20);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    #[error("write memory as a whole number and a unit: \"512Mi\"")]
    Malformed,
    #[error("`{0}` is not a unit of memory; use Ki, Mi, Gi or Ti (or k, M, G, T for powers of 1000)")]
    Unit(String),
    #[error("this amount of memory is too large")]
    TooLarge,
}

const MEMORY_UNITS: [(u64, &str); 4] = [(1 << 40, "Ti"), (1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki")];

impl FromStr for Memory {
    type Err = MemoryError;
    fn from_str(text: &str) -> Result<Memory, MemoryError> {
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digits);
        if number.is_empty() {
            return Err(MemoryError::Malformed);
        }

        let number: u64 = number.parse().map_err(|_| MemoryError::TooLarge)?;
        let factor: u64 = match unit {
            "" => return Err(MemoryError::Malformed),
            "B" => 1,
            "Ki" | "KiB" => 1 << 10,
            "Mi" | "MiB" => 1 << 20,
            "Gi" | "GiB" => 1 << 30,
            "Ti" | "TiB" => 1 << 40,
            "k" | "kB" => 1_000,
            "M" | "MB" => 1_000_000,
            "G" | "GB" => 1_000_000_000,
            "T" | "TB" => 1_000_000_000_000,
            other => return Err(MemoryError::Unit(other.to_owned())),
        };

        number.checked_mul(factor).map(Memory).ok_or(MemoryError::TooLarge)
    }
}

impl Memory {
    /// Formats the amount without rounding, for a message that compares it with a limit.
    pub fn format_exact(self) -> String {
        let unit = MEMORY_UNITS.into_iter().find(|(size, _)| self.0 >= *size && self.0.is_multiple_of(*size));
        let (size, name) = unit.unwrap_or((1, "B"));
        format!("{}{name}", self.0 / size)
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (size, unit) in MEMORY_UNITS {
            if self.0 >= size {
                let tenths = (u128::from(self.0) * 10 + u128::from(size) / 2) / u128::from(size);
                return if tenths % 10 == 0 {
                    write!(f, "{}{unit}", tenths / 10)
                } else {
                    write!(f, "{}.{}{unit}", tenths / 10, tenths % 10)
                };
            }
        }

        write!(f, "{}B", self.0)
    }
}

impl fmt::Display for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", f64::from(self.0) / 1000.0)
    }
}
