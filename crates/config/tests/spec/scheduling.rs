//! `resources.gpu`, `placement.strategy` and `[service.autoscale]`.

use orca_model::resource::{GpuRequest, GpuVendor, Memory};
use orca_model::spec::change::change;
use orca_model::spec::{PlacementStrategy, Service};

use crate::project;

const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\ndomain = \"example.com\"\n";
const WORKER: &str = "[[service]]\nname = \"worker\"\nimage = \"worker:1\"\n";
const MODULE: &str = "[[service]]\nname = \"api\"\nmodule = \"./api.wasm\"\n";
const JOB: &str = "[[job]]\nname = \"train\"\nimage = \"train:1\"\n";

fn web(keys: &str) -> Service {
    project(&format!("{WEB}{keys}")).expect("a valid file").services.into_values().next().expect("a service")
}

#[test]
fn the_keys_are_read() {
    let gpu = web("resources.gpu = { count = 2, vendor = \"amd\", vram_min = \"16Gi\" }");
    let request = GpuRequest { count: 2, vendor: Some(GpuVendor::Amd), vram_min: Some(Memory(16 << 30)) };
    assert_eq!(gpu.resources.gpu, Some(request));
    assert_eq!(web("resources.gpu = {}").resources.gpu, Some(GpuRequest { count: 1, vendor: None, vram_min: None }));
    let packed = web("resources.cpu = 1\nplacement.strategy = \"binpack\"");
    assert_eq!(packed.placement.strategy, PlacementStrategy::Binpack);
    let scaled = web("replicas = \"auto\"\nautoscale = { min = 2, max = 9, cpu = 150 }");
    assert_eq!((scaled.replicas, scaled.replicas_max()), (2, 9));

    assert_eq!(web("placement.strategy = \"spread\""), web(""));
}

#[test]
fn each_mistake_is_reported_once() {
    for (service_header, keys, cause) in [
        (WEB, "resources.gpu = 1", "expected a table"),
        (WEB, "resources.gpu.count = 0", "out of range: 1 to 16"),
        (WEB, "resources.gpu.vendor = \"intel\"", "is not one of \"nvidia\", \"amd\""),
        (MODULE, "resources.gpu.count = 1", "a module cannot use a GPU"),
        (WEB, "placement.strategy = \"binpack\"", "needs a reservation"),
        (WEB, "replicas = \"auto\"", "needs `[service.autoscale]`"),
        (WEB, "replicas = 2\nautoscale = { max = 3, cpu = 70 }", "not both"),
        (WEB, "autoscale = { cpu = 70 }", "has no `max`"),
        (WEB, "autoscale = { max = 3 }", "has no target"),
        (WEB, "autoscale = { max = 3, cpu = \"high\" }", "expected a whole number"),
        (WEB, "autoscale = { min = 0, max = 3, cpu = 70 }", "out of range: 1 to 500"),
        (WEB, "autoscale = { min = 4, max = 3, cpu = 70 }", "out of range: 4 to 500"),
        (WEB, "autoscale = { max = 3, requests_per_second = 0 }", "at least 1"),
        (WEB, "autoscale = { max = 3, cpu = 70, scale_down_after_secs = 9999 }", "out of range"),
        (WEB, "resources.cpu = 1\nautoscale = { max = 3, cpu = 100 }", "1 to 90 percent of `resources.cpu`"),
        (WEB, "autoscale = { max = 3, cpu = 70 }\nvolume = [{ name = \"d\", path = \"/d\" }]", "cannot share a volume"),
        (WORKER, "autoscale = { max = 3, requests_per_second = 10 }", "no requests are routed"),
        (MODULE, "autoscale = { max = 3, cpu = 70 }", "cannot be scaled by its CPU use"),
        (JOB, "autoscale = { max = 3, cpu = 70 }", "a job cannot have `autoscale`"),
    ] {
        let problems = project(&format!("{service_header}{keys}")).unwrap_err();
        let [problem] = problems.as_slice() else { panic!("{keys}\n{problems:?}") };
        assert!(problem.message.contains(cause), "{keys}\n{problem:?}");
    }
}

#[test]
fn a_gpu_change_replaces_replicas_but_autoscale_and_strategy_changes_do_not() {
    let scaled = "autoscale = { max = 5, cpu = 70 }";
    for (old, new, expected, replaces) in [
        ("", "resources.gpu.vendor = \"nvidia\"", "gpu none -> 1 NVIDIA GPU", true),
        ("replicas = 3", scaled, "autoscale 3 replicas -> 1 to 5 replicas at 70% CPU", false),
        (
            scaled,
            "autoscale = { max = 5, cpu = 70, scale_down_after_secs = 60 }",
            "scale_down_after 300s -> 60s",
            false,
        ),
        (
            "resources.cpu = 1",
            "resources.cpu = 1\nplacement.strategy = \"binpack\"",
            "placement strategy spread -> binpack",
            false,
        ),
    ] {
        let change = change(&web(old), &web(new));
        assert_eq!((change.describe(), change.needs_new_replicas()), (vec![expected.to_owned()], replaces));
    }
}
