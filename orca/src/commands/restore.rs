//! `snapshot restore`: creates a server from a snapshot of the cluster state.

use std::path::Path;
use std::process::ExitCode;

use orca_client::commands::exit_success;
use orca_client::commands::storage::recovery_file;
use orca_client::exit::{Exit, Failure};
use orca_client::host::{ServerArgs, SnapshotRestoreArgs};
use orca_client::output::Output;
use orca_client::output::text::{Text, TextStyle};
use orca_client::time;
use orca_control::restore::{self as restoring, RestoreInput, RestoreSummary};
use orca_model::backup::incarnation::RestoreKind;
use orca_model::collections::SortedSet;
use orca_model::human::count;
use orca_model::id::ServiceName;
use serde::Serialize;

use crate::daemon::{control_config, data_dir, general_failure, isolation};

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
        local_images: &'a SortedSet<String>,
        images_without_backup: &'a SortedSet<String>,
    }

    let SnapshotRestoreArgs { file, recovery_file, rehearsal, server } = args;
    let snapshot = std::fs::read(file).map_err(|error| {
        Failure::invalid_input(format!("{} cannot be read", file.display())).with_cause(error.to_string())
    })?;

    let data_dir = server.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    let _lock = data_dir::lock(&data_dir)?;
    let recovery_file = recovery_file.as_deref().map(recovery_file::read).transpose()?;
    let kind = if *rehearsal { RestoreKind::Rehearsal } else { RestoreKind::Snapshot };
    let input =
        RestoreInput { snapshot: &snapshot, kind, recovery_file: recovery_file.as_ref(), is_from_repository: false };

    if *rehearsal {
        isolation::check_spare_machine(&data_dir)?;
        restoring::read_state(&control_config(server, &data_dir)?, input).map_err(|error| general_failure(&error))?;
        output.confirm("Block the outgoing connections of this whole machine until `orca uninstall --purge`?")?;
        isolation::install(&data_dir, Vec::new())?;
    }
    let restored = Box::pin(create_server(server, &data_dir, input)).await?;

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
                images_without_backup: &restored.images_without_backup,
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
    for image in restored.local_images.difference(&restored.images_without_backup) {
        lines.push(format!("Image {image} is loaded from the backup repository when its service starts."));
    }
    for image in &restored.images_without_backup {
        lines.push(format!(
            "Image {image} is in no registry and no recorded backup: build, push or load it, then run `orca deploy`."
        ));
    }
    if !restored.without_data.is_empty() {
        lines.push(
            "These services are waiting for their volumes. Intact volumes are adopted when their machines join; \
             then restore the others:"
                .to_owned(),
        );
        lines.extend(restored.without_data.iter().map(|service| format!("  orca backup restore {service} --if-lost")));
    }
    if !restored.public_addresses.is_empty() {
        let addresses = restored.public_addresses.join(", ");
        lines.push(format!(
            "When it starts, this cluster takes over {addresses}. If the original still runs, do not start it: restore \
             with --rehearsal instead."
        ));
    }
    if !restored.nodes.is_empty() && !rehearsal {
        let nodes = restored.nodes.join(", ");
        lines.push(format!("These machines must join the cluster again, with empty data directories: {nodes}"));
    }
    lines.into_iter().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
    exit_success()
}

/// Writes the store and the identity of the restored server. The caller holds the lock of the data directory.
pub async fn create_server(
    server: &ServerArgs,
    data_dir: &Path,
    input: RestoreInput<'_>,
) -> Result<RestoreSummary, Failure> {
    if isolation::is_isolated(data_dir) && input.kind != RestoreKind::Rehearsal {
        return Err(Failure::new(Exit::Conflict, "this machine is isolated for a rehearsal")
            .with_fix("pass --rehearsal, or end the isolation with `orca uninstall --purge`"));
    }

    let config = control_config(server, data_dir)?;
    let restored = restoring::restore(&config, input, time::now()).await.map_err(|error| general_failure(&error))?;

    // The file marks a server whose sealing key decrypts the secrets, and must be moved out of the data directory.
    if input.recovery_file.is_some() {
        data_dir::write_listen_address(data_dir, config.listen_quic).map_err(|error| general_failure(&error))?;
    }
    Ok(restored)
}
