//! Converts the GPU requests of `gpus` and `deploy.resources.reservations.devices` to `resources.gpu`.

use orca_config::toml::Kind;

use crate::problem::printable;
use crate::reader::{NoteSeverity, Report};
use crate::write::Item;
use crate::yaml::{Entry, Node, Value};

/// The capabilities of NVIDIA's driver. Compose files often name them without `gpu`.
const NVIDIA_CAPABILITIES: [&str; 6] = ["compat32", "compute", "display", "graphics", "utility", "video"];
const ALL_GPUS_NOTE: &str =
    "a replica gets a fixed number of GPUs, so all GPUs are imported as one; set `count` in `resources.gpu`";
const DEVICE_IDS_NOTE: &str =
    "Orca chooses the devices, so only their number is imported; select them with `vram_min` or `placement`";

/// The GPUs that a service requests.
#[derive(Debug, Default)]
pub(super) struct Gpus {
    count: u64,
    vendor: Option<&'static str>,
}

impl Gpus {
    /// Reads `gpus`, which is `all` or a list of requests whose capability `gpu` is implicit.
    pub(super) fn read(entry: &Entry, key: &str, report: &mut Report) -> Gpus {
        if entry.node.text().is_some_and(|text| text.expanded() == "all") {
            report.note(NoteSeverity::Changed, key, entry.key_span, ALL_GPUS_NOTE);
            return Gpus { count: 1, vendor: None };
        }
        Gpus::read_list(entry, key, true, report)
    }

    /// Reads device reservations, which may also be for other devices.
    pub(super) fn read_reservations(entry: &Entry, key: &str, report: &mut Report) -> Gpus {
        Gpus::read_list(entry, key, false, report)
    }

    /// The value of `resources.gpu`, if any GPU is requested.
    pub(super) fn item(&self) -> Option<Item> {
        let vendor = self.vendor.map(|vendor| ("vendor".to_owned(), Item::text(vendor)));
        let entries = [("count".to_owned(), Item::Integer(self.count))].into_iter().chain(vendor);
        (self.count > 0).then(|| Item::Table(entries.collect()))
    }

    fn read_list(entry: &Entry, key: &str, is_gpu_implied: bool, report: &mut Report) -> Gpus {
        let mut gpus = Gpus::default();
        let Value::List(requests) = &entry.node.value else {
            report.expected(&entry.node, "a list of device requests");
            return gpus;
        };

        for request in requests {
            match request.map() {
                Some(_) => gpus.add(request, key, is_gpu_implied, report),
                None => report.expected(request, "a mapping"),
            }
        }
        gpus
    }

    fn add(&mut self, request: &Node, key: &str, is_gpu_implied: bool, report: &mut Report) {
        let capabilities = strings(request.get("capabilities"));
        let ids = strings(request.get("device_ids"));
        let is_nvidia = capabilities
            .iter()
            .any(|capability| NVIDIA_CAPABILITIES.contains(&capability.trim_start_matches("nvidia-")));
        let is_gpu = is_gpu_implied || capabilities.iter().any(|capability| capability == "gpu");

        let vendor = match strings(request.get("driver")).first().map(String::as_str) {
            Some("nvidia") => Some("nvidia"),
            Some("amd") => Some("amd"),
            Some("cdi") if all_have_prefix(&ids, "nvidia.com/gpu=") => Some("nvidia"),
            Some("cdi") if all_have_prefix(&ids, "amd.com/gpu=") => Some("amd"),
            None if is_nvidia => Some("nvidia"),
            None if is_gpu => None,
            Some(_) | None => {
                let text = "only NVIDIA and AMD GPUs can be reserved; list other devices in the service's `devices`";
                return report.note(NoteSeverity::ToDo, key, request.span, text);
            }
        };

        if vendor.zip(self.vendor).is_some_and(|(new, old)| new != old) {
            return report.note(
                NoteSeverity::ToDo,
                key,
                request.span,
                "a replica gets GPUs of one vendor; the first is imported",
            );
        }

        self.vendor = self.vendor.or(vendor);
        self.count = self.count.saturating_add(count(request, &ids, key, report));
        if request.get("options").is_some() {
            report.note(NoteSeverity::ToDo, key, request.span, "driver options are not supported");
        }

        if capabilities
            .iter()
            .any(|capability| !["gpu", "compute", "utility"].contains(&capability.trim_start_matches("nvidia-")))
        {
            let text = "driver capabilities are not imported; set NVIDIA_DRIVER_CAPABILITIES in `env`";
            report.note(NoteSeverity::ToDo, key, request.span, text);
        }
    }
}

/// The number of devices of one request. Without `count` and `device_ids`, it means all devices.
fn count(request: &Node, ids: &[String], key: &str, report: &mut Report) -> u64 {
    let count = strings(request.get("count"));
    match count.first().map(String::as_str) {
        Some(_) if !ids.is_empty() => {
            report.error(request.span, Kind::Conflict, "a request can have `count` or `device_ids`, not both", None);
            0
        }
        None if !ids.is_empty() && !ids.iter().any(|id| id.ends_with("all")) => {
            report.note(NoteSeverity::Changed, key, request.span, DEVICE_IDS_NOTE);
            ids.len() as u64
        }
        None | Some("all" | "-1") => {
            report.note(NoteSeverity::Changed, key, request.span, ALL_GPUS_NOTE);
            1
        }
        Some(text) => text.parse().unwrap_or_else(|_| {
            let message = format!("`{}` is not a number of GPUs or `all`", printable(text));
            report.error(request.span, Kind::Value, message, None);
            0
        }),
    }
}

/// The strings of a list, or a single one.
fn strings(node: Option<&Node>) -> Vec<String> {
    node.map(Node::strings).unwrap_or_default()
}

fn all_have_prefix(ids: &[String], prefix: &str) -> bool {
    !ids.is_empty() && ids.iter().all(|id| id.starts_with(prefix))
}
