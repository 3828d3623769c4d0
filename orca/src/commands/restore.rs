//! `snapshot restore`: creates a server from a snapshot of the cluster state.

use std::collections::BTreeSet;
use std::process::ExitCode;

use orca_client::commands::exit_success;
use orca_client::exit::{Exit, Failure};
use orca_client::host::SnapshotRestoreArgs;
use orca_client::output::Output;
use orca_client::output::text::{Text, TextStyle};
use orca_client::time;
use orca_model::human::count;
use orca_model::id::ServiceName;
use serde::Serialize;

use crate::daemon::{control_config, data_dir};

pub async fn restore(args: &SnapshotRestoreArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct RestoreOutput<'a> {
        cluster: &'a str,
        #[serde(rename = "services")]
        service_count: usize,
        #[serde(rename = "nodes")]
        nodes_to_rejoin: &'a [String],
        #[serde(rename = "without_data")]
        services_without_data: &'a [ServiceName],
        #[serde(rename = "without_module")]
        services_without_module: &'a [ServiceName],
        local_images: &'a BTreeSet<String>,
    }

    let SnapshotRestoreArgs { file, server } = args;
    let snapshot = std::fs::read(file).map_err(|error| {
        Failure::invalid_input(format!("{} cannot be read", file.display())).with_cause(error.to_string())
    })?;

    let data_dir = server.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    let _lock = data_dir::lock(&data_dir)?;
    let config = control_config(server, &data_dir)?;
    let restored = orca_control::bootstrap::restore::restore(&config, &snapshot, time::now()).await;
    let restored = restored.map_err(|error| Failure::from_error(Exit::General, &error))?;

    let cluster = restored.cluster.as_str();
    let services = restored.services;
    if output.json {
        let nodes = &restored.nodes;
        let without_data = &restored.without_data;
        output.print_json(
            "restored",
            &RestoreOutput {
                cluster,
                service_count: services,
                nodes_to_rejoin: nodes,
                services_without_data: without_data,
                services_without_module: &restored.without_module,
                local_images: &restored.local_images,
            },
        );
        return exit_success();
    }

    output.print(&format!(
        "Cluster `{cluster}` is restored in {}, with {}.\n",
        data_dir.display(),
        count(services as u64, "service")
    ));

    let mut lines = vec!["Start it with `orca server` or `orca install-service`, using the same arguments.".to_owned()];
    let modules = restored.without_module.iter();
    lines.extend(modules.map(|service| format!("The module of {service} is not in this file: deploy it again.")));
    let images = restored.local_images.iter();
    lines.extend(images.map(|image| format!("Image {image} is not in a registry: load or build it on every machine.")));
    if !restored.without_data.is_empty() {
        lines.push(
            "These services are waiting for their volumes. After the other machines have joined, run:".to_owned(),
        );
        lines.extend(restored.without_data.iter().map(|service| format!("  orca backup restore {service}")));
    }
    if !restored.nodes.is_empty() {
        let nodes = restored.nodes.join(", ");
        lines.push(format!("These machines must join the cluster again, with empty data directories: {nodes}"));
    }
    lines.into_iter().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
    exit_success()
}
