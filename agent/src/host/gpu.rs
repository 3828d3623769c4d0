//! Discovers the node's GPUs: NVIDIA devices with `nvidia-smi`, which every driver package has, and AMD devices in the
//! `amdgpu` driver's sysfs files. No vendor library is linked.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs, io};

use orca_model::collections::StableSort as _;
use orca_model::gpu::{Gpu, GpuId};
use orca_model::resource::{GpuVendor, Memory};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A driver that is installed or repaired later is noticed without a restart.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// Without persistence mode, `nvidia-smi` initializes each device, which takes seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const NVIDIA_SMI: &str = "nvidia-smi";
/// The name is last, because it may contain a comma. Without units, memory is in MiB.
const QUERY: [&str; 2] = ["--query-gpu=uuid,memory.total,name", "--format=csv,noheader,nounits"];
/// Keeps a report small, whatever a tool prints.
const TEXT_LENGTH_MAX: usize = 200;
/// The compute interface that all AMD devices share.
const KFD: &str = "/dev/kfd";

/// The usable GPUs of this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostGpus {
    pub devices: Vec<HostGpu>,
    /// Why devices may be missing.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostGpu {
    pub gpu: Gpu,
    /// The device files that a container needs. Empty for NVIDIA, whose toolkit adds them.
    pub files: Vec<PathBuf>,
}

/// Publishes the node's GPUs until it is dropped.
pub async fn monitor(sender: watch::Sender<HostGpus>) {
    loop {
        let gpus = discover().await;
        if let Some(error) = gpus.error.as_ref().filter(|_| gpus.error != sender.borrow().error) {
            tracing::warn!(error, "cannot list all GPUs");
        }
        sender.send_replace(gpus);
        sleep(DISCOVERY_INTERVAL).await;
    }
}

pub async fn discover() -> HostGpus {
    let mut gpus = discover_nvidia().await;
    // Reading a suspended device's attributes may block until it has resumed.
    let amd_gpus = orca_task::spawn_blocking(|| discover_amd(Path::new("/"))).await.unwrap_or_default();
    gpus.devices.extend(amd_gpus.devices);
    HostGpus { devices: gpus.devices, error: gpus.error.or(amd_gpus.error) }
}

async fn discover_nvidia() -> HostGpus {
    let mut command = Command::new(NVIDIA_SMI);
    command.args(QUERY).stdin(Stdio::null()).kill_on_drop(true);

    match timeout(QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => {
            let text = [output.stdout, output.stderr].join(&b'\n');
            parse_nvidia(&String::from_utf8_lossy(&text), output.status.success())
        }
        Ok(Err(error)) if is_not_installed(&error, &env::var_os("PATH").unwrap_or_default()) => HostGpus::default(),
        Ok(Err(error)) => discovery_failure(format!("cannot run {NVIDIA_SMI}: {error}")),
        Err(_) => discovery_failure(format!("{NVIDIA_SMI} did not finish within {} s", QUERY_TIMEOUT.as_secs())),
    }
}

fn discovery_failure(error: String) -> HostGpus {
    HostGpus { devices: Vec::new(), error: Some(error) }
}

/// The search for a missing program fails with "Permission denied" if `path` has an inaccessible directory.
fn is_not_installed(error: &io::Error, path: &OsStr) -> bool {
    error.kind() == io::ErrorKind::NotFound
        || env::split_paths(path).all(|directory| !directory.join(NVIDIA_SMI).exists())
}

/// Errors are printed among the devices, so that one faulty device does not hide the others.
fn parse_nvidia(output: &str, succeeded: bool) -> HostGpus {
    let mut gpus = HostGpus::default();
    let mut message = None;
    for line in output.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match parse_nvidia_device(line) {
            Some(gpu) => gpus.devices.push(HostGpu { gpu, files: Vec::new() }),
            None => message = message.or(Some(line)),
        }
    }

    if !succeeded || gpus.devices.is_empty() && message.is_some() {
        gpus.error = Some(format!("{NVIDIA_SMI}: {}", sanitize(message.unwrap_or("it failed without a message"))));
    }
    gpus
}

fn parse_nvidia_device(line: &str) -> Option<Gpu> {
    let mut fields = line.splitn(3, ',').map(str::trim);
    let uuid = fields.next()?;
    let mebibytes = fields.next()?;
    let name = fields.next()?;
    let is_uuid = uuid.strip_prefix("GPU-")?.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    (is_uuid && uuid.len() <= GpuId::LENGTH_MAX).then(|| Gpu {
        id: GpuId(uuid.to_owned()),
        vendor: GpuVendor::Nvidia,
        model: sanitize(name),
        // A device that shares the host's memory has `[N/A]`.
        vram: mebibytes.parse::<u64>().ok().and_then(|mebibytes| mebibytes.checked_mul(1 << 20)).map(Memory),
    })
}

/// The AMD devices of the file system at `root`.
fn discover_amd(root: &Path) -> HostGpus {
    let entries = fs::read_dir(root.join("sys/class/drm")).into_iter().flatten().flatten();
    let mut devices: Vec<HostGpu> = entries.filter_map(|entry| read_amd_device(&entry.path())).collect();
    devices.stable_sort_by(|a, b| a.gpu.id.cmp(&b.gpu.id));

    if !devices.is_empty() && !root.join(KFD.trim_start_matches('/')).exists() {
        let error = format!("AMD GPUs need {KFD}, which does not exist; install AMD's compute driver");
        return HostGpus { devices: Vec::new(), error: Some(error) };
    }
    HostGpus { devices, error: None }
}

/// `directory` is an entry of `/sys/class/drm`. Each device has one render node.
fn read_amd_device(directory: &Path) -> Option<HostGpu> {
    let node = directory.file_name()?.to_str().filter(|name| name.starts_with("renderD"))?;
    let read = |name: &str| Some(fs::read_to_string(directory.join("device").join(name)).ok()?.trim().to_owned());
    let uevent = read("uevent").filter(|text| text.lines().any(|line| line == "DRIVER=amdgpu"))?;
    let address = uevent.lines().find_map(|line| line.strip_prefix("PCI_SLOT_NAME="))?;

    // Only some server cards have a product name.
    let name = read("product_name").filter(|name| !name.is_empty());
    let model = name.unwrap_or_else(|| format!("AMD device {}", read("device").unwrap_or_default()));
    let gpu = Gpu {
        id: GpuId(address.to_owned()),
        vendor: GpuVendor::Amd,
        model: sanitize(&model),
        vram: read("mem_info_vram_total").and_then(|bytes| bytes.parse().ok()).map(Memory),
    };
    Some(HostGpu { gpu, files: vec![PathBuf::from(KFD), Path::new("/dev/dri").join(node)] })
}

fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_LENGTH_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const L4: &str = "GPU-0a1b2c3d-1111-2222-3333-444455556666, 23034, NVIDIA L4\n";

    fn describe(gpus: &HostGpus) -> Vec<String> {
        gpus.devices.iter().map(|device| format!("{} {}", device.gpu.id, device.gpu)).collect()
    }

    #[test]
    fn a_denied_search_is_an_error_only_if_the_program_exists() {
        let directory = tempfile::tempdir().unwrap();
        let denied = io::ErrorKind::PermissionDenied.into();
        assert!(is_not_installed(&denied, directory.path().as_os_str()));
        fs::write(directory.path().join(NVIDIA_SMI), "").unwrap();
        assert!(!is_not_installed(&denied, directory.path().as_os_str()));
    }

    #[test]
    fn nvidia_devices_are_read_with_or_without_their_memory() {
        let gpus = parse_nvidia(&format!("{L4}GPU-ff, [N/A], NVIDIA GB10, rev 2\n\n"), true);
        let expected = ["GPU-0a1b2c3d-1111-2222-3333-444455556666 NVIDIA L4 (23034Mi)", "GPU-ff NVIDIA GB10, rev 2"];
        assert_eq!(describe(&gpus), expected);
        assert_eq!(gpus.error, None);
    }

    #[test]
    fn an_error_of_nvidia_smi_is_reported_beside_the_working_devices() {
        let gpus = parse_nvidia(&format!("Unable to determine the device handle for GPU1\n{L4}"), false);
        assert_eq!(gpus.devices.len(), 1);
        assert_eq!(gpus.error.unwrap(), "nvidia-smi: Unable to determine the device handle for GPU1");
        for (output, succeeded) in [("No devices were found\n", false), ("", false), ("GPU-a b, 1, c\n", true)] {
            let gpus = parse_nvidia(output, succeeded);
            assert!(gpus.devices.is_empty() && gpus.error.is_some(), "{output}: {gpus:?}");
        }
    }

    #[test]
    fn amd_devices_are_the_render_nodes_of_amdgpu_and_need_the_compute_interface() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(discover_amd(root.path()), HostGpus::default());

        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (entry, file, text) in [
            ("card1", "uevent", "DRIVER=amdgpu\nPCI_SLOT_NAME=0000:43:00.0\n"),
            ("renderD128", "uevent", "DRIVER=i915\nPCI_SLOT_NAME=0000:00:02.0\n"),
            ("renderD129", "uevent", "DRIVER=amdgpu\nPCI_SLOT_NAME=0000:43:00.0\n"),
            ("renderD129", "product_name", "AMD Instinct MI210\n"),
            ("renderD129", "mem_info_vram_total", "68702699520\n"),
            ("renderD130", "uevent", "DRIVER=amdgpu\nPCI_SLOT_NAME=0000:03:00.0\n"),
            ("renderD130", "device", "0x744c\n"),
        ] {
            write(&format!("sys/class/drm/{entry}/device/{file}"), text);
        }
        let gpus = discover_amd(root.path());
        assert!(gpus.devices.is_empty() && gpus.error.is_some_and(|error| error.contains(KFD)));

        write("dev/kfd", "");
        let gpus = discover_amd(root.path());
        assert_eq!(describe(&gpus), ["0000:03:00.0 AMD device 0x744c", "0000:43:00.0 AMD Instinct MI210 (65520Mi)"]);
        assert_eq!(gpus.devices[1].files, [Path::new(KFD), Path::new("/dev/dri/renderD129")]);
    }
}
