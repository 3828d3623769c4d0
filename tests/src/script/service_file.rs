//! Expands the short service descriptions in scenarios to the TOML of a service file.

use std::fmt::Write as _;

/// Converts `web image=ok:1 replicas=2 strategy=rolling volume=data` to the text of a service file. ` ; ` separates
/// services.
pub(super) fn service_toml(words: &str) -> String {
    let mut words = words.split(' ');
    let name = words.next().unwrap_or_default();
    if let Some(name) = name.strip_prefix("job:") {
        return job_toml(name, words);
    }

    let mut keys = format!("[[service]]\nname = \"{name}\"\n");
    let mut deploy = String::new();
    let mut tables = String::new();
    let mut has_port = true;
    for word in words {
        let (key, value) = word.split_once('=').expect("key=value");
        let _ = match key {
            "image" | "domain" | "network" | "restart" => writeln!(keys, "{key} = \"{value}\""),
            // `./a.wasm`, or `./a.wasm@600` with its time-out.
            "module" => {
                has_port = false;
                let (path, seconds) = value.split_once('@').unwrap_or((value, "30"));
                writeln!(keys, "{key} = {{ path = \"{path}\", timeout_secs = {seconds} }}")
            }
            "cron" => writeln!(keys, "triggers = [\"cron:{}\"]", value.replace('_', " ")),
            "port" => {
                has_port = value != "none";
                Ok(())
            }
            "routes" => writeln!(keys, "{key} = {:?}", value.split(',').collect::<Vec<_>>()),
            "shared_paths" | "ephemeral_paths" => writeln!(keys, "{key} = [\"{value}\"]"),
            "replicas" | "exclusive" | "response_timeout_secs" => writeln!(keys, "{key} = {value}"),
            // A dependency, optionally with its condition: `db` or `db:started`.
            "needs" => match value.split_once(':') {
                None => writeln!(keys, "depends_on = [\"{value}\"]"),
                Some((other, condition)) => writeln!(keys, "depends_on = {{ {other} = \"{condition}\" }}"),
            },
            "release" => writeln!(tables, "[service.release]\ncommand = [\"{value}\"]"),
            "strategy" => writeln!(deploy, "{key} = \"{value}\""),
            "max_surge" | "max_unavailable" | "canary_weight" | "ready_timeout_secs" | "drain_timeout_secs" => {
                writeln!(deploy, "{key} = {value}")
            }
            "min_healthy_secs" => writeln!(deploy, "{key} = {value}"),
            "auto_promote_secs" => writeln!(deploy, "auto_promote = {{ after_secs = {value} }}"),
            "volume" => writeln!(tables, "[[service.volume]]\nname = \"{value}\"\npath = \"/data\""),
            "shared_volume" => {
                writeln!(tables, "[[service.volume]]\nname = \"{value}\"\npath = \"/data\"\nshared = true")
            }
            "host_path" => writeln!(tables, "[[service.volume]]\nhost = \"{value}\"\npath = \"/data\""),
            "read_only_host_path" => {
                writeln!(tables, "[[service.volume]]\nhost = \"{value}\"\npath = \"/data\"\nread_only = true")
            }
            "readiness" | "liveness" => writeln!(tables, "[service.{key}]\npath = \"{value}\"\ninterval_secs = 1"),
            "node" | "spread" => writeln!(tables, "[service.placement]\n{key} = \"{value}\""),
            // A required label: `disk:ssd`.
            "label" => writeln!(tables, "[service.placement.labels]\n{}\"", value.replace(':', " = \"")),
            "placement" => writeln!(tables, "[service.placement]\nstrategy = \"{value}\""),
            "gpus" => writeln!(tables, "[service.resources]\ngpu.count = {value}"),
            "memory" => writeln!(tables, "[service.resources]\nmemory = \"{value}\""),
            "cpu" => writeln!(tables, "[service.resources]\ncpu = {value}"),
            other => panic!("`{other}` is no word of a deploy"),
        };
    }

    if has_port {
        keys.push_str("port = 80\n");
    }
    format!("{keys}[service.deploy]\n{deploy}{tables}")
}

/// Converts a job to the text of a service file: `job:backup image=ok:1 command=fail cron=0_3_*_*_* retries=2`.
fn job_toml<'a>(name: &str, words: impl Iterator<Item = &'a str>) -> String {
    let mut keys = format!("[[job]]\nname = \"{name}\"\n");
    let mut tables = String::new();
    for word in words {
        let (key, value) = word.split_once('=').expect("key=value");
        let _ = match key {
            "image" => writeln!(keys, "{key} = \"{value}\""),
            "command" => writeln!(keys, "{key} = [\"{value}\"]"),
            "cron" => writeln!(keys, "schedule = \"{}\"", value.replace('_', " ")),
            "retries" | "timeout_secs" => writeln!(keys, "{key} = {value}"),
            "needs" => writeln!(keys, "depends_on = [\"{value}\"]"),
            "volume" => writeln!(tables, "[[job.volume]]\nname = \"{value}\"\npath = \"/data\""),
            "node" => writeln!(tables, "[job.placement]\n{key} = \"{value}\""),
            other => panic!("`{other}` is no word of a job"),
        };
    }

    keys + &tables
}
