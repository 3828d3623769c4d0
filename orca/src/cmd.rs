//! What each command does. Parsing is over, the cluster is known, and output is printed elsewhere.

mod ask;
pub mod backup;
pub mod certs;
pub mod change;
pub mod complete;
pub mod context;
pub mod dataplane;
pub mod deploy;
pub mod doctor;
pub mod env;
pub mod exec;
pub mod handover;
pub mod import;
pub mod init;
pub mod install;
pub mod job;
pub mod join;
pub mod logs;
pub mod node;
pub mod notifications;
pub mod project;
pub mod proxy;
pub mod rebalance;
pub mod secrets;
pub mod server;
pub mod settle;
pub mod snapshot;
pub mod status;
pub mod terminal;
pub mod token;
pub mod tui;
pub mod up;
pub mod update;
pub mod version;
pub mod volume;
mod wait;
pub mod webhooks;

use std::process::ExitCode;
use std::time::Duration;

use crate::cli::{ClientCommand, Global, Imports, Nodes, ServerCommand, Snapshots};
use crate::context::{Chosen, Surroundings, choose};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::session::Session;

/// On a runtime of its own.
pub fn serve(command: ServerCommand, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        ServerCommand::Server(args) => server::run(&args, output),
        ServerCommand::Join(args) => join::run(&args, output),
        ServerCommand::Up(args) => up::run(args, global, output),
    }
}

pub async fn run(command: ClientCommand, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        ClientCommand::Init(args) => init::run(&args, output),
        ClientCommand::Import { command: Imports::Compose(args) } => import::compose(args, output),
        ClientCommand::Deploy(args) => deploy::run(args, global, output).await,
        ClientCommand::Plan(args) => deploy::plan(args, global, output).await,
        ClientCommand::Redeploy(args) => change::redeploy(args, global, output).await,
        ClientCommand::Scale(args) => change::scale(args, global, output).await,
        ClientCommand::Stop(args) => change::stop(args, global, output).await,
        ClientCommand::Start(args) => change::start(args, global, output).await,
        ClientCommand::Restart(args) => change::restart(args, global, output).await,
        ClientCommand::Rm(args) => change::remove(args, global, output).await,
        ClientCommand::Promote(args) => change::promote(args, global, output).await,
        ClientCommand::Rollback(args) => change::rollback(args, global, output).await,
        ClientCommand::Status(args) => status::status(args, global, output).await,
        ClientCommand::Ps(args) => status::ps(args, global, output).await,
        ClientCommand::Nodes => node::list(global, output).await,
        ClientCommand::Node { command: Nodes::Rm(args) } => node::remove(args, global, output).await,
        ClientCommand::Drain(args) => node::drain(args, global, output).await,
        ClientCommand::Undrain(args) => node::undrain(&args, global, output).await,
        ClientCommand::Rebalance(args) => rebalance::run(&args, global, output).await,
        ClientCommand::Dataplane { command } => dataplane::run(command, global, output).await,
        ClientCommand::Snapshot { command: Snapshots::Save(args) } => snapshot::save(&args, global, output).await,
        ClientCommand::Snapshot { command: Snapshots::Restore(args) } => snapshot::restore(&args, output).await,
        ClientCommand::Backup { command } => backup::run(command, global, output).await,
        ClientCommand::Volume { command } => volume::run(command, global, output).await,
        ClientCommand::Top(args) => status::top(args, global, output).await,
        ClientCommand::Why(args) => status::why(args, global, output).await,
        ClientCommand::Ask(args) => ask::ask(args, global, output).await,
        ClientCommand::Generate(args) => ask::generate(args, global, output).await,
        ClientCommand::History(args) => status::history(args, global, output).await,
        ClientCommand::Logs(args) => logs::logs(args, global, output).await,
        ClientCommand::Events(args) => logs::events(args, global, output).await,
        ClientCommand::Exec(args) => exec::run(args, global).await,
        ClientCommand::Proxy(args) => proxy::run(args, global, output).await,
        ClientCommand::Ls => project::list(global, output).await,
        ClientCommand::Down(args) => project::down(args, global, output).await,
        ClientCommand::Job { command } => job::run(command, global, output).await,
        ClientCommand::Run(args) => job::run_command(args, global, output).await,
        ClientCommand::Env { command } => env::run(command, global, output).await,
        ClientCommand::Secrets { command } => secrets::run(command, global, output).await,
        ClientCommand::Token { command } => token::run(command, global, output).await,
        ClientCommand::Certs { command } => certs::run(command, global, output).await,
        ClientCommand::Webhooks { command } => webhooks::run(command, global, output).await,
        ClientCommand::Notify { command } => notifications::run(command, global, output).await,
        ClientCommand::Doctor(args) => doctor::run(args, global, output).await,
        ClientCommand::Context { command } => context::run(command, output).await,
        ClientCommand::InstallService(args) => install::run(*args, output).await,
        ClientCommand::Uninstall(args) => install::uninstall::run(&args, output),
        ClientCommand::Completions(args) => complete::run(&args, output),
        ClientCommand::Version => version::run(global, output).await,
        ClientCommand::Tui => tui::run(global, output).await,
        ClientCommand::Update(args) => update::run(&args, global, output).await,
    }
}

/// For commands whose `--timeout` is about one answer.
async fn session(global: &Global) -> Result<Session, Failure> {
    opened(global, global.timeout).await
}

/// For commands whose `--timeout` is about waiting for the cluster to settle.
async fn patient_session(global: &Global) -> Result<Session, Failure> {
    opened(global, None).await
}

async fn opened(global: &Global, answer: Option<Duration>) -> Result<Session, Failure> {
    let around = Surroundings::read();
    let session = Session::open(chosen(global, &around)?, answer).await?;
    session.learn_servers(around);
    Ok(session)
}

/// The cluster of the chosen context; without one, the cluster of the server on this machine.
fn chosen(global: &Global, around: &Surroundings) -> Result<Chosen, Failure> {
    match choose(global.context.as_deref(), around) {
        Err(failure) if failure.exit == Exit::Unreachable => {
            install::installed_server().or_else(up::own_server).ok_or(failure)
        }
        chosen => chosen,
    }
}

fn done() -> Result<ExitCode, Failure> {
    Ok(Exit::Done.into())
}
