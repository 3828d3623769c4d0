//! Gives a container its assigned GPUs.
//!
//! An NVIDIA device is requested by its CDI name if the engine knows that name, and otherwise from the engine's `nvidia`
//! driver. An AMD device needs only its device files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use bollard::models::{DeviceMapping, DeviceRequest, HostConfig};
use orca_model::collections::SortedSet;
use orca_model::gpu::GpuId;
use orca_model::report::replica::Cause;
use orca_model::resource::GpuVendor;
use serde_json::Value;

use crate::docker::{Containers, RESPONSE_TIMEOUT};
use crate::host::gpu::{HostGpus, discover};

/// The kind of the devices that `nvidia-ctk cdi generate` describes.
const NVIDIA_CDI_KIND: &str = "nvidia.com/gpu";

/// The part of a container's configuration that its GPUs need.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct GpuAccess {
    request: Option<DeviceRequest>,
    files: SortedSet<PathBuf>,
}

impl Containers<'_> {
    /// The devices are discovered again, because a container may be created before the first periodic discovery.
    pub(crate) async fn gpu_access(self, assigned: &[GpuId]) -> Result<GpuAccess, Cause> {
        if assigned.is_empty() {
            return Ok(GpuAccess::default());
        }
        let info =
            self.docker.api().get_json("/info", RESPONSE_TIMEOUT).await.map_err(|error| self.docker.cause(error))?;
        GpuAccess::for_devices(assigned, &discover().await, &info)
    }
}

impl GpuAccess {
    /// `info` is the engine's system information. It lists CDI devices from API version 1.50.
    fn for_devices(assigned: &[GpuId], host_gpus: &HostGpus, info: &Value) -> Result<GpuAccess, Cause> {
        let mut uuids = Vec::new();
        let mut files = SortedSet::new();
        for id in assigned {
            let Some(device) = host_gpus.devices.iter().find(|device| device.gpu.id == *id) else {
                let detail = host_gpus.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
                let reason = format!(
                    "its GPU {id} was not found on the node{detail}; repair the driver, or restart the service to assign \
                     another GPU"
                );
                return Err(Cause::Refused { reason });
            };
            match device.gpu.vendor {
                GpuVendor::Nvidia => uuids.push(id.to_string()),
                GpuVendor::Amd => files.extend(device.files.iter().cloned()),
            }
        }

        Ok(GpuAccess { request: (!uuids.is_empty()).then(|| nvidia_request(uuids, info)), files })
    }

    pub(crate) fn add_to(self, mut config: HostConfig) -> HostConfig {
        config.device_requests = self.request.map(|request| vec![request]);
        for file in self.files {
            // A process that is not root can open the file only as a member of its group.
            if let Some(group) = fs::metadata(&file).ok().map(|metadata| metadata.gid()).filter(|group| *group != 0) {
                config.group_add.get_or_insert_default().push(group.to_string());
            }

            let path = Some(file.to_string_lossy().into_owned());
            config.devices.get_or_insert_default().push(DeviceMapping {
                path_on_host: path.clone(),
                path_in_container: path,
                cgroup_permissions: Some("rw".to_owned()),
            });
        }
        config
    }
}

fn nvidia_request(uuids: Vec<String>, info: &Value) -> DeviceRequest {
    let names: Vec<String> = uuids.iter().map(|uuid| format!("{NVIDIA_CDI_KIND}={uuid}")).collect();
    if names.iter().all(|name| has_cdi_device(info, name)) {
        return DeviceRequest { driver: Some("cdi".to_owned()), device_ids: Some(names), ..Default::default() };
    }

    DeviceRequest {
        driver: Some("nvidia".to_owned()),
        device_ids: Some(uuids),
        // This matches `docker run --gpus`. The image's `NVIDIA_DRIVER_CAPABILITIES` selects the libraries.
        capabilities: Some(vec![vec!["gpu".to_owned()]]),
        ..Default::default()
    }
}

fn has_cdi_device(info: &Value, name: &str) -> bool {
    let mut devices = info["DiscoveredDevices"].as_array().into_iter().flatten();
    devices.any(|device| device["Source"] == "cdi" && device["ID"] == name)
}

#[cfg(test)]
mod tests {
    use orca_model::gpu::Gpu;
    use serde_json::json;

    use super::*;
    use crate::host::gpu::HostGpu;

    fn device(id: &str, vendor: GpuVendor, files: &[&str]) -> HostGpu {
        HostGpu {
            gpu: Gpu { id: GpuId(id.to_owned()), vendor, model: String::new(), vram: None },
            files: files.iter().map(PathBuf::from).collect(),
        }
    }

    /// The host configuration as the engine receives it.
    fn config(assigned: &[&str], info: &Value) -> Result<Value, Cause> {
        let devices = vec![
            device("GPU-a", GpuVendor::Nvidia, &[]),
            device("GPU-b", GpuVendor::Nvidia, &[]),
            device("0000:03:00.0", GpuVendor::Amd, &["/absent/kfd", "/absent/renderD128"]),
            device("0000:43:00.0", GpuVendor::Amd, &["/absent/kfd", "/absent/renderD129"]),
        ];

        let assigned: Vec<GpuId> = assigned.iter().map(|id| GpuId((*id).to_owned())).collect();
        let access = GpuAccess::for_devices(&assigned, &HostGpus { devices, error: None }, info)?;
        Ok(serde_json::to_value(access.add_to(HostConfig::default())).unwrap())
    }

    #[test]
    fn nvidia_devices_use_cdi_only_if_the_engine_lists_all_of_them() {
        let info = json!({"DiscoveredDevices": [{"Source": "cdi", "ID": "nvidia.com/gpu=GPU-a"}]});
        let cdi = json!([{"Driver": "cdi", "DeviceIDs": ["nvidia.com/gpu=GPU-a"]}]);
        assert_eq!(config(&["GPU-a"], &info).unwrap()["DeviceRequests"], cdi);
        let driver = json!([{"Driver": "nvidia", "DeviceIDs": ["GPU-a", "GPU-b"], "Capabilities": [["gpu"]]}]);
        for info in [info, json!({})] {
            assert_eq!(config(&["GPU-a", "GPU-b"], &info).unwrap()["DeviceRequests"], driver);
        }
    }

    #[test]
    fn amd_devices_get_their_render_nodes_and_one_compute_interface() {
        let config = config(&["0000:03:00.0", "0000:43:00.0"], &json!({})).unwrap();
        let paths = config["Devices"].as_array().unwrap().iter().map(|device| device["PathOnHost"].as_str().unwrap());
        assert_eq!(Vec::from_iter(paths), ["/absent/kfd", "/absent/renderD128", "/absent/renderD129"]);
        assert!(config["DeviceRequests"].is_null());
    }

    #[test]
    fn a_container_is_not_created_without_its_gpu() {
        let refused = config(&["GPU-c"], &json!({})).unwrap_err();
        assert!(matches!(&refused, Cause::Refused { reason } if reason.contains("GPU-c was not found")), "{refused:?}");
    }
}
