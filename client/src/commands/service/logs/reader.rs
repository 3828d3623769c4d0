//! Reads the result of a log search, and reconnects while it follows.

use std::time::Duration;

use orca_model::time::Timestamp;
use orca_wire::message::client::Request;
use orca_wire::message::logs::{LogRecord, LogSearch, RecordRole, ResumePoint};
use tokio::time::sleep;

use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStream, ResponseStreamError, Session};

/// The pause between reconnection attempts.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

struct Reader<'a> {
    session: &'a Session,
    search: LogSearch,
    stream: Option<ResponseStream>,
    position: ResumePoint,
    has_connected: bool,
}

/// Shows each line of the result.
pub async fn read(
    session: &Session,
    output: &Output,
    search: LogSearch,
    show: &impl Fn(LogRecord),
) -> Result<(), Failure> {
    let mut reader = Reader { session, search, stream: None, position: ResumePoint::default(), has_connected: false };
    loop {
        match reader.receive().await {
            Ok(Some(record)) if reader.is_repeated(&record) => {}
            Ok(Some(record)) => show(record),
            Ok(None) => return Ok(()),
            Err(ResponseStreamError::Lost(error)) if reader.search.selection.follow => {
                let text = format!("connection lost ({error}); reconnecting");
                output.print_notice(&Text::styled(TextStyle::Yellow, text));
                reader.stream = None;
                sleep(RECONNECT_PAUSE).await;
            }
            Err(error) => return Err(error.into_failure(session)),
        }
    }
}

impl Reader<'_> {
    async fn receive(&mut self) -> Result<Option<LogRecord>, ResponseStreamError> {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => Box::pin(self.open()).await?,
        };
        self.stream.insert(stream).next().await
    }

    async fn open(&mut self) -> Result<ResponseStream, ResponseStreamError> {
        let resume_at = self.position.resume();
        match self.session.follow(&self.request(resume_at)).await {
            Ok(stream) => {
                self.has_connected = true;
                Ok(stream)
            }
            Err(failure) if failure.exit == Exit::Unreachable && self.has_connected => {
                Err(ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended))
            }
            Err(failure) => Err(ResponseStreamError::Refused(failure)),
        }
    }

    fn request(&self, resume_at: Option<Timestamp>) -> Request {
        let mut search = Box::new(self.search.clone());
        search.selection.since = search.selection.since.max(resume_at);
        search.selection.tail = search.selection.tail.filter(|_| resume_at.is_none());
        Request::SearchLogs(search)
    }

    /// A notice does not move the position, because it can be dated after the lines that follow it.
    fn is_repeated(&mut self, record: &LogRecord) -> bool {
        self.search.selection.follow
            && record.role != RecordRole::Notice
            && !self.position.accept(record.at, (record.node, record.replica, &record.text))
    }
}
