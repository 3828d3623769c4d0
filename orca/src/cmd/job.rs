//! `job` and `run`: what runs once. The cluster sees to it; this asks for it, shows what it writes, and ends as it did.

use std::process::ExitCode;
use std::time::Duration;

use orca_cluster::id::{ReplicaId, ServiceName};
use orca_cluster::state::attempt::{AttemptResult, Purpose};
use orca_cluster::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_cluster::time::Timestamp;
use orca_wire::message::agent::{LogLine, LogStream};
use orca_wire::message::client::{LogsQuery, Request, Response};
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::{done, logs, patient_session, session};
use crate::cli::{Global, JobLogsArgs, JobRunArgs, Jobs, LogsArgs, RunArgs, ServiceArg};
use crate::exit::{Exit, Failure};
use crate::moment;
use crate::output::Output;
use crate::output::job as screen;
use crate::output::text::{Ink, Text};
use crate::session::{Following, Session, unexpected};

/// Between two looks at whether it has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// As often its log is asked for after its end.
const LOOKS_MAX: u32 = 25;
/// How long a followed log may be idle before the lines that only it could deliver are given up.
const CATCH_UP_IDLE_MAX: Duration = Duration::from_secs(5);

pub async fn run(command: Jobs, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        Jobs::Run(args) => run_job(args, global, output).await,
        Jobs::Ls => list(global, output).await,
        Jobs::Logs(args) => job_logs(args, global, output).await,
        Jobs::History(args) => {
            let session = session(global).await?;
            let (name, _) = session.resolve(&args.service).await?;
            let found = attempts(&session, &name).await?;
            match output.json {
                true => output.object("attempts", &found),
                false => output.lines(&screen::history(&output.screen(moment::now()), &found)),
            }
            done()
        }
    }
}

/// A single command in a container of its own.
pub async fn run_command(args: RunArgs, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    let RunArgs { service, command } = args;
    let session = patient_session(global).await?;
    let (service, _) = session.resolve(&service).await?;
    let number = ask(&session, &service, command).await?;
    let run = Run { session: &session, output, service: service.clone() };
    tokio::select! {
        ended = run.follow(number) => ended,
        _ = tokio::signal::ctrl_c() => {
            // Whoever asked for it does not want it any more.
            session.ask(&Request::StopAttempt { service, attempt: number }).await?;
            Ok(Exit::Interrupted.into())
        }
    }
}

async fn run_job(args: JobRunArgs, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    let JobRunArgs { service, detach } = args;
    let session = patient_session(global).await?;
    let (service, _) = session.resolve(&service).await?;
    let number = ask(&session, &service, Vec::new()).await?;
    if detach {
        match output.json {
            true => output.object("run", &Asked { service: &service, attempt: number }),
            false => output.notice(
                &Text::plain(format!("Started as attempt {number}. "))
                    .and(Ink::Dim, format!("Follow it: orca job logs {service} -f")),
            ),
        }
        return done();
    }
    let run = Run { session: &session, output, service: service.clone() };
    tokio::select! {
        ended = run.follow(number) => ended,
        _ = tokio::signal::ctrl_c() => {
            Err(Failure::new(Exit::TimedOut, "detached; the job goes on")
                .fix(format!("follow it: orca job logs {service} -f"))
                .fix(format!("stop it: orca stop {service}")))
        }
    }
}

#[derive(Debug, Serialize)]
struct Asked<'a> {
    service: &'a ServiceName,
    attempt: u64,
}

/// How it ended, for programs.
#[derive(Debug, Serialize)]
struct Ended<'a> {
    service: &'a ServiceName,
    attempt: u64,
    outcome: &'static str,
    exit_code: u8,
    result: &'a AttemptResult,
}

async fn ask(session: &Session, service: &ServiceName, command: Vec<String>) -> Result<u64, Failure> {
    match session.ask(&Request::RunOnce { service: service.clone(), command }).await? {
        Response::Asked { attempt, .. } => Ok(attempt),
        other => Err(unexpected(&other)),
    }
}

async fn attempts(session: &Session, service: &ServiceName) -> Result<ServiceAttempts, Failure> {
    match session.ask(&Request::Attempts { service: Some(service.clone()) }).await? {
        Response::Attempts { mut services } if services.len() == 1 => Ok(services.remove(0)),
        other => Err(unexpected(&other)),
    }
}

struct Run<'a> {
    session: &'a Session,
    output: &'a Output,
    service: ServiceName,
}

/// The last line that was shown, and how many of that moment: what is read again begins with them.
#[derive(Debug, Default)]
struct Shown {
    last: Option<Timestamp>,
    of_last: usize,
}

impl Run<'_> {
    /// Shows what it writes until it has ended, and ends as it did. A run that is tried again is followed to its last try.
    async fn follow(&self, mut number: u64) -> Result<ExitCode, Failure> {
        loop {
            let result = self.follow_attempt(number).await?;
            let failed = result.exit_code() != Some(0);
            match self.next_try(number).await?.filter(|_| failed) {
                Some(next) => {
                    self.output.notice(&Text::of(Ink::Yellow, format!("Attempt {number} {result}; trying again")));
                    number = next;
                }
                None => return self.end(number, &result),
            }
        }
    }

    /// The number of the attempt that tries the same run again, once it is there.
    async fn next_try(&self, number: u64) -> Result<Option<u64>, Failure> {
        loop {
            let found = attempts(self.session, &self.service).await?;
            let next = found.attempts.iter().find(|attempt| attempt.number > number && attempt.tries > 1);
            if next.is_some() || found.retry.is_none() {
                return Ok(next.map(|attempt| attempt.number));
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    fn end(&self, attempt: u64, result: &AttemptResult) -> Result<ExitCode, Failure> {
        // Beyond a byte there is no code, only failure.
        let code = result.exit_code().map(|code| u8::try_from(code).unwrap_or(Exit::General.code()));
        if self.output.json {
            let exit_code = code.unwrap_or(Exit::General.code());
            let outcome = if exit_code == 0 { "done" } else { "failed" };
            self.output.object("result", &Ended { service: &self.service, attempt, outcome, exit_code, result });
            return Ok(ExitCode::from(exit_code));
        }
        match code {
            Some(0) => done(),
            Some(code) => {
                self.output.notice(&Text::of(Ink::Red, format!("{} {result}", self.service)));
                Ok(ExitCode::from(code))
            }
            None => Err(Failure::general(format!("{} {result}", self.service))),
        }
    }

    async fn attempt(&self, number: u64) -> Result<AttemptStatus, Failure> {
        let found = attempts(self.session, &self.service).await?;
        let attempt = found.attempts.into_iter().find(|attempt| attempt.number == number);
        attempt.ok_or_else(|| Failure::general(format!("attempt {number} of {} is forgotten", self.service)))
    }

    async fn follow_attempt(&self, number: u64) -> Result<AttemptResult, Failure> {
        let mut shown = Shown::default();
        let mut following: Option<Following> = None;
        let mut look = interval(LOOK_AGAIN);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let line = async {
                match &mut following {
                    Some(following) => following.next::<LogLine>().await.ok().flatten(),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                line = line => match line {
                    Some(line) => self.show(&line, &mut shown),
                    // What is missing is read when it has ended.
                    None => following = None,
                },
                _ = look.tick() => {
                    let AttemptStatus { replica, result, .. } = self.attempt(number).await?;
                    match (result, replica) {
                        (Some(result), replica) => {
                            if let Some(replica) = replica {
                                self.show_rest(replica, following, &mut shown).await?;
                            }
                            return Ok(result);
                        }
                        (None, Some(replica)) if following.is_none() && shown.last.is_none() => {
                            following = self.session.follow(&self.logs(replica, None, true)).await.ok();
                        }
                        (None, _) => {}
                    }
                }
            }
        }
    }

    fn logs(&self, replica: ReplicaId, since: Option<Timestamp>, follow: bool) -> Request {
        let (service, replica) = (self.service.clone(), Some(replica));
        Request::Logs(LogsQuery { service, replica, since, tail: None, follow, grep: None })
    }

    /// Everything that was not shown while it ran. Its container is being removed, and for a moment its log is neither there
    /// nor where it is kept afterwards.
    async fn show_rest(
        &self,
        replica: ReplicaId,
        mut following: Option<Following>,
        shown: &mut Shown,
    ) -> Result<(), Failure> {
        let mut looks = 1;
        while let Err(failure) = self.read_rest(replica, &mut following, shown).await {
            if looks == LOOKS_MAX {
                self.catch_up(&mut following, Timestamp(u64::MAX), shown).await;
                self.output.warn(&format!("the end of its output may be missing: {failure}"));
                break;
            }
            looks += 1;
            sleep(LOOK_AGAIN).await;
        }
        Ok(())
    }

    async fn read_rest(
        &self,
        replica: ReplicaId,
        following: &mut Option<Following>,
        shown: &mut Shown,
    ) -> Result<(), Failure> {
        'request: loop {
            let (mut known, last) = (shown.of_last, shown.last);
            let mut lines = match self.session.follow(&self.logs(replica, last, false)).await {
                // One that was never started has no log.
                Err(failure) if failure.exit == Exit::NotFound && last.is_none() => return Ok(()),
                lines => lines?,
            };
            loop {
                match lines.next::<LogLine>().await {
                    Ok(Some(line)) if line.is_gap_notice() && following.is_some() => {
                        self.catch_up(following, line.at, shown).await;
                        continue 'request;
                    }
                    Ok(Some(line)) if Some(line.at) == last && known > 0 && !line.is_gap_notice() => known -= 1,
                    Ok(Some(line)) => {
                        self.show(&line, shown);
                        // The followed log would repeat this line.
                        *following = None;
                    }
                    Ok(None) => return Ok(()),
                    Err(broken) => return Err(broken.into_failure(self.session)),
                }
            }
        }
    }

    /// Shows the followed log until it is past a gap in the stored log: its reader on the node keeps deleted files open.
    async fn catch_up(&self, following: &mut Option<Following>, gap: Timestamp, shown: &mut Shown) {
        while let Some(lines) = following {
            match timeout(CATCH_UP_IDLE_MAX, lines.next::<LogLine>()).await {
                Ok(Ok(Some(line))) => self.show(&line, shown),
                Ok(Ok(None) | Err(_)) | Err(_) => *following = None,
            }
            if shown.last > Some(gap) {
                return;
            }
        }
    }

    fn show(&self, line: &LogLine, shown: &mut Shown) {
        if !line.is_gap_notice() {
            shown.of_last = if shown.last == Some(line.at) { shown.of_last + 1 } else { 1 };
            shown.last = Some(line.at);
        }
        if self.output.json {
            self.output.object("log", line);
            return;
        }
        let text = format!("{}\n", line.text);
        match line.stream {
            LogStream::Stdout => self.output.print(&text),
            LogStream::Stderr => self.output.complain(&text),
        }
    }
}

async fn list(global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Listed {
        jobs: Vec<ServiceAttempts>,
    }
    let session = session(global).await?;
    let mut jobs = match session.ask(&Request::Attempts { service: None }).await? {
        Response::Attempts { services } => services,
        other => return Err(unexpected(&other)),
    };
    jobs.retain(|service| service.job);
    if output.json {
        output.object("jobs", &Listed { jobs });
    } else if jobs.is_empty() {
        output.notice(&Text::plain("There are no jobs; a `[[job]]` in service.toml makes one"));
    } else {
        output.lines(&screen::list(&output.screen(moment::now()), &jobs));
    }
    done()
}

/// Of the newest run, or of the attempt that was named.
async fn job_logs(args: JobLogsArgs, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    let JobLogsArgs { service, attempt, follow, timestamps } = args;
    let session = session(global).await?;
    let (name, _) = session.resolve(&service).await?;
    let found = attempts(&session, &name).await?;
    let is_wanted = |one: &&AttemptStatus| match attempt {
        Some(number) => one.number == number,
        None => matches!(one.purpose, Purpose::Job { .. }) && one.replica.is_some(),
    };
    let replica = found.attempts.iter().rev().find(is_wanted).and_then(|one| one.replica);
    let Some(replica) = replica else {
        let what = attempt.map_or_else(|| "has not run yet".to_owned(), |number| format!("has no attempt {number}"));
        let failure = Failure::new(Exit::NotFound, format!("{name} {what}"));
        return Err(failure.fix(format!("orca job history {name}")));
    };
    let args = LogsArgs {
        service: ServiceArg::Full(name),
        follow,
        since: None,
        tail: None,
        replica: Some(replica),
        grep: None,
        timestamps,
    };
    logs::logs(args, global, output).await
}
