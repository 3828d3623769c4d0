//! The conversion of GPU requests.

use crate::support::{MemoryFiles, converted, import_text};

fn file(keys: &str) -> String {
    format!("services:\n  model:\n    image: a\n    {keys}\n")
}

fn file_with_reservation(devices: &str) -> String {
    file(&format!("deploy: {{resources: {{reservations: {{devices: [{devices}]}}}}}}"))
}

#[test]
fn gpu_requests_become_resources_and_each_difference_is_noted() {
    for (file, gpu, note) in [
        (
            file_with_reservation("{driver: nvidia, count: 2, capabilities: [gpu]}"),
            "count = 2, vendor = \"nvidia\"",
            None,
        ),
        (file_with_reservation("{count: 1, capabilities: [gpu]}"), "count = 1", None),
        (file_with_reservation("{count: 1, capabilities: [compute, utility]}"), "count = 1, vendor = \"nvidia\"", None),
        (file_with_reservation("{count: all, capabilities: [gpu]}"), "count = 1", Some("all GPUs are imported as one")),
        (
            file_with_reservation("{device_ids: ['0', '3'], capabilities: [gpu]}"),
            "count = 2",
            Some("only their number"),
        ),
        (
            file_with_reservation("{driver: cdi, device_ids: ['amd.com/gpu=0'], capabilities: [gpu]}"),
            "count = 1, vendor = \"amd\"",
            Some("only their number"),
        ),
        (
            file_with_reservation("{count: 1, capabilities: [gpu, video]}"),
            "count = 1, vendor = \"nvidia\"",
            Some("NVIDIA_DRIVER_CAPABILITIES"),
        ),
        (file("gpus: all"), "count = 1", Some("all GPUs are imported as one")),
        (file("gpus: [{driver: nvidia, count: 2}]"), "count = 2, vendor = \"nvidia\"", None),
    ] {
        let (text, notes) = converted(&file);
        assert!(text.contains(&format!("resources = {{ gpu = {{ {gpu} }} }}")), "{file}\n{text}");
        assert!(note.map_or(!notes.contains("GPU"), |note| notes.contains(note)), "{file}\n{notes}");
    }
}

#[test]
fn other_devices_are_noted_and_invalid_requests_are_refused() {
    let (text, notes) = converted(&file_with_reservation("{count: 1, capabilities: [tpu]}"));
    assert!(!text.contains("gpu =") && notes.contains("only NVIDIA and AMD GPUs"), "{text}\n{notes}");
    for (file, cause) in [
        (file_with_reservation("{count: many, capabilities: [gpu]}"), "`many` is not a number of GPUs"),
        (file_with_reservation("{count: 1, device_ids: ['0'], capabilities: [gpu]}"), "not both"),
        (file_with_reservation("gpu"), "expected a mapping"),
        (file("gpus: 2"), "expected a list of device requests"),
    ] {
        let problems = import_text(&file, &MemoryFiles::default()).unwrap_err();
        assert!(problems[0].message.contains(cause), "{file}\n{problems:?}");
    }
}
