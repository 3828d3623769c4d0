//! `job` and `run`: start a job or a one-off command, show its output, and exit with its exit code.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

mod attached;
mod input;
mod logged;
mod module;
pub mod output;
mod run;
mod wait;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_model::id::ServiceName;
use orca_model::input::InputMode;
use orca_model::state::attempt::AttemptPurpose;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::time::Timestamp;
use orca_wire::message::call;
use serde::Serialize;

use self::input::Input;
use self::output as display;
use self::run::{Run, RunKind, single_service};
use super::logs::{self, LogsArgs};
use crate::commands::wait::WaitLimit;
use crate::commands::{connect_session, connect_session_for_wait, exit_success, other_project};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, ServiceArgs, ServiceFilterArgs};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;
use crate::time;

#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Service, as `service` or `project/service`
    pub service: ServiceArg,
    /// Pass standard input to the command even without a terminal, such as from a file or a pipe
    #[arg(short = 'i', long)]
    pub interactive: bool,
    /// Do not allocate a terminal
    #[arg(short = 'T', long)]
    pub no_tty: bool,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Run a job now, show its output, and exit with its exit code
    Run(JobRunArgs),
    /// List jobs with their next run time and last result
    Ls(ServiceFilterArgs),
    /// Show the output of the most recent run of a job
    Logs(JobLogsArgs),
    /// List the recent runs of a job, or the release commands of a service
    History(ServiceArgs),
}

#[derive(Debug, Clone, Args)]
pub struct JobRunArgs {
    /// Job, as `job` or `project/job`
    pub service: ServiceArg,
    /// Return immediately; the job runs in the background
    #[arg(long)]
    pub detach: bool,
}

#[derive(Debug, Clone, Args)]
pub struct JobLogsArgs {
    /// Job, as `job` or `project/job`
    pub service: ServiceArg,
    /// Attempt number, as listed by `orca job history` [default: the most recent attempt]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u64>,
    /// Follow the log output
    #[arg(short, long)]
    pub follow: bool,
    /// Prefix each line with its timestamp
    #[arg(short, long)]
    pub timestamps: bool,
}

pub async fn run(command: JobCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        JobCommand::Run(args) => run_job(args, global, output).await,
        JobCommand::Ls(args) => list(&args, global, output).await,
        JobCommand::Logs(args) => job_logs(args, global, output).await,
        JobCommand::History(args) => {
            let session = connect_session(global).await?;
            let (name, _) = session.resolve(&args.service).await?;
            let history = fetch_attempts(&session, &name).await?;
            match output.json {
                true => output.print_json("attempts", &history),
                false => output.print_lines(&display::render_history(&output.screen(time::now()), &history)),
            }
            exit_success()
        }
    }
}

/// Runs a single command in a container of its own.
pub async fn run_command(args: RunArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let RunArgs { service: arg, interactive, no_tty, command } = args;
    let session = connect_session_for_wait(global).await?;
    let (service, _) = session.resolve(&arg).await?;
    other_project::refuse(&session, &arg, &service.project).await?;
    let input = Input::open(interactive, !no_tty && !output.json);
    if input.is_none() && Input::is_available() {
        output.warn("standard input is not passed to the command; add -i to pass it, or `< /dev/null` to ignore it");
    }

    let limit = WaitLimit::start(global.timeout);
    let number = request_attempt(&session, &service, command, true, input.as_ref().map(|input| input.mode)).await?;
    let run = Run { session: &session, output, service, kind: RunKind::Command, timeout: global.timeout, input };
    run.wait(number, limit).await
}

async fn run_job(args: JobRunArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let JobRunArgs { service: arg, detach } = args;
    let session = connect_session_for_wait(global).await?;
    let (service, _) = session.resolve(&arg).await?;
    other_project::refuse(&session, &arg, &service.project).await?;
    if session.status(Some(service.clone())).await?.services.iter().any(|status| status.module) {
        let due = Timestamp(request_attempt(&session, &service, Vec::new(), false, None).await?);
        let run = Run { session: &session, output, service, kind: RunKind::Job, timeout: global.timeout, input: None };
        return module::report_run(&run, due, detach).await;
    }

    if detach {
        let number = request_attempt(&session, &service, Vec::new(), false, None).await?;
        match output.json {
            true => output.print_json("run", &RunOutput { service: &service, attempt: number }),
            false => output.print_notice(
                &Text::plain(format!("Started as attempt {number}. "))
                    .append(TextStyle::Dim, format!("Follow it: orca job logs {service} -f")),
            ),
        }
        return exit_success();
    }
    let limit = WaitLimit::start(global.timeout);
    let number = request_attempt(&session, &service, Vec::new(), true, None).await?;
    let run = Run { session: &session, output, service, kind: RunKind::Job, timeout: global.timeout, input: None };
    run.wait(number, limit).await
}

#[derive(Debug, Serialize)]
struct RunOutput<'a> {
    service: &'a ServiceName,
    attempt: u64,
}

async fn request_attempt(
    session: &Session,
    service: &ServiceName,
    command: Vec<String>,
    attach: bool,
    input: Option<InputMode>,
) -> Result<u64, Failure> {
    Ok(session.call(call::RunOnce { service: service.clone(), command, attach, input }).await?.attempt)
}

async fn fetch_attempts(session: &Session, service: &ServiceName) -> Result<ServiceAttempts, Failure> {
    single_service(session.call(call::Attempts { service: Some(service.clone()) }).await?)
}

async fn list(args: &ServiceFilterArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct JobList {
        jobs: Vec<ServiceAttempts>,
    }
    let session = connect_session(global).await?;
    let filter = session.resolve_filter(&args.services).await?;
    let mut jobs = session.call(call::Attempts { service: None }).await?;
    jobs.retain(|service| service.job && filter.contains(&service.service));
    if output.json {
        output.print_json("jobs", &JobList { jobs });
    } else if jobs.is_empty() {
        output.print_notice(&Text::plain("There are no jobs; define one with `[[job]]` in service.toml"));
    } else {
        output.print_lines(&display::render_list(&output.screen(time::now()), &jobs));
    }
    exit_success()
}

/// Shows the log of the specified attempt or, by default, of the newest run.
async fn job_logs(args: JobLogsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let JobLogsArgs { service, attempt, follow, timestamps } = args;
    let session = connect_session(global).await?;
    let (name, _) = session.resolve(&service).await?;
    let history = fetch_attempts(&session, &name).await?;

    let replica =
        history.attempts.iter().rev().find(|status| matches_attempt(status, attempt)).and_then(|status| status.replica);
    let Some(replica) = replica else {
        let problem = attempt.map_or_else(|| "has not run yet".to_owned(), |number| format!("has no attempt {number}"));
        let failure = Failure::new(Exit::NotFound, format!("{name} {problem}"));
        return Err(failure.with_fix(format!("orca job history {name}")));
    };

    let services = vec![ServiceArg::Full(name)];
    let args = LogsArgs { services, follow, replica: Some(replica), timestamps, ..LogsArgs::default() };
    logs::logs(args, global, output).await
}

/// Without a number, every job run that has a replica matches.
fn matches_attempt(status: &AttemptStatus, attempt: Option<u64>) -> bool {
    match attempt {
        Some(number) => status.number == number,
        None => matches!(status.purpose, AttemptPurpose::Job { .. }) && status.replica.is_some(),
    }
}
