//! Shows the output of an attempt from its log, in a cluster of version 1, whose nodes cannot stream it directly.
//!
//! An attempt is one numbered execution of a job or of a one-off command.

use std::time::Duration;

use orca_model::id::ReplicaId;
use orca_model::status::attempt::AttemptStatus;
use orca_model::time::Timestamp;
use orca_wire::message::agent::{LogLine, LogStream};
use orca_wire::message::client::{LogsQuery, Request};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::run::{AttemptOutcome, POLL_INTERVAL, Run};
use crate::exit::{Exit, Failure};
use crate::output::text::{Text, TextStyle};
use crate::session::ResponseStream;

/// The maximum number of log requests after the attempt has finished.
const FINAL_READS_MAX: u32 = 25;
/// How long a followed log may be idle before the client stops waiting for lines that the stored log lacks.
const CATCH_UP_IDLE_MAX: Duration = Duration::from_secs(5);

struct LogReader<'a> {
    run: &'a Run<'a>,
}

/// The timestamp of the last line shown, and the number of lines with that timestamp. A repeated read starts with those
/// lines.
#[derive(Debug, Default)]
struct LogPosition {
    last_timestamp: Option<Timestamp>,
    lines_at_last_timestamp: usize,
    /// Why the output is incomplete.
    output_loss: Option<String>,
}

pub async fn follow(run: &Run<'_>, number: u64) -> Result<AttemptOutcome, Failure> {
    let notice = "Until the cluster is upgraded, this output is read from the log and is not byte-exact";
    run.output.print_notice(&Text::styled(TextStyle::Dim, notice));
    LogReader { run }.follow(number).await
}

impl LogReader<'_> {
    async fn follow(&self, number: u64) -> Result<AttemptOutcome, Failure> {
        let mut position = LogPosition::default();
        let mut live_log: Option<ResponseStream> = None;
        let mut poll = interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let line = async {
                match &mut live_log {
                    Some(live_log) => live_log.next::<LogLine>().await.ok().flatten(),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                line = line => match line {
                    Some(line) => self.show(&line, &mut position),
                    // The missing lines are read after the attempt has finished.
                    None => live_log = None,
                },
                _ = poll.tick() => {
                    let AttemptStatus { replica, result, .. } = self.run.attempt(number).await?;
                    match (result, replica) {
                        (Some(result), replica) => {
                            if let Some(replica) = replica {
                                self.show_rest(replica, live_log, &mut position).await?;
                            }
                            return Ok(AttemptOutcome { result, output_loss: position.output_loss });
                        }
                        (None, Some(replica)) if live_log.is_none() && position.last_timestamp.is_none() => {
                            live_log = self.run.session.follow(&self.logs(replica, None, true)).await.ok();
                        }
                        (None, _) => {}
                    }
                }
            }
        }
    }

    fn logs(&self, replica: ReplicaId, since: Option<Timestamp>, follow: bool) -> Request {
        let service = self.run.service.clone();
        let replica = Some(replica);
        Request::Logs(LogsQuery { service, replica, since, tail: None, follow, grep: None })
    }

    /// Shows the output that was missed while the attempt ran. While its container is being removed, the log is briefly
    /// unavailable from both the container and the stored logs.
    async fn show_rest(
        &self,
        replica: ReplicaId,
        mut live_log: Option<ResponseStream>,
        position: &mut LogPosition,
    ) -> Result<(), Failure> {
        let mut reads = 1;
        while let Err(failure) = self.read_rest(replica, &mut live_log, position).await {
            if reads == FINAL_READS_MAX {
                self.catch_up(&mut live_log, Timestamp(u64::MAX), position).await;
                self.run.output.warn(&format!("the end of the output may be missing: {failure}"));
                position.output_loss = Some(format!("its log cannot be read: {failure}"));
                break;
            }
            reads += 1;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn read_rest(
        &self,
        replica: ReplicaId,
        live_log: &mut Option<ResponseStream>,
        position: &mut LogPosition,
    ) -> Result<(), Failure> {
        'request: loop {
            let mut already_shown = position.lines_at_last_timestamp;
            let last_timestamp = position.last_timestamp;
            let mut lines = match self.run.session.follow(&self.logs(replica, last_timestamp, false)).await {
                // An attempt that never started has no log.
                Err(failure) if failure.exit == Exit::NotFound && last_timestamp.is_none() => return Ok(()),
                lines => lines?,
            };
            loop {
                match lines.next::<LogLine>().await {
                    Ok(Some(line)) if line.is_gap_notice() && live_log.is_some() => {
                        self.catch_up(live_log, line.at, position).await;
                        continue 'request;
                    }
                    Ok(Some(line)) if Some(line.at) == last_timestamp && already_shown > 0 && !line.is_gap_notice() => {
                        already_shown -= 1
                    }
                    Ok(Some(line)) => {
                        self.show(&line, position);
                        // The followed log would repeat this line.
                        *live_log = None;
                    }
                    Ok(None) => return Ok(()),
                    Err(error) => return Err(error.into_failure(self.run.session)),
                }
            }
        }
    }

    /// Shows the followed log until it has passed a gap in the stored log. It still has those lines, because its reader
    /// on the node keeps deleted files open.
    async fn catch_up(&self, live_log: &mut Option<ResponseStream>, gap: Timestamp, position: &mut LogPosition) {
        while let Some(lines) = live_log {
            match timeout(CATCH_UP_IDLE_MAX, lines.next::<LogLine>()).await {
                Ok(Ok(Some(line))) => self.show(&line, position),
                Ok(Ok(None) | Err(_)) | Err(_) => *live_log = None,
            }
            if position.last_timestamp > Some(gap) {
                return;
            }
        }
    }

    fn show(&self, line: &LogLine, position: &mut LogPosition) {
        if line.text.contains(char::REPLACEMENT_CHARACTER) {
            position.output_loss =
                Some("the log has replaced bytes that are not UTF-8; use `orca exec` for binary output".to_owned());
        }
        if line.is_gap_notice() {
            position.output_loss = Some("lines are missing from its log".to_owned());
        } else {
            position.lines_at_last_timestamp =
                if position.last_timestamp == Some(line.at) { position.lines_at_last_timestamp + 1 } else { 1 };
            position.last_timestamp = Some(line.at);
        }

        if self.run.output.json {
            self.run.output.print_json("log", line);
            return;
        }
        let text = format!("{}\n", line.text);
        match line.stream {
            LogStream::Stdout => self.run.output.print(&text),
            LogStream::Stderr => self.run.output.print_to_stderr(&text),
        }
    }
}
