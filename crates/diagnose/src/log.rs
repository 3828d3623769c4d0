//! Finds the cause of a failure in a service's log lines. [`line`](mod@crate::line) classifies single lines; this
//! module selects the decisive one and relates it to the cluster's state.
//!
//! Each line gets a [`Rank`], and the latest line of the highest rank is the *decisive line*. The ranking differs
//! between a process that has exited or is not ready ([`find_decisive_line`]) and one that keeps serving
//! ([`rank_serving_lines`]), for which warnings and repetitions matter too. All lists of lines are oldest first.
//!
//! - An error is *recognized* if [`line::classify`] knows it, and so has advice for it.
//! - A recognized error is *vague* if another line is likely to say more, as with a failed connection without a host.
//! - A line is *fatal* if it belongs to an exception or has a level such as FATAL.
//! - A line is *optional* if it is about something that the service can work without, such as a client that has left.
//! - A line is *harmless* if its error is known not to affect the service, as with a request for a missing robots.txt.
//! - A line is *advisory* if it is a warning or only informational.
//! - A line is *noise* if it may contain the words of an error without stating one, as a stack frame does.
//! - A *message* is the text that several lines share if their times, IDs and counters are ignored.
//! - A *suspicion* is a measurement that is often normal, and is reported only if a log line [confirms](Confirmation)
//!   it.

pub mod history;
#[cfg(test)]
mod tests;

use orca_cluster::excerpt::is_frame;
use orca_cluster::view::View;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::report::replica::Phase;
use orca_model::spec::{Service, Source};
use orca_model::state::Evidence;

use crate::finding::Finding;
use crate::line::{self, Advice, Category, ERROR_SCORE_MIN, LineError, Peer, ReachableService};
use crate::symptom::Confirmation;
use orca_model::keys::Keys;

/// The number of distinct messages about errors or successful starts that [`relevant_lines`] keeps of a replica's log.
const RELEVANT_MESSAGES_MAX: usize = 30;
/// The number of further messages that are only warnings or report finished work.
const MINOR_MESSAGES_MAX: usize = 10;
/// A message that occurs this often is repeated. No more occurrences are kept.
const REPETITIONS_MIN: usize = 3;

/// The line that best explains a failure.
#[derive(Debug)]
pub struct DecisiveLine {
    /// Its index in the output.
    pub index: usize,
    text: String,
    /// `None` for an error that no rule recognizes.
    error: Option<LineError>,
    /// Whether its message occurs at least [`REPETITIONS_MIN`] times. It is only determined for a serving process.
    is_repeated: bool,
    /// Whether it is the message of an exception, or has a stack trace.
    is_exception: bool,
}

/// How much a line explains, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A warning that no rule recognizes, or a file that a client has requested in vain.
    Hint,
    /// A recognized error at level WARN, such as a failed connection that the client will retry.
    Warning,
    /// An error that no rule recognizes, with its [score](line::error_score).
    Unrecognized(u8),
    /// A recognized error that lacks details.
    Vague,
    /// A recognized error with its details.
    Specific,
    /// An exception that no rule recognizes. It ended a request or the process, which a recognized line may not have.
    Exception,
    /// A vague error on a fatal line.
    VagueFatal,
    /// A specific error on a fatal line.
    SpecificFatal,
}

/// The line that best explains a diagnosis. If its evidence has the output of a failed process or command, that
/// output is searched instead of `lines`.
pub fn decisive_line_of(diagnosis: &Finding, lines: &[String]) -> Option<DecisiveLine> {
    let printed = printed_lines(diagnosis);
    if !printed.is_empty() {
        return find_decisive_line(&printed);
    }

    // `find_decisive_line` ignores errors before the last success, but a serving process logs both in any order.
    if diagnosis.is_serving() { select_best(rank_serving_lines(lines)) } else { find_decisive_line(lines) }
}

/// The most notable error or warning of a start, apart from failed attempts to connect that were followed by a success.
pub fn startup_line(lines: &[String]) -> Option<DecisiveLine> {
    let last_connection = lines.iter().rposition(|text| is_success(text) && text.to_lowercase().contains("connect"));
    let mut ranked = rank_serving_lines(lines);
    ranked.retain(|(_, line)| {
        let has_connected_since = last_connection.is_some_and(|index| index >= line.index);
        let is_resolved = line.is_about_server() && has_connected_since;
        !is_resolved
    });
    select_best(ranked)
}

/// The line of a dependency that may explain the symptom of its client: an exhausted limit, or else a repeated error.
pub fn dependency_line(lines: &[String]) -> Option<DecisiveLine> {
    let mut ranked = rank_serving_lines(lines);
    let has_limit = ranked.iter().any(|(_, line)| line.shows_limit());
    ranked.retain(|(_, line)| match has_limit {
        true => line.shows_limit(),
        false => line.is_repeated && line.is_error() && !line.is_optional(),
    });
    select_best(ranked)
}

/// The line that confirms a suspicion, which needs the kind of line that `confirmation` names. `others` are the
/// services that the writer of the log can reach.
pub fn confirming_line(
    confirmation: Confirmation,
    lines: &[String],
    others: &[ReachableService],
) -> Option<DecisiveLine> {
    // A process that regularly reports finished work is making progress, so fewer of its errors count.
    let finishes_work = lines.iter().filter(|text| line::is_finished_work(text)).count() >= REPETITIONS_MIN;

    let mut ranked = rank_serving_lines(lines);
    // A halt, such as the end of a worker thread, is logged only once. Every other kind of line must be repeated.
    let accepts_single_line = confirmation == Confirmation::Halt;
    ranked.retain(|(_, line)| (line.is_repeated || accepts_single_line) && !line.is_optional());

    let has_halted = ranked.iter().any(|(_, line)| line.shows_halt());
    ranked.retain(|(_, line)| match confirmation {
        // The cause of a halt may follow the line that announces it, so every line is kept if one shows a halt.
        Confirmation::Halt => has_halted,
        Confirmation::Rejection => line.shows_wrong_rejection(),
        Confirmation::Exception => line.shows_limit() || (line.is_exception && (line.is_bug() || !finishes_work)),
        Confirmation::AnyFailure if !finishes_work => true,
        // These kinds are ordered from the strictest to the most lenient, and a line of a stricter kind is accepted
        // too. For example, an exhausted limit also confirms a suspicion that needs a fault.
        Confirmation::Limit | Confirmation::Fault | Confirmation::Bug | Confirmation::AnyFailure => {
            line.strictest_confirmation(others, finishes_work).is_some_and(|kind| kind <= confirmation)
        }
    });
    select_best(ranked)
}

/// The output of a failed process or command that the diagnosis already has as evidence.
fn printed_lines(diagnosis: &Finding) -> Vec<String> {
    let printed = diagnosis.evidence.iter().filter_map(|evidence| match evidence {
        Evidence::LogLine(line) => Some(line.clone()),
        Evidence::Observation(_) => None,
    });
    printed.collect()
}

/// The line that best explains why a process has exited or is not ready.
pub fn find_decisive_line(lines: &[String]) -> Option<DecisiveLine> {
    let cleaned = clean_lines(lines);
    // Errors before a successful start did not stop the process.
    let started = cleaned.iter().rposition(|(_, text)| is_success(text)).unwrap_or(0);
    select_best(rank_lines(&cleaned[started..], lines, rank))
}

/// Ranks the lines of a process that keeps running, and marks those that are repeated.
fn rank_serving_lines(lines: &[String]) -> Vec<(Rank, DecisiveLine)> {
    let cleaned: Vec<_> = clean_lines(lines).into_iter().map(|(index, text)| (index, line::simplify(&text))).collect();
    let mut ranked = rank_lines(&cleaned, lines, serving_rank);

    let keys: Vec<String> = ranked.iter().map(|(_, line)| message_key(&line.text)).collect();
    for ((_, line), key) in ranked.iter_mut().zip(&keys) {
        line.is_repeated = keys.iter().filter(|other| *other == key).count() >= REPETITIONS_MIN;
    }

    // A single vague error or lost connection is dropped if a repeated error follows it, which describes the current
    // problem.
    let last_repeated = ranked.iter().rfind(|(rank, line)| line.is_repeated && *rank >= Rank::Vague);
    let last_repeated = last_repeated.map(|(_, line)| line.index);
    ranked.retain(|(rank, line)| {
        let is_lost_connection = matches!(line.error, Some(LineError::ConnectionClosed(_)));
        let is_single_vague_error =
            !line.is_repeated && (matches!(rank, Rank::Vague | Rank::VagueFatal) || is_lost_connection);
        let is_superseded = last_repeated.is_some_and(|index| index >= line.index);
        let is_dropped = is_single_vague_error && is_superseded;
        !is_dropped
    });
    ranked
}

/// Ranks the `cleaned` lines with `rank_of`, and omits those that explain nothing. Cleaning removes stack frames, so
/// the original `lines` are needed to see whether a stack trace follows.
fn rank_lines(
    cleaned: &[(usize, String)],
    lines: &[String],
    rank_of: fn(&str, Option<&LineError>, bool) -> Option<Rank>,
) -> Vec<(Rank, DecisiveLine)> {
    let mut ranked = Vec::new();
    for (index, text) in cleaned.iter().filter(|(_, text)| !line::is_harmless(text)) {
        let error = line::classify(text);
        let has_trace = lines.get(index + 1).is_some_and(|next| is_frame(next));
        if let Some(rank) = rank_of(text, error.as_ref(), has_trace) {
            let is_exception = !line::is_advisory(text) && (has_trace || line::is_exception(text));
            let line = DecisiveLine { index: *index, text: text.clone(), error, is_repeated: false, is_exception };
            ranked.push((rank, line));
        }
    }
    ranked
}

/// Selects the line of the highest rank. Among equals, it prefers a line that is not optional, then a repeated one, and
/// then the latest.
fn select_best(mut ranked: Vec<(Rank, DecisiveLine)>) -> Option<DecisiveLine> {
    let mut best = (0..ranked.len()).max_by_key(|index| {
        let (rank, line) = &ranked[*index];
        (*rank, !line.is_optional(), line.is_repeated)
    })?;

    // An exception about a server often omits the details that the driver has logged on another line.
    let (best_rank, best_line) = &ranked[best];
    let lacks_details = *best_rank == Rank::VagueFatal && best_line.peer().is_some();
    if lacks_details && let Some(specific) = ranked.iter().rposition(|(rank, _)| *rank == Rank::Specific) {
        best = specific;
    }

    let (_, line) = ranked.swap_remove(best);
    Some(line)
}

/// Like [`rank`], but also ranks warnings, which may be the only sign of a problem in a process that keeps running.
fn serving_rank(text: &str, error: Option<&LineError>, has_trace: bool) -> Option<Rank> {
    // nginx logs a request for a missing file as an error: `open() "/srv/a" failed (2: No such file or directory)`.
    if text.contains("open() \"") && text.contains("(2: ") {
        return Some(Rank::Hint);
    }

    if let Some(error_rank) = rank(text, error, has_trace) {
        return Some(error_rank);
    }
    if !line::is_warning(text) {
        return None;
    }

    Some(match error.map(LineError::category) {
        // An exhausted limit or a setting that rejects valid requests is a problem at any log level.
        Some(Category::Limit | Category::Rejection) => Rank::Specific,
        Some(Category::Fault | Category::Ambiguous) => Rank::Warning,
        None => Rank::Hint,
    })
}

/// Ranks a line, or returns `None` if it explains nothing. `error` is its classification, and `has_trace` is true if a
/// stack trace follows it.
fn rank(text: &str, error: Option<&LineError>, has_trace: bool) -> Option<Rank> {
    let score = line::error_score(text);
    let is_fatal = score >= ERROR_SCORE_MIN && (has_trace || line::is_exception(text));

    Some(match error {
        // A process usually continues after an advisory line, so a recognized error on it counts only if it is a failed
        // connection or login.
        Some(LineError::Unreachable(_) | LineError::NoSuchHost(_) | LineError::LoginRefused)
            if line::is_advisory(text) =>
        {
            Rank::Warning
        }
        Some(_) if line::is_advisory(text) => return None,
        Some(error) => match (error.is_vague(), is_fatal || line::has_fatal_level(text)) {
            (true, true) => Rank::VagueFatal,
            (true, false) => Rank::Vague,
            (false, true) => Rank::SpecificFatal,
            (false, false) => Rank::Specific,
        },
        // An unrecognized exception ranks high only if it can be the cause itself. One that mentions a server or the
        // start is the effect of an earlier line, and gets the lower rank of the next arm.
        None if is_fatal && !line::mentions_server(text) && !line::mentions_startup(text) => Rank::Exception,
        None if score >= ERROR_SCORE_MIN && line::is_optional(text) => Rank::Unrecognized(ERROR_SCORE_MIN),
        None if score >= ERROR_SCORE_MIN => Rank::Unrecognized(score),
        None => return None,
    })
}

/// Selects the part of a log that is worth keeping, and returns its indexes. These are the lines that can affect
/// [`decisive_line_of`]: the latest occurrences of each error, warning or success, and the line after each, which may
/// continue it or start its stack trace.
pub fn relevant_lines(lines: &[&str]) -> SortedSet<usize> {
    // For each message, the number of further occurrences to keep.
    let mut remaining_by_message: SortedMap<String, usize> = SortedMap::new();
    let mut relevant = SortedSet::new();
    let mut last_harmless = None;
    // The numbers of distinct messages of each kind that have been seen.
    let (mut error_count, mut minor_count) = (0, 0);
    let optional = optional_exceptions(lines);

    // The log is read backwards, so that the limits keep the latest lines.
    for index in (0..lines.len()).rev() {
        if is_trace(lines, index) || optional.contains(&index) {
            continue;
        }

        let text = line::simplify(&line::main_php_message(lines[index]));

        // Only the latest harmless error is kept. It shows that the log was read, and more could displace a real error.
        if line::is_harmless(&text) {
            let is_problem = line::error_score(&text) >= ERROR_SCORE_MIN || line::is_warning(&text);
            if is_problem && last_harmless.is_none() {
                last_harmless = Some(index);
            }
            continue;
        }

        // When a message is first seen, it counts towards the limit of its kind. Beyond that limit, no occurrence is
        // kept.
        let remaining = remaining_by_message.entry(message_key(&text)).or_insert_with(|| {
            let names_missing_setting = lines.get(index + 1).is_some_and(|next| is_required_field(next));
            let (count, count_max) = if names_missing_setting || is_error_or_start(&text) {
                (&mut error_count, RELEVANT_MESSAGES_MAX)
            } else if line::is_warning(&text) || line::is_finished_work(&text) {
                (&mut minor_count, MINOR_MESSAGES_MAX)
            } else {
                // An ordinary message explains nothing, so none of its occurrences is kept.
                return 0;
            };

            *count += 1;
            if *count <= count_max { REPETITIONS_MIN } else { 0 }
        });
        if *remaining > 0 {
            *remaining -= 1;
            relevant.extend([index, index + 1]);
        }
    }

    relevant.extend(last_harmless);
    // The loop has also added the line after each kept one, which may belong to an optional failure.
    &relevant - &optional
}

/// Finds the lines that belong to a failure of optional work, such as sending telemetry. The stack trace below such a
/// message may name a failed connection or list the fields of an error. On their own, these lines would look like a
/// real problem.
fn optional_exceptions(lines: &[&str]) -> SortedSet<usize> {
    let mut exceptions = SortedSet::new();
    // The line that introduces the current stack trace: the last one that is neither an exception nor part of a trace.
    let mut header: Option<&str> = None;

    for (index, text) in lines.iter().copied().enumerate() {
        let is_exception = line::is_exception(text);
        if !is_exception && !continues_trace(text) {
            header = Some(text);
            continue;
        }

        // An exception may name a failed connection, and an indented line may be a field of the error.
        let looks_like_problem =
            if is_exception { line::mentions_server(text) } else { text.starts_with(' ') && !line::is_noise(text) };
        if looks_like_problem && header.is_some_and(is_optional_failure) {
            exceptions.insert(index);
        }
    }
    exceptions
}

fn is_optional_failure(text: &str) -> bool {
    line::is_optional(text) && (line::error_score(text) >= ERROR_SCORE_MIN || line::is_warning(text))
}

fn continues_trace(text: &str) -> bool {
    text.is_empty()
        || text.starts_with(char::is_whitespace)
        || ["Traceback (", "During handling of", "The above exception"].iter().any(|start| text.starts_with(start))
}

/// Whether the line is noise, or the source code that Python prints below a frame.
fn is_trace(lines: &[&str], index: usize) -> bool {
    let follows_frame =
        index.checked_sub(1).is_some_and(|previous| lines[previous].trim_start().starts_with("File \""));
    line::is_noise(lines[index]) || follows_frame && lines[index].starts_with("    ")
}

fn is_error_or_start(text: &str) -> bool {
    line::error_score(text) >= ERROR_SCORE_MIN || is_success(text) || line::classify(text).is_some()
}

/// Identifies the message of a line. Words with digits are omitted, because times, IDs and counters differ between its
/// occurrences.
fn message_key(text: &str) -> String {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '-');
    let mut key: String = words.filter(|word| !word.contains(|c: char| c.is_ascii_digit())).collect();

    // Drivers report every refused connection with the same words, so the port identifies the server.
    if (text.contains("refused") || text.contains("REFUSED"))
        && let Some(LineError::Unreachable(Peer { port: Some(port), .. })) = line::classify(text)
    {
        key += &port.to_string();
    }
    key
}

/// Identifies the message of a line as it was logged.
pub fn message_of(text: &str) -> String {
    message_key(&line::simplify(text))
}

/// Whether a line as it was logged reports an error or a warning.
pub fn is_problem(text: &str) -> bool {
    let text = line::simplify(text);
    line::error_score(&text) >= ERROR_SCORE_MIN || line::is_warning(&text) || line::classify(&text).is_some()
}

/// Makes the fix of the service `name` readable in the diagnosis of another service.
pub fn fix_for(name: &ServiceName, fix: Option<String>) -> String {
    match fix {
        None => format!("orca why {name}"),
        // A command has the name as its argument, and a fix that `name` has inherited names its service already.
        Some(fix) if fix.starts_with("orca ") || fix.starts_with(&format!("for {}/", name.project)) => fix,
        Some(fix) => format!("for {name}: {fix}"),
    }
}

/// Whether this is Pydantic's "Field required". The line before it has the name of the missing setting.
fn is_required_field(text: &str) -> bool {
    text.trim().to_lowercase().starts_with("field required")
}

/// The lines without empty ones and noise, each with its index in `lines`. A line whose meaning depends on the next
/// one, such as an error that ends with a colon, is completed from it.
fn clean_lines(lines: &[String]) -> Vec<(usize, String)> {
    let cleaned = lines.iter().map(|text| line::sanitize(&line::main_php_message(text)).trim().to_owned()).enumerate();
    let cleaned: Vec<(usize, String)> = cleaned.filter(|(_, text)| !text.is_empty() && !line::is_noise(text)).collect();

    let joined = cleaned.iter().enumerate().map(|(position, (line_index, text))| {
        let text = match cleaned.get(position + 1) {
            Some((_, next)) if is_required_field(next) => {
                format!("variable {} is required", text.to_uppercase())
            }
            Some((_, next)) if text.ends_with(':') && line::error_score(text) >= ERROR_SCORE_MIN => {
                format!("{text} {next}")
            }
            Some(_) | None => text.clone(),
        };
        (*line_index, text)
    });
    joined.collect()
}

/// Whether the line reports a successful start or connection.
fn is_success(text: &str) -> bool {
    const SUCCESS: [&str; 5] =
        ["ready to accept connections", "startup complete", "successfully connected", "connected to ", "listening on"];
    let lowercase = text.to_lowercase();
    SUCCESS.iter().any(|words| lowercase.contains(words))
        // A question, such as "is the server listening on port 5432?", is part of an error message.
        && !lowercase.contains('?')
        && line::error_score(text) < ERROR_SCORE_MIN
}

/// The other services of the project, and the internal services of other projects.
pub fn reachable_services(view: View<'_>, name: &ServiceName) -> Vec<ReachableService> {
    let others = view.state.services.iter().filter(|(other, _)| *other != name);
    let others = others.filter(|(other, deployed)| other.project == name.project || deployed.spec().internal);
    let own = view.state.services.get(name);
    let described = others.map(|(other, deployed)| {
        let is_ready = ready_replica_exists(view, other);
        let image = match &deployed.spec().source {
            Source::Image(image) => image.clone(),
            Source::Module(_) => String::new(),
        };
        let is_dependency = own.is_some_and(|own| own.spec().depends_on.contains(&other.service));
        ReachableService { name: other.clone(), image, port: deployed.spec().port, is_ready, is_dependency }
    });
    described.collect()
}

pub fn ready_replica_exists(view: View<'_>, name: &ServiceName) -> bool {
    view.state.placements_of(name).any(|(id, placement)| {
        !view.inventory.is_unreachable(placement.node, view.now)
            && view.inventory.replica(placement.node, id).is_some_and(|report| report.phase == Phase::Ready)
    })
}

impl DecisiveLine {
    pub fn error(&self) -> Option<&LineError> {
        self.error.as_ref()
    }

    pub fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    pub fn is_optional(&self) -> bool {
        line::is_optional(&self.text)
    }

    pub fn is_bug(&self) -> bool {
        line::is_bug(&self.text)
    }

    pub fn shows_limit(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.category() == Category::Limit)
    }

    /// The strictest kind of confirmation that the line gives. `finishes_work` is true if the log also shows progress.
    fn strictest_confirmation(&self, others: &[ReachableService], finishes_work: bool) -> Option<Confirmation> {
        /// Words which show that the service's own login to another server was refused, and not that of a user.
        const OWN_LOGINS: [&str; 5] =
            ["password authentication", "access denied for user", "wrongpass", "noauth", "smtp"];

        let has_error_level = !line::is_advisory(&self.text);
        let lowercase = self.text.to_lowercase();
        let is_fault = match (self.peer(), self.error.as_ref().map(LineError::category)) {
            (_, Some(Category::Limit)) => return Some(Confirmation::Limit),
            // A program that calls many servers logs the failures of some, and continues with the others. A failed
            // connection therefore counts only if no work is finished, or if the server is a service of the cluster.
            (Some(peer), Some(Category::Fault)) => (has_error_level && !finishes_work) || names_service(peer, others),
            // A schema mismatch counts even if it is logged as a warning.
            (None, Some(Category::Fault)) => has_error_level || self.error == Some(LineError::SchemaMismatch),
            // Of the remaining lines, only a refusal of the service's own login is a fault.
            (_, Some(Category::Rejection | Category::Ambiguous) | None) => {
                self.error == Some(LineError::LoginRefused) && OWN_LOGINS.iter().any(|words| lowercase.contains(words))
            }
        };

        match is_fault {
            true => Some(Confirmation::Fault),
            false => (has_error_level && self.is_bug()).then_some(Confirmation::Bug),
        }
    }

    /// Whether the line reports the end of a thread, or of a connection that nothing restores.
    fn shows_halt(&self) -> bool {
        const ENDINGS: &str = "exception in thread|never retrieved|panicked at|unhandled|uncaught|connection lost|\
                               lost connection|connection closed|channel closed|consumer cancel|giving up|deadlock";

        let lowercase = self.text.to_lowercase();
        let has_failed =
            self.is_error() && self.error.as_ref().is_some_and(|error| error.category() != Category::Ambiguous);
        let has_ended = has_failed
            || matches!(self.error, Some(LineError::ConnectionClosed(_)))
            || ENDINGS.split('|').any(|words| lowercase.contains(words));
        let will_retry = lowercase.contains("retry") || lowercase.contains("waiting");
        has_ended && !will_retry
    }

    /// Whether the line shows that valid requests are rejected, because of a setting or the permissions of a file.
    fn shows_wrong_rejection(&self) -> bool {
        let Some(LineError::Rule(rule)) = &self.error else { return false };
        let is_denied_path = rule.code == Some(Code::PermissionDenied) && self.text.contains('/');
        rule.category == Category::Rejection || is_denied_path
    }

    /// The server to which a connection has failed.
    pub fn peer(&self) -> Option<&Peer> {
        match self.error.as_ref()? {
            LineError::Unreachable(peer) | LineError::ConnectionClosed(peer) | LineError::NoSuchHost(peer) => {
                Some(peer)
            }
            _ => None,
        }
    }

    /// Whether the outage of another server can be the reason for the line.
    pub fn is_about_server(&self) -> bool {
        let lowercase = self.text.to_lowercase();
        // A recognized error has a cause of its own, unless it is about a connection pool or an unusable connection.
        let may_wait_for_server =
            self.error.is_none() || ["pool", "closed", "queryable"].iter().any(|word| lowercase.contains(word));
        self.peer().is_some() || (may_wait_for_server && line::mentions_server(&self.text))
    }

    /// Appends the cause that the line shows to the diagnosis of a symptom, a failed release command or a failed job,
    /// and keeps its code. Other diagnoses are left unchanged. That of an exit, for example, already has its cause.
    pub fn annotate(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Finding) {
        let Some(deployed) = view.state.services.get(name) else { return };
        if !diagnosis.needs_logs() && !diagnosis.has_code(&[Code::ReleaseFailed, Code::JobFailed]) {
            return;
        }

        let others = reachable_services(view, name);
        let advice =
            self.explain(Keys::of(view.state, name), name, deployed.spec(), &others, may_quote(view, name, diagnosis));
        diagnosis.add_explanation(&format!("according to its log, {}", advice.cause));

        if self.is_recognized() || diagnosis.is_serving() {
            diagnosis.fix = Some(advice.fix);
        }
        self.add_as_evidence(view, name, diagnosis);
    }

    /// Names the line of the dependency `name` as the cause in the diagnosis of its client. The caller checks that the
    /// dependency has no [outdated secret](may_quote).
    pub fn annotate_client(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Finding) {
        let Some(deployed) = view.state.services.get(name) else { return };

        let advice =
            self.explain(Keys::of(view.state, name), name, deployed.spec(), &reachable_services(view, name), true);
        diagnosis.add_explanation(&format!("according to the log of its dependency {name}, {}", advice.cause));
        diagnosis.fix = Some(fix_for(name, Some(advice.fix)));
        diagnosis.evidence.push(Evidence::LogLine(self.text.clone()));
    }

    /// Adds a line that is older than the symptom to the evidence, unless it is already there as the cause.
    pub fn add_as_earlier(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Finding) {
        if view.state.outdated_secrets(name).is_empty() && !printed_lines(diagnosis).contains(&self.text) {
            let observation = format!("logged just as often before this began: {}", line::quote(&self.text));
            diagnosis.evidence.push(Evidence::Observation(observation));
        }
    }

    /// Quotes the line in the cause, after `introduction`, without claiming that it is the cause.
    pub fn mention(&self, view: View<'_>, name: &ServiceName, introduction: &str, diagnosis: &mut Finding) {
        if may_quote(view, name, diagnosis) {
            diagnosis.add_clause(&format!("{introduction} {}", line::quote(&self.text)));
        }
        self.add_as_evidence(view, name, diagnosis);
    }

    /// Adds the line to the evidence, unless the diagnosis already has the output or the line may contain a secret.
    pub fn add_as_evidence(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Finding) {
        if printed_lines(diagnosis).is_empty() && may_quote(view, name, diagnosis) {
            diagnosis.evidence.push(Evidence::LogLine(self.text.clone()));
        }
    }

    pub fn is_recognized(&self) -> bool {
        self.error.is_some()
    }

    /// Whether the line reports an error, as opposed to a warning.
    pub fn is_error(&self) -> bool {
        line::error_score(&self.text) >= ERROR_SCORE_MIN
    }

    /// The cause and the fix that the line suggests, adapted to the service's specification.
    pub fn explain(
        &self,
        keys: &Keys,
        name: &ServiceName,
        spec: &Service,
        others: &[ReachableService],
        may_quote: bool,
    ) -> Advice {
        let quotation = if may_quote { format!(": {}", line::quote(&self.text)) } else { String::new() };
        let Some(error) = &self.error else {
            let cause = format!("it failed with an error that Orca does not recognize{quotation}");
            let fix = format!("read the lines around this error: orca logs {name} --tail 200");
            return Advice { code: None, cause, fix, blames_peer: false };
        };

        let mut advice = line::advice(keys, name, others, error, &quotation);
        line::adapt_to_settings(keys, &mut advice, error, spec, &self.text);

        if let LineError::Unreachable(peer) | LineError::NoSuchHost(peer) = error {
            mention_host_variable(&mut advice, error, peer, spec);
        }

        // The usual fix is to set `init = false`, which does not help a service that already has it.
        if advice.code == Some(Code::NotPidOne) && spec.init == Some(false) {
            "`init = false` is already set: make the image's entry point start it with `exec`"
                .clone_into(&mut advice.fix);
        }
        advice
    }
}

/// Adds to the advice for a failed connection to `peer` the environment variable that configures that server, if any.
fn mention_host_variable(advice: &mut Advice, error: &LineError, peer: &Peer, spec: &Service) {
    let hosts = match peer.host.as_deref() {
        Some(host) if !peer.is_own_container() => vec![host],
        // A DNS lookup has failed for an unknown host, which cannot be localhost.
        None if matches!(error, LineError::NoSuchHost(_)) => Vec::new(),
        // The line names the service's own container, or it names no host and the server may be localhost.
        Some(_) | None => vec!["localhost", "127.0.0.1"],
    };
    let Some(variable) = variable_with(spec, &hosts) else { return };

    if peer.host.is_none() {
        advice.cause += &format!("; {variable} points to localhost, which is its own container");
        advice.fix = format!("if {variable} refers to that server, use the name of its service as the host");
    } else if !advice.blames_peer {
        advice.fix += &format!(" (see {variable})");
    }
}

/// Whether the first label of the peer's host is the name of one of these services.
fn names_service(peer: &Peer, others: &[ReachableService]) -> bool {
    let label = peer.host.as_deref().and_then(|host| host.split('.').next());
    others.iter().any(|other| Some(other.name.service.hyphenated()) == label)
}

/// Whether a log line may be shown. The leader redacts the current values of secrets, but cannot redact a previous
/// value, which a running replica may still have. Output in the diagnosis is safe, because the replica's node has
/// redacted it.
fn may_quote(view: View<'_>, name: &ServiceName, diagnosis: &Finding) -> bool {
    !printed_lines(diagnosis).is_empty() || view.state.outdated_secrets(name).is_empty()
}

/// The name of a variable whose value contains one of the hosts. Values are never shown.
fn variable_with<'a>(spec: &'a Service, hosts: &[&str]) -> Option<&'a str> {
    let entry = spec.env.iter().find(|(_, value)| {
        // Secret references are replaced with empty strings, so only the literal text is searched.
        let value = value.resolve(|_| Some(String::new())).unwrap_or_default();
        value.split(['/', '@', ',', ' ', '=', ';', ':']).any(|part| hosts.contains(&part))
    });
    entry.map(|(variable, _)| variable.as_str())
}
