//! Finds the cause of a failure in a service's log lines. [`line`](mod@crate::line) classifies single lines; this
//! module selects the decisive one and relates it to the cluster's state.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use orca_cluster::view::View;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::report::excerpt::is_frame;
use orca_model::report::replica::Phase;
use orca_model::spec::{Service, Source};
use orca_model::state::Evidence;

use crate::line::{self, Advice, ERROR_SCORE_MIN, LineError, Peer, ReachableService};

/// The number of distinct messages that are kept of a replica's log.
const RELEVANT_MESSAGES_MAX: usize = 30;

/// The line that best explains a failure.
#[derive(Debug)]
pub struct DecisiveLine {
    /// Its index in the output.
    pub index: usize,
    text: String,
    /// `None` for an error that no rule recognizes.
    error: Option<LineError>,
}

/// How much a line explains, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A failed connection that the client will retry.
    Warning,
    /// An error that no rule recognizes, with its [score](line::error_score).
    Unrecognized(u8),
    Vague,
    Specific,
    /// An exception that no rule recognizes. It ended a request or the process, which a recognized line may not have.
    Exception,
    VagueFatal,
    SpecificFatal,
}

/// Whether the diagnosis is a symptom that the recent log lines of running replicas may explain.
pub fn needs_logs(diagnosis: &Diagnosis) -> bool {
    is_serving(diagnosis.code) || is_failed_probe(diagnosis.code)
}

fn is_serving(code: Code) -> bool {
    matches!(code, Code::Errors | Code::BadResponse | Code::Slow | Code::ErrorsLogged)
}

fn is_failed_probe(code: Code) -> bool {
    matches!(
        code,
        Code::NotListening
            | Code::ProbeStatus
            | Code::ProbeTimeout
            | Code::ProbeFailing
            | Code::ProbeExit
            | Code::ProbeGrpc
    )
}

/// The line that best explains a diagnosis. A failed process or command carries its own output, which comes before
/// `lines` (oldest first).
pub fn decisive_line_of(diagnosis: &Diagnosis, lines: &[String]) -> Option<DecisiveLine> {
    let printed = printed_lines(diagnosis);
    if !printed.is_empty() {
        return find_decisive_line(&printed);
    }

    // A process that serves also logs successes between its errors.
    if is_serving(diagnosis.code) { select_line(&messages(lines), lines) } else { find_decisive_line(lines) }
}

fn printed_lines(diagnosis: &Diagnosis) -> Vec<String> {
    let printed = diagnosis.evidence.iter().filter_map(|evidence| match evidence {
        Evidence::LogLine(line) => Some(line.clone()),
        Evidence::Observation(_) => None,
    });
    printed.collect()
}

/// The line that best explains why a process has exited or is not ready.
pub fn find_decisive_line(lines: &[String]) -> Option<DecisiveLine> {
    let messages = messages(lines);
    // Errors before a successful start did not stop the process.
    let started = messages.iter().rposition(|(_, text)| is_success(text)).unwrap_or(0);
    select_line(&messages[started..], lines)
}

/// The latest message of the highest rank.
fn select_line(messages: &[(usize, String)], lines: &[String]) -> Option<DecisiveLine> {
    let mut ranked = Vec::new();
    for (index, text) in messages.iter().filter(|(_, text)| !line::is_harmless(text)) {
        let error = line::classify(text);
        let has_trace = lines.get(index + 1).is_some_and(|next| is_frame(next));
        if let Some(rank) = rank(text, error.as_ref(), has_trace) {
            ranked.push((rank, DecisiveLine { index: *index, text: text.clone(), error }));
        }
    }

    let best = (0..ranked.len()).max_by_key(|index| ranked[*index].0)?;
    // An exception about a server often omits the details that the driver has logged.
    let specific = ranked.iter().rposition(|(rank, _)| *rank == Rank::Specific);
    let lacks_details = ranked[best].0 == Rank::VagueFatal && ranked[best].1.peer().is_some();
    Some(ranked.swap_remove(specific.filter(|_| lacks_details).unwrap_or(best)).1)
}

fn rank(text: &str, error: Option<&LineError>, has_trace: bool) -> Option<Rank> {
    let score = line::error_score(text);
    let is_fatal = score >= ERROR_SCORE_MIN && (has_trace || line::is_exception(text));

    Some(match error {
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
        // An exception that only reports a failed connection or start is the effect of an earlier line.
        None if is_fatal && !line::mentions_server(text) && !line::mentions_startup(text) => Rank::Exception,
        None if score >= ERROR_SCORE_MIN => Rank::Unrecognized(score),
        None => return None,
    })
}

/// The indexes of the lines that can affect [`decisive_line_of`]: the latest occurrence of each error or success, and
/// the line after it.
pub fn relevant_lines(lines: &[&str]) -> BTreeSet<usize> {
    let mut seen = BTreeSet::new();
    let mut relevant = BTreeSet::new();
    let mut last_harmless = None;

    for (index, text) in lines.iter().enumerate().rev() {
        // Times, process IDs and counters differ between the occurrences of a message.
        let message: String = text.chars().filter(|c| !c.is_ascii_digit()).collect();
        if seen.contains(&message) || line::is_noise(text) {
            continue;
        }
        // One harmless error shows that the log was read, and the others must not displace a real one.
        if line::is_harmless(text) {
            last_harmless = last_harmless.or(Some(index).filter(|_| line::error_score(text) >= ERROR_SCORE_MIN));
            continue;
        }

        let is_setting = lines.get(index + 1).is_some_and(|next| is_required_field(next));
        if is_setting
            || line::error_score(text) >= ERROR_SCORE_MIN
            || is_success(text)
            || line::classify(text).is_some()
        {
            relevant.extend([index, index + 1]);
            seen.insert(message);
        }
        if seen.len() == RELEVANT_MESSAGES_MAX {
            break;
        }
    }

    relevant.extend(last_harmless);
    relevant
}

/// Pydantic prints the name of a missing setting on a line of its own, before this one.
fn is_required_field(text: &str) -> bool {
    text.trim().to_lowercase().starts_with("field required")
}

/// The cleaned lines with their indexes. A message that spans two lines is joined.
fn messages(lines: &[String]) -> Vec<(usize, String)> {
    let cleaned = lines.iter().map(|text| line::sanitize(text).trim().to_owned()).enumerate();
    let cleaned: Vec<(usize, String)> = cleaned.filter(|(_, text)| !text.is_empty() && !line::is_noise(text)).collect();
    let joined = cleaned.iter().enumerate().map(|(index, (line_index, text))| {
        let text = match cleaned.get(index + 1) {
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

fn is_success(text: &str) -> bool {
    const SUCCESS: [&str; 5] =
        ["ready to accept connections", "startup complete", "successfully connected", "connected to ", "listening on"];
    let lowercase = text.to_lowercase();
    SUCCESS.iter().any(|words| lowercase.contains(words))
        && !lowercase.contains('?')
        && line::error_score(text) < ERROR_SCORE_MIN
}

/// The other services of the project, and the internal services of other projects.
pub fn reachable_services(view: View<'_>, name: &ServiceName) -> Vec<ReachableService> {
    let others = view.state.services.iter().filter(|(other, _)| *other != name);
    let others = others.filter(|(other, deployed)| other.project == name.project || deployed.spec().internal);
    let described = others.map(|(other, deployed)| {
        let is_ready = ready_replica_exists(view, other);
        let image = match &deployed.spec().source {
            Source::Image(image) => image.clone(),
            Source::Module(_) => String::new(),
        };
        ReachableService { name: other.clone(), image, port: deployed.spec().port, is_ready }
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
        self.peer().is_some() || self.error.is_none() && line::mentions_server(&self.text)
    }

    /// Adds the cause that the line shows to a symptom. The code does not change. The diagnosis of an exit already has
    /// its cause.
    pub fn annotate(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Diagnosis) {
        let Some(deployed) = view.state.services.get(name) else { return };
        if !needs_logs(diagnosis) && !matches!(diagnosis.code, Code::ReleaseFailed | Code::JobFailed) {
            return;
        }

        let advice = self.explain(name, deployed.spec(), &reachable_services(view, name));
        let cause = match may_quote(view, name, diagnosis) {
            true => advice.cause,
            false => advice.cause.replace(&format!(": {}", line::quote(&self.text)), ""),
        };
        diagnosis.cause = format!("{}; according to its log, {cause}", diagnosis.cause);

        if self.is_recognized() || is_serving(diagnosis.code) {
            diagnosis.fix = Some(advice.fix);
            crate::compose_hints::adapt(view.state, name, &mut diagnosis.fix);
        }
        self.add_as_evidence(view, name, diagnosis);
    }

    /// Quotes the line, unless the diagnosis has the output already.
    pub fn add_as_evidence(&self, view: View<'_>, name: &ServiceName, diagnosis: &mut Diagnosis) {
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

    pub fn explain(&self, name: &ServiceName, spec: &Service, others: &[ReachableService]) -> Advice {
        let Some(error) = &self.error else {
            let cause = format!("it failed with an error that Orca does not recognize: {}", line::quote(&self.text));
            let fix = format!("read the lines around this error: orca logs {name} --tail 200");
            return Advice { code: None, cause, fix, weight: None };
        };

        let mut advice = line::advice(name, others, error, &self.text);
        line::adapt_to_settings(&mut advice, error, spec, &self.text);
        if let LineError::Unreachable(peer) | LineError::NoSuchHost(peer) = error {
            let hosts = match peer.host.as_deref() {
                Some(host) if !peer.is_own_container() => vec![host],
                None if matches!(error, LineError::NoSuchHost(_)) => Vec::new(),
                Some(_) | None => vec!["localhost", "127.0.0.1"],
            };
            match variable_with(spec, &hosts) {
                Some(variable) if peer.host.is_none() => {
                    advice.cause += &format!("; {variable} points to localhost, which is its own container");
                    advice.fix =
                        format!("if {variable} refers to that server, use the name of its service as the host");
                }
                Some(variable) if advice.weight.is_some() => advice.fix += &format!(" (see {variable})"),
                Some(_) | None => {}
            }
        }

        if advice.code == Some(Code::NotPidOne) && spec.init == Some(false) {
            "`init = false` is already set: make the image's entry point start it with `exec`"
                .clone_into(&mut advice.fix);
        }
        advice
    }
}

/// The leader cannot redact the previous value of a secret, which a running replica may still have. The output of an
/// exit is redacted by its node.
fn may_quote(view: View<'_>, name: &ServiceName, diagnosis: &Diagnosis) -> bool {
    !printed_lines(diagnosis).is_empty() || view.state.outdated_secrets(name).is_empty()
}

/// The name of a variable whose value contains one of the hosts. Values are never shown.
fn variable_with<'a>(spec: &'a Service, hosts: &[&str]) -> Option<&'a str> {
    let entry = spec.env.iter().find(|(_, value)| {
        let value = value.resolve(|_| Some(String::new())).unwrap_or_default();
        value.split(['/', '@', ',', ' ', '=', ';', ':']).any(|part| hosts.contains(&part))
    });
    entry.map(|(variable, _)| variable.as_str())
}
