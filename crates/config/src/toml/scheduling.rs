//! Reads `resources.gpu`, `replicas` and `[service.autoscale]`.

use orca_model::autoscale::Autoscale;
use orca_model::resource::{GpuRequest, GpuVendor};

use super::table::Table;
use super::value::memory_size;

pub(super) fn gpu(resources: &mut Table<'_>) -> Option<GpuRequest> {
    let item = resources.get("gpu")?;
    if !item.value.is_table() {
        item.report_wrong_type("a table", Some("for example `gpu = { count = 1 }`".to_owned()));
        return None;
    }

    Some(resources.table("gpu", |gpu| {
        let vendor = gpu.get("vendor").and_then(|item| item.word(&GpuVendor::ALL.map(GpuVendor::name)));
        GpuRequest {
            count: gpu.count("count").unwrap_or(1),
            vendor: GpuVendor::ALL.into_iter().find(|known| Some(known.name()) == vendor),
            vram_min: gpu.get("vram_min").and_then(|item| memory_size(&item)),
        }
    }))
}

pub(super) fn autoscale(table: &mut Table<'_>) -> Option<Autoscale> {
    table.table("autoscale", |scale| {
        if !scale.is_present() {
            return None;
        }

        let min = scale.count("min").unwrap_or(1);
        if scale.get("max").is_none() {
            scale.report_missing("max", "`autoscale` has no `max`", "add the largest number of replicas: `max = 10`");
        }

        Some(Autoscale {
            min,
            max: scale.count("max").unwrap_or(min),
            cpu: scale.count("cpu"),
            requests_per_second: scale.count("requests_per_second"),
            scale_up_after: scale.seconds("scale_up_after_secs").unwrap_or(Autoscale::SCALE_UP_AFTER),
            scale_down_after: scale.seconds("scale_down_after_secs").unwrap_or(Autoscale::SCALE_DOWN_AFTER),
        })
    })
}

/// Reads the replica count. With autoscaling, this is the count of the first deploy.
pub(super) fn replicas(table: &mut Table<'_>, autoscale: Option<&Autoscale>) -> u32 {
    let default = autoscale.map_or(1, |autoscale| autoscale.min);
    let Some(item) = table.get("replicas") else { return default };
    match (item.value.as_str() == Some("auto"), table.get("autoscale").is_some()) {
        (false, false) => return item.count().unwrap_or(default),
        (true, true) => {}
        (true, false) => item.report_invalid(
            "replicas = \"auto\" needs `[service.autoscale]`",
            Some("add `autoscale = { max = 10, cpu = 70 }`, or specify a number"),
        ),
        (false, true) => item.report_conflict(
            "a service can have a number of `replicas` or `autoscale`, not both",
            "remove `replicas`; `autoscale.min` is the smallest count",
        ),
    }

    default
}
