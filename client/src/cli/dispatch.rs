//! Calls the function that executes a parsed command.

use std::process::ExitCode;

use super::{BackupSubcommand, ClientCommand};
use crate::commands::client::{completions, context, man, relay, update, version};
use crate::commands::diagnostics::{ask, doctor};
use crate::commands::integrations::{notifications, webhooks};
use crate::commands::node::{NodeCommand, add, dataplane, rebalance};
use crate::commands::project::import::ImportCommand;
use crate::commands::project::{deploy, import, init, preview};
use crate::commands::security::{bans, certs, secrets, token};
use crate::commands::service::{
    change, copy, domain, events, exec, export, job, logs, maintenance, outdated, proxy, status,
};
use crate::commands::storage::backup::{BackupCommand, BackupRestoreArgs};
use crate::commands::storage::snapshot::SnapshotCommand;
use crate::commands::storage::{backup, disk_usage, operation, snapshot, standby, volume};
use crate::commands::{image, mcp, node, project, recovery, tui, web};
use crate::exit::Failure;
use crate::host::{Host, HostCommand};
use crate::options::GlobalOptions;
use crate::output::Output;

/// Runs a client command on the runtime of the caller.
pub async fn run(
    command: ClientCommand,
    host: &dyn Host,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    match command {
        ClientCommand::Init(args) => init::run(&args, output),
        ClientCommand::Import { command: ImportCommand::Compose(args) } => import::import_compose(args, output),
        ClientCommand::Deploy(args) => deploy::run(args, global, output).await,
        ClientCommand::Plan(args) => deploy::plan(args, global, output).await,
        ClientCommand::Push(args) => Box::pin(image::push(&args, global, output)).await,
        ClientCommand::Cleanup(args) => image::cleanup(&args, global, output).await,
        ClientCommand::Redeploy(args) => change::redeploy(args, global, output).await,
        ClientCommand::Df(args) => disk_usage::run(args, global, output).await,
        ClientCommand::Outdated(args) => outdated::run(args, global, output).await,
        ClientCommand::Scale(args) => change::scale(args, global, output).await,
        ClientCommand::Stop(args) => change::stop(args, global, output).await,
        ClientCommand::Start(args) => change::start(args, global, output).await,
        ClientCommand::Domain { command } => domain::run(command, global, output).await,
        ClientCommand::Maintenance { command } => maintenance::run(command, global, output).await,
        ClientCommand::Restart(args) => change::restart(args, global, output).await,
        ClientCommand::Rm(args) => change::remove(args, global, output).await,
        ClientCommand::Promote(args) => change::promote(args, global, output).await,
        ClientCommand::Rollback(args) => change::rollback(args, global, output).await,
        ClientCommand::Status(args) => status::status(args, global, output).await,
        ClientCommand::Ps(args) => status::ps(args, global, output).await,
        ClientCommand::Nodes => node::list(global, output).await,
        ClientCommand::Node { command: NodeCommand::Add(args) } => {
            Box::pin(add::run(*args, host.contains_server(), global, output)).await
        }
        ClientCommand::Node { command: NodeCommand::Rm(args) } => node::remove(args, global, output).await,
        ClientCommand::Drain(args) => node::drain(args, global, output).await,
        ClientCommand::Undrain(args) => node::undrain(&args, global, output).await,
        ClientCommand::Recover(args) => host.run(HostCommand::Recover(args), output).await,
        ClientCommand::Rebalance(args) => rebalance::run(&args, global, output).await,
        ClientCommand::Dataplane { command } => dataplane::run(command, host, global, output).await,
        ClientCommand::Snapshot { command: SnapshotCommand::Save(args) } => snapshot::save(&args, global, output).await,
        ClientCommand::Snapshot { command: SnapshotCommand::Restore(args) } => {
            host.run(HostCommand::RestoreSnapshot(Box::new(args)), output).await
        }
        ClientCommand::Backup { command: BackupSubcommand::Cluster(command) } => match command {
            BackupCommand::Restore(BackupRestoreArgs { lost_node: Some(node), .. }) => {
                Box::pin(recovery::lost_node::run(&node, global, output)).await
            }
            command => backup::run(command, global, output).await,
        },
        ClientCommand::Backup { command: BackupSubcommand::Recover(args) } => {
            Box::pin(recovery::run(args, host.contains_server(), global, output)).await
        }
        ClientCommand::Volume { command } => volume::run(command, global, output).await,
        ClientCommand::Standby { command } => Box::pin(standby::run(command, global, output)).await,
        ClientCommand::Operation { command } => operation::run(command, global, output).await,
        ClientCommand::Top(args) => status::top(args, global, output).await,
        ClientCommand::Why(args) => status::why(args, global, output).await,
        ClientCommand::Ask(args) => ask::ask(args, global, output).await,
        ClientCommand::Generate(args) => ask::generate(args, global, output).await,
        ClientCommand::History(args) => status::history(args, global, output).await,
        ClientCommand::Export(args) => Box::pin(export::run(args, global, output)).await,
        ClientCommand::Logs(args) => Box::pin(logs::logs(args, global, output)).await,
        ClientCommand::Events(args) => events::events(args, global, output).await,
        ClientCommand::Cp(args) => Box::pin(copy::run(&args, global, output)).await,
        ClientCommand::Relay => relay::run().await,
        ClientCommand::Exec(args) => exec::run(args, global).await,
        ClientCommand::Proxy(args) => proxy::run(args, global, output).await,
        ClientCommand::Ls => project::list(global, output).await,
        ClientCommand::Down(args) => project::down(args, global, output).await,
        ClientCommand::Job { command } => job::run(command, global, output).await,
        ClientCommand::Run(args) => job::run_command(args, global, output).await,
        ClientCommand::Env { command } => preview::run(command, global, output).await,
        ClientCommand::Secrets { command } => secrets::run(command, global, output).await,
        ClientCommand::Token { command } => token::run(command, global, output).await,
        ClientCommand::Certs { command } => certs::run(command, global, output).await,
        ClientCommand::Bans { command } => Box::pin(bans::run(command, global, output)).await,
        ClientCommand::Webhooks { command } => webhooks::run(command, global, output).await,
        ClientCommand::Notify { command } => notifications::run(command, global, output).await,
        ClientCommand::Doctor(args) => doctor::run(args, host, global, output).await,
        ClientCommand::Context { command } => context::run(command, output).await,
        ClientCommand::InstallService(args) => host.run(HostCommand::Install(args), output).await,
        ClientCommand::Uninstall(args) => host.run(HostCommand::Uninstall(args), output).await,
        ClientCommand::Completions(args) => completions::run(&args, output),
        ClientCommand::Man(args) => man::run(&args, super::command()),
        ClientCommand::Version => version::run(global, output).await,
        ClientCommand::Mcp => Box::pin(mcp::run(global, output)).await,
        ClientCommand::Tui => tui::run(global, output).await,
        ClientCommand::Web(args) => Box::pin(web::run(&args, global, output)).await,
        ClientCommand::Update(args) => update::run(&args, host.contains_server(), global, output).await,
    }
}
