//! The GPUs of a node, a replica's request for them, and the choice of devices. A device is assigned to one replica as a
//! whole, and the assignment is part of the replica's placement.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::collections::StableSort as _;
use crate::human::count;
use crate::resource::{GpuRequest, GpuVendor, Memory};

/// Identifies a GPU on its node, also after a reboot: the UUID of an NVIDIA device, or the PCI address of an AMD device.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GpuId(pub String);

/// A GPU of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Gpu {
    /// The UUID of an NVIDIA device, or the PCI address of an AMD device.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub id: GpuId,
    /// `nvidia` or `amd`.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    pub vendor: GpuVendor,
    pub model: String,
    /// The total video memory in bytes; null if the driver does not report it.
    pub vram: Option<Memory>,
}

/// Why the GPUs of a node do not satisfy a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuShortage {
    #[serde(rename = "wanted")]
    pub required: GpuRequest,
    pub total: usize,
    /// The devices that match the request, assigned or not.
    pub matching: usize,
    /// The matching devices that are not assigned.
    pub free: usize,
    /// The largest video memory among the devices of the requested vendor.
    pub vram_max: Option<Memory>,
}

impl GpuId {
    /// An NVIDIA UUID has 40 characters. The limit bounds the size of a desired state.
    pub const LENGTH_MAX: usize = 64;
}

impl GpuRequest {
    /// Chooses unassigned devices of one vendor. The smallest suitable ones are taken, which leaves the larger ones to
    /// requests that need them.
    pub fn select<'a>(&self, gpus: &'a [Gpu], is_free: impl Fn(&GpuId) -> bool) -> Result<Vec<&'a GpuId>, GpuShortage> {
        let mut free =
            GpuVendor::ALL.map(|vendor| Vec::from_iter(self.matching(gpus, vendor).filter(|gpu| is_free(&gpu.id))));
        for devices in &mut free {
            devices.stable_sort_by_key(|gpu| gpu.vram);
        }

        let sufficient = free.iter().filter_map(|devices| devices.get(..self.count as usize));
        if let Some(chosen) = sufficient.min_by_key(|devices| devices.last().map(|gpu| gpu.vram)) {
            return Ok(chosen.iter().copied().map(|gpu| &gpu.id).collect());
        }

        Err(GpuShortage {
            required: *self,
            total: gpus.len(),
            matching: GpuVendor::ALL.into_iter().map(|vendor| self.matching(gpus, vendor).count()).max().unwrap_or(0),
            free: free.iter().map(Vec::len).max().unwrap_or(0),
            vram_max: gpus.iter().filter(|gpu| self.accepts_vendor(gpu)).filter_map(|gpu| gpu.vram).max(),
        })
    }

    /// The devices of this vendor that match the request, assigned or not.
    fn matching<'a>(&self, gpus: &'a [Gpu], vendor: GpuVendor) -> impl Iterator<Item = &'a Gpu> {
        gpus.iter().filter(move |gpu| gpu.vendor == vendor && self.matches(gpu))
    }

    fn matches(&self, gpu: &Gpu) -> bool {
        self.accepts_vendor(gpu) && gpu.vram >= self.vram_min
    }

    fn accepts_vendor(&self, gpu: &Gpu) -> bool {
        self.vendor.is_none_or(|vendor| vendor == gpu.vendor)
    }
}

impl GpuShortage {
    /// Whether the node would satisfy the request if its devices were not assigned.
    pub fn is_in_use(&self) -> bool {
        self.matching >= self.required.count as usize
    }
}

impl fmt::Display for GpuId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vram {
            Some(vram) => write!(f, "{} ({}Mi)", self.model, vram.0 >> 20),
            None => f.write_str(&self.model),
        }
    }
}

impl fmt::Display for GpuRequest {
    /// Video memory is not rounded to `Gi`, because a device often has slightly less than its nominal size.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self.vendor {
            Some(GpuVendor::Nvidia) => "NVIDIA GPU",
            Some(GpuVendor::Amd) => "AMD GPU",
            None => "GPU",
        };
        f.write_str(&count(self.count, noun))?;
        self.vram_min.map_or(Ok(()), |vram| write!(f, " with at least {}Mi", vram.0.div_ceil(1 << 20)))
    }
}

impl fmt::Display for GpuShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GpuShortage { required, total, matching, free, vram_max } = *self;
        if total == 0 {
            return f.write_str("it has no GPU");
        }
        if self.is_in_use() {
            return write!(f, "{required} needed, {free} of {matching} unassigned");
        }
        write!(f, "{required} needed, {matching} of {total} suitable")?;
        let too_small = vram_max.filter(|_| vram_max < required.vram_min);
        too_small.map_or(Ok(()), |vram| write!(f, "; the largest has {}Mi", vram.0 >> 20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu(id: &str, vendor: GpuVendor, mebibytes: Option<u64>) -> Gpu {
        let vram = mebibytes.map(|mebibytes| Memory(mebibytes << 20));
        Gpu { id: GpuId(id.to_owned()), vendor, model: "model".to_owned(), vram }
    }

    /// The chosen IDs, or the shortage.
    fn select(count: u32, vendor: Option<GpuVendor>, gibibytes: Option<u64>, assigned: &[&str]) -> String {
        let gpus = [
            gpu("large", GpuVendor::Nvidia, Some(24_564)),
            gpu("small", GpuVendor::Nvidia, Some(8_192)),
            gpu("unknown", GpuVendor::Nvidia, None),
            gpu("amd", GpuVendor::Amd, Some(16_384)),
        ];
        let request = GpuRequest { count, vendor, vram_min: gibibytes.map(|gibibytes| Memory(gibibytes << 30)) };
        match request.select(&gpus, |id| !assigned.contains(&id.0.as_str())) {
            Ok(chosen) => chosen.iter().map(|id| id.0.as_str()).collect::<Vec<_>>().join(" "),
            Err(shortage) => shortage.to_string(),
        }
    }

    #[test]
    fn the_smallest_suitable_devices_of_one_vendor_are_chosen() {
        assert_eq!(select(1, None, Some(4), &[]), "small");
        assert_eq!(select(1, None, Some(4), &["small"]), "amd");
        assert_eq!(select(2, None, Some(4), &[]), "small large");
        assert_eq!(select(1, Some(GpuVendor::Nvidia), Some(10), &[]), "large");
        assert_eq!(select(1, None, None, &[]), "unknown");
    }

    #[test]
    fn a_shortage_distinguishes_assigned_from_unsuitable_devices() {
        assert_eq!(select(2, None, Some(4), &["small"]), "2 GPUs with at least 4096Mi needed, 1 of 2 unassigned");
        assert_eq!(select(2, Some(GpuVendor::Amd), None, &[]), "2 AMD GPUs needed, 1 of 4 suitable");
        assert_eq!(
            select(1, None, Some(24), &[]),
            "1 GPU with at least 24576Mi needed, 0 of 4 suitable; the largest has 24564Mi"
        );
        let any = GpuRequest { count: 1, vendor: None, vram_min: None };
        assert_eq!(any.select(&[], |_| true).unwrap_err().to_string(), "it has no GPU");
    }
}
