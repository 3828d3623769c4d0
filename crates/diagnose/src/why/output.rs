//! Finds the cause of a failure in a service's log lines. [`line`](mod@crate::line) classifies single lines; this
//! module selects the decisive one and relates it to the cluster's state.

#[cfg(test)]
mod tests;

use orca_cluster::view::View;
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::ServiceName;
use orca_model::report::replica::Phase;
use orca_model::spec::{Service, Source};
use orca_model::state::Evidence;

use crate::line::{self, Advice, ERROR_SCORE_MIN, LineError, ReachableService};

/// The line that best explains a failure.
#[derive(Debug)]
pub struct DecisiveLine {
    /// Its index in the output.
    pub index: usize,
    text: String,
    /// `None` for an error that no rule recognizes.
    error: Option<LineError>,
}

/// Whether the diagnosis is a symptom that the service's recent log lines may explain.
pub fn needs_logs(diagnosis: &Diagnosis) -> bool {
    matches!(
        diagnosis.code,
        Code::Errors
            | Code::NotListening
            | Code::ProbeStatus
            | Code::ProbeTimeout
            | Code::ProbeFailing
            | Code::ProbeExit
            | Code::ReleaseFailed
            | Code::JobFailed
    )
}

/// Adds the cause that `lines` (oldest first) show to a symptom. The code does not change.
pub fn with_logs(view: View<'_>, name: &ServiceName, mut diagnosis: Diagnosis, lines: &[String]) -> Diagnosis {
    // A failed command carries its own output; the service's log also has the lines of other replicas.
    let printed = diagnosis.evidence.iter().filter_map(|evidence| match evidence {
        Evidence::LogLine(line) => Some(line.clone()),
        Evidence::Observation(_) => None,
    });
    let printed: Vec<String> = printed.collect();
    let source = if printed.is_empty() { lines } else { printed.as_slice() };

    let Some(deployed) = view.state.services.get(name) else { return diagnosis };
    let Some(decisive_line) = find_decisive_line(source) else { return diagnosis };

    let advice = decisive_line.explain(name, deployed.spec(), &reachable_services(view, name));
    diagnosis.cause = format!("{}; according to its log, {}", diagnosis.cause, advice.cause);
    if decisive_line.is_recognized() {
        diagnosis.fix = Some(advice.fix);
        crate::compose_hints::adapt(view.state, name, &mut diagnosis.fix);
    }
    if printed.is_empty() {
        diagnosis.evidence.push(Evidence::LogLine(line::sanitize(&lines[decisive_line.index])));
    }
    diagnosis
}

/// In order of preference: the latest specific error, the latest vague one, the most informative unrecognized error,
/// and a warning about a failed connection.
pub fn find_decisive_line(lines: &[String]) -> Option<DecisiveLine> {
    let mut messages = messages(lines);
    // Errors before a successful start did not stop the process.
    if let Some(started) = messages.iter().rposition(|(_, text)| is_success(text)) {
        messages.drain(..started);
    }

    let ranked = messages.into_iter().filter_map(|(index, text)| {
        let error = line::classify(&text);
        let score = line::error_score(&text);
        let rank = match &error {
            // Clients log the connection attempts that they will retry as warnings.
            Some(LineError::Unreachable(_) | LineError::NoSuchHost(_) | LineError::LoginRefused)
                if line::is_advisory(&text) =>
            {
                (0, 0)
            }
            Some(_) if line::is_advisory(&text) => return None,
            Some(error) if error.is_vague() => (2, 0),
            Some(_) => (3, 0),
            None if score >= ERROR_SCORE_MIN => (1, score),
            None => return None,
        };
        Some((rank, DecisiveLine { index, text, error }))
    });
    ranked.max_by_key(|(rank, _)| *rank).map(|(_, candidate)| candidate)
}

/// The cleaned lines with their indexes. A message that spans two lines is joined.
fn messages(lines: &[String]) -> Vec<(usize, String)> {
    let cleaned = lines.iter().map(|text| line::sanitize(text).trim().to_owned()).enumerate();
    let cleaned: Vec<(usize, String)> = cleaned.filter(|(_, text)| !text.is_empty() && !line::is_noise(text)).collect();
    let joined = cleaned.iter().enumerate().map(|(index, (line_index, text))| {
        let text = match cleaned.get(index + 1) {
            // Pydantic prints the name of a setting on a line of its own.
            Some((_, next)) if next.to_lowercase().starts_with("field required") => {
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
        let is_ready = view.state.placements_of(other).any(|(id, placement)| {
            !view.inventory.is_unreachable(placement.node, view.now)
                && view.inventory.replica(placement.node, id).is_some_and(|report| report.phase == Phase::Ready)
        });
        let image = match &deployed.spec().source {
            Source::Image(image) => image.clone(),
            Source::Module(_) => String::new(),
        };
        ReachableService { name: other.clone(), image, port: deployed.spec().port, is_ready }
    });
    described.collect()
}

impl DecisiveLine {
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

/// The name of a variable whose value contains one of the hosts. Values are never shown.
fn variable_with<'a>(spec: &'a Service, hosts: &[&str]) -> Option<&'a str> {
    let entry = spec.env.iter().find(|(_, value)| {
        let value = value.resolve(|_| Some(String::new())).unwrap_or_default();
        value.split(['/', '@', ',', ' ', '=', ';', ':']).any(|part| hosts.contains(&part))
    });
    entry.map(|(variable, _)| variable.as_str())
}
