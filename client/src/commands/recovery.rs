//! `backup recover`: rebuilds a lost cluster on new machines, from its backup repository and its recovery file.
//!
//! The machines are set up as by `orca node add`, except that the first one restores the state from the repository. The
//! keys reach it on the standard input of SSH. No progress is stored on this machine: after a failure, the same command
//! finds the remaining steps on the hosts and in the cluster.

pub mod lost_node;
mod nodes;
mod original;
mod plan;
mod readiness;
mod services;
mod volumes;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::backup::state::StateBackup;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::collections::SortedMap;
use orca_model::state::NodeRole;
use serde::Serialize;

use self::nodes::Recovery;
use self::plan::Assignment;
use self::readiness::Readiness;
use crate::commands::exit_success;
use crate::commands::node::add::arguments::{NodeAddArgs, SetupArgs};
use crate::commands::node::add::plan::{Host, HostPlan, Membership};
use crate::commands::node::add::{self, Machine};
use crate::commands::storage::recovery_file;
use crate::context::check_name;
use crate::exit::{Exit, Failure};
use crate::host::recovery::{BackupContents, SelectedBackup};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::ssh::Destination;
use crate::time;

/// The interval between the requests of a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Args)]
pub struct BackupRecoverArgs {
    /// New machines, each as [NAME=][USER@]HOST[:PORT]. NAME selects the node that it replaces. The first must be able
    /// to read the repository
    #[arg(required = true, value_name = "HOST")]
    pub hosts: Vec<Destination>,
    /// File from `orca backup key --recovery-file`
    #[arg(long, value_name = "FILE")]
    pub recovery_file: PathBuf,
    /// ID of the backup of the cluster state, or a prefix of it [default: the latest backup]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Create an isolated copy that runs no schedules and only reads the backups. It blocks the outgoing connections of
    /// the machines
    #[arg(long)]
    pub rehearsal: bool,
    #[command(flatten)]
    pub setup: SetupArgs,
}

#[derive(Serialize)]
struct RecoveryReport<'a> {
    cluster: &'a str,
    context: Option<&'a str>,
    rehearsal: bool,
    state_backup: &'a StateBackup,
    /// The host of each node.
    nodes: SortedMap<&'a str, String>,
    /// The volumes that have returned in this run.
    restored: &'a [VolumeName],
}

/// `contains_server` is false for the client-only binary, which cannot be installed on a node.
pub async fn run(
    args: BackupRecoverArgs,
    contains_server: bool,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let file = recovery_file::read(&args.recovery_file)?;
    global.context.as_deref().map(check_name).transpose()?;
    if let Some(id) = args.snapshot.as_ref().filter(|id| !Snapshot::is_id(id)) {
        return Err(Failure::invalid_input(format!("`{id}` is not a valid backup ID prefix")));
    }

    let add_args = NodeAddArgs { hosts: args.hosts.clone(), setup: args.setup.clone(), ..NodeAddArgs::default() };
    let (hosts, connections) = Box::pin(add::connect(&args.hosts, &args.setup.ssh, output)).await?;
    let started = plan::started_recovery(&hosts, file.cluster_id, args.rehearsal)?;
    check_same_backup(started.as_ref(), args.snapshot.as_deref())?;
    add::plan::check_machines(&hosts, &add_args)?;

    let payloads = Box::pin(add::load_binaries(&hosts, None, &add_args, contains_server)).await?;
    let mut plans = add::plan_hosts(&hosts, None, &payloads, &add_args);
    for plan in plans.iter_mut().filter(|plan| plan.membership == Membership::Bootstrap) {
        plan.membership = Membership::Restore;
    }
    add::warn_if_unoptimized(&hosts, &plans, &payloads, output);
    confirm_installation(&hosts, &plans, args.rehearsal, output)?;

    let machines = hosts.iter().zip(connections).zip(plans);
    let machines = machines.map(|((host, ssh), plan)| Machine { host: host.clone(), ssh, plan });
    let mut recovery = Recovery { machines: machines.collect(), file, args: &args, global, output };
    Box::pin(recovery.check_context()).await?;
    Box::pin(recovery.install_programs(&payloads)).await.map_err(add_retry_hint)?;

    let is_new = started.is_none();
    let SelectedBackup { contents, activity } = match started {
        Some(contents) => SelectedBackup { contents, activity: None },
        None => Box::pin(recovery.read_backup()).await?,
    };
    if let Some(activity) = &activity
        && let Some(warning) = original::check_stopped(&contents.cluster, activity, time::now())?
    {
        output.warn(&warning);
    }

    let assignments = plan::assign_nodes(&hosts, &contents);
    let unplaceable = plan::unplaceable_services(&hosts, &assignments, &contents);
    recovery.apply_assignments(&assignments)?;

    show_assignments(&hosts, &assignments, &contents, output);
    for (service, requirement) in &unplaceable {
        output.warn(&format!("{service} cannot be placed on these machines: it needs {requirement}"));
    }
    if is_new {
        let condition = if args.rehearsal { "" } else { " Its old machines must stay off." };
        output.confirm(&format!("Restore this cluster?{condition}"))?;
    }

    let cluster = Box::pin(recovery.create_cluster(&contents, &assignments)).await.map_err(add_retry_hint)?;
    let context = cluster.context();
    let readiness = Readiness { min_healthy: &contents.min_healthy, only: None };
    let restored = Box::pin(services::restore(&cluster, &unplaceable, readiness, global.timeout, output)).await;
    let restored = restored.map_err(|failure| {
        add_retry_hint(failure.with_see_also(format!("orca status --context {}", context.unwrap_or_default())))
    })?;
    if hosts.len() > 1 {
        Box::pin(services::rebalance(&cluster, readiness, global.timeout, output)).await.map_err(add_retry_hint)?;
    }

    let nodes = assignments.iter().zip(&hosts).map(|(node, host)| (node.name.as_str(), host.destination.to_string()));
    let report = RecoveryReport {
        cluster: &contents.cluster,
        context,
        rehearsal: args.rehearsal,
        state_backup: &contents.backup,
        nodes: nodes.collect(),
        restored: &restored,
    };
    show_result(&report, output);
    exit_success()
}

fn check_same_backup(started: Option<&BackupContents>, requested: Option<&str>) -> Result<(), Failure> {
    let Some((contents, _)) = started.zip(requested).filter(|(contents, id)| !contents.backup.id.starts_with(id))
    else {
        return Ok(());
    };

    let message = format!("these machines were already restored from backup {}", contents.backup.short_id());
    Err(Failure::new(Exit::Conflict, message).with_fix("omit --snapshot, or use other machines"))
}

fn confirm_installation(
    hosts: &[Host],
    plans: &[HostPlan],
    is_rehearsal: bool,
    output: &Output,
) -> Result<(), Failure> {
    if plans.iter().all(|plan| plan.steps().is_empty()) {
        return Ok(());
    }

    add::show_plan(hosts, plans, None, false, output);
    for (host, plan) in hosts.iter().zip(plans) {
        plan.warnings.iter().for_each(|warning| output.warn(&format!("{}: {warning}", host.destination)));
    }

    let isolation = if is_rehearsal { ", and block the outgoing connections of these machines" } else { "" };
    output.confirm(&format!("Apply the plan{isolation}?"))
}

fn add_retry_hint(failure: Failure) -> Failure {
    failure.with_fix("repeat this command to continue; it replaces no volume that has data")
}

fn show_assignments(hosts: &[Host], assignments: &[Assignment], contents: &BackupContents, output: &Output) {
    let BackupContents { cluster, backup, warnings, .. } = contents;
    warnings.iter().for_each(|warning| output.warn(warning));

    let at = time::format_date_time(backup.at, &output.screen(time::now()).zone);
    let mut text = format!("Cluster `{cluster}` as of {at} (backup {}):\n", backup.short_id());

    for (host, node) in hosts.iter().zip(assignments) {
        let role = match node.role {
            Some(NodeRole::Server) if node.is_witness => "witness",
            Some(NodeRole::Server) => "server",
            Some(NodeRole::Agent) => "agent",
            None => "new node",
        };
        let labels: String = node.labels.iter().map(|(key, value)| format!(", {key}={value}")).collect();
        text.push_str(&format!("  {} is {} ({role}{labels})\n", host.destination, node.name));
    }

    if (output.is_interactive && !output.assume_yes) || (!output.quiet && !output.json) {
        output.print_to_stderr(&text);
    }
}

fn show_result(report: &RecoveryReport<'_>, output: &Output) {
    if output.json {
        return output.print_json("recovery", report);
    }

    let cluster = report.cluster;
    let context = report.context.unwrap_or_default();
    if report.rehearsal {
        output.print(&format!("The rehearsal of cluster `{cluster}` is ready (context `{context}`).\n"));
        return;
    }

    output.print(&format!("Cluster `{cluster}` is recovered, and all its services are ready (context `{context}`).\n"));
    let next = "Next, point your DNS records to the new machines, revoke the tokens that were stored on the lost ones \
                (`orca token revoke admin`), and run `orca backup create`.";
    output.print_notice(&Text::styled(TextStyle::Dim, next));
}
