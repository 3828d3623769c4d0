//! Decides when a finding of the diagnosis engine is reported and when it has cleared. Reported problems are in the
//! replicated state. Only the timers are local, so a change of leader can delay a report but cannot repeat it.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::command::problem::ProblemChange;
use orca_model::diagnosis::health::{CheckOutcome, Health, HealthFinding, HealthSeverity};
use orca_model::state::State;
use orca_model::state::problem::Problem;
use orca_model::time::Timestamp;

/// The time between two evaluations.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// A problem must be present for this long to be reported, and absent for this long to clear.
const DEBOUNCE: Duration = Duration::from_secs(60);
/// A shorter absence does not restart the timer of a finding: a crashing replica is briefly ready again and again.
const ABSENCE_MAX: Duration = Duration::from_secs(30);
/// The limit for each of cause, fix and explanation in an event.
const TEXT_BYTES_MAX: usize = 600;

/// The timers of one leader.
#[derive(Debug, Default)]
pub struct Monitor {
    /// The first and the last time at which each recent finding was present.
    present: SortedMap<String, (Timestamp, Timestamp)>,
    /// Since when each reported problem is known to be absent.
    absent: SortedMap<String, Timestamp>,
    /// The code of each reported finding when it was last seen as a warning.
    warning_codes: SortedMap<String, String>,
}

/// The changes to propose. They are returned again until the state contains them.
#[derive(Debug)]
pub struct ProblemChanges {
    pub found: Vec<HealthFinding>,
    pub cleared: Vec<ProblemChange>,
}

impl Monitor {
    pub fn observe(&mut self, state: &State, health: &Health, now: Timestamp) -> ProblemChanges {
        let findings = self.with_escalations(state, health);
        self.present.retain(|key, (_, last)| is_cause(&findings, key) || now.since(*last) < ABSENCE_MAX);

        // The effect of another finding is not reported, and its timer starts only when it outlasts its cause.
        let mut found = Vec::new();
        for finding in findings.iter().filter(|finding| finding.caused_by.is_none()) {
            let (first, last) = self.present.entry(finding.key.clone()).or_insert((now, now));
            *last = now;
            if now.since(*first) >= DEBOUNCE && !state.problems.contains_key(&finding.key) {
                found.push(finding.clone());
            }
        }

        let before = std::mem::take(&mut self.absent);
        let mut cleared = Vec::new();
        for (key, problem) in &state.problems {
            if findings.iter().any(|finding| finding.key == *key) || is_unknown(state, health, problem) {
                continue;
            }
            let since = before.get(key).copied().unwrap_or(now);
            self.absent.insert(key.clone(), since);
            if now.since(since) >= DEBOUNCE {
                cleared.push(ProblemChange::Cleared { key: key.clone() });
            }
        }
        ProblemChanges { found, cleared }
    }

    /// A service has one finding, so a lasting warning, such as an abandoned update, would hide a later outage. A
    /// critical problem of another kind is therefore tracked under a second key.
    fn with_escalations(&mut self, state: &State, health: &Health) -> Vec<HealthFinding> {
        self.warning_codes.retain(|key, _| state.problems.contains_key(key));

        let mut findings = health.findings.clone();
        for finding in health.findings.iter().filter(|finding| finding.is_service_diagnosis()) {
            let key = format!("{}:critical", finding.key);
            let is_reported = state.problems.contains_key(&finding.key);
            let is_other_fault = self.warning_codes.get(&finding.key).is_some_and(|code| *code != finding.code);

            match finding.severity {
                HealthSeverity::Warning if is_reported => {
                    self.warning_codes.insert(finding.key.clone(), finding.code.clone());
                }
                HealthSeverity::Critical if is_other_fault || state.problems.contains_key(&key) => {
                    findings.push(HealthFinding { key, ..finding.clone() });
                }
                HealthSeverity::Warning | HealthSeverity::Critical => {}
            }
        }
        findings
    }
}

fn is_cause(findings: &[HealthFinding], key: &str) -> bool {
    findings.iter().any(|finding| finding.key == key && finding.caused_by.is_none())
}

/// Whether a finding may be missing only because it was not measured.
fn is_unknown(state: &State, health: &Health, problem: &Problem) -> bool {
    let is_removed = problem.service.as_ref().is_some_and(|service| state.services.get(service).is_none());
    let mut unknown = health.checks.iter().filter(|check| check.outcome == CheckOutcome::Unknown);
    !is_removed && unknown.any(|check| problem.checks.contains(&check.name))
}

/// The change that reports a finding. `explanation` is the text of a language model.
pub fn report(health: &Health, finding: &HealthFinding, explanation: Option<&str>) -> ProblemChange {
    let severity = match finding.severity {
        HealthSeverity::Critical => "critical",
        HealthSeverity::Warning => "warning",
    };

    let cause = one_line(&finding.cause);
    let fix = finding.fix.as_deref().map(|fix| format!("; fix: {}", one_line(fix))).unwrap_or_default();
    let explanation = explanation.map(|text| format!("; AI explanation: {}", one_line(text))).unwrap_or_default();
    let text = format!("{severity}: {cause}{fix}{explanation}");
    let service = match finding.services.as_slice() {
        [service] => Some(service.clone()),
        _ => None,
    };

    let failed = health.checks.iter().filter(|check| check.outcome == CheckOutcome::Failed);
    let problem = Problem { cause, service, checks: failed.map(|check| check.name.clone()).collect() };
    ProblemChange::Found { key: finding.key.clone(), problem, text }
}

fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let mut line = words.collect::<Vec<_>>().join(" ");
    if line.len() > TEXT_BYTES_MAX {
        line.truncate(line.floor_char_boundary(TEXT_BYTES_MAX));
        line.push('…');
    }
    line
}

/// One server's view of whether the cluster has lost its quorum. No leader exists to report that.
#[derive(Debug, Default)]
pub struct QuorumMonitor {
    is_lost: bool,
    /// Since when the observations contradict `is_lost`.
    contradicted_since: Option<Timestamp>,
}

impl QuorumMonitor {
    /// Returns whether the quorum counts as lost.
    pub fn observe(&mut self, reaches_leader: bool, now: Timestamp) -> bool {
        if reaches_leader != self.is_lost {
            self.contradicted_since = None;
        } else if now.since(*self.contradicted_since.get_or_insert(now)) >= DEBOUNCE {
            *self = QuorumMonitor { is_lost: !self.is_lost, contradicted_since: None };
        }
        self.is_lost
    }
}

#[cfg(test)]
mod tests {
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::diagnosis::health::HealthCheck;
    use orca_model::event::Actor;

    use super::*;
    use crate::apply::Apply as _;

    fn check(name: &str, outcome: CheckOutcome) -> HealthCheck {
        HealthCheck { name: name.to_owned(), outcome, detail: String::new() }
    }

    /// `x`: the finding is present; `.`: its check passes; `?`: its check is unknown. A service has an abandoned update
    /// (`u`), some errors (`e`), an outage (`E`), or an outage that the finding causes (`c`).
    fn health(sample: char) -> Health {
        let finding = HealthFinding {
            key: "disk-full:one".to_owned(),
            code: "disk-full".to_owned(),
            severity: HealthSeverity::Warning,
            services: Vec::new(),
            nodes: vec!["one".to_owned()],
            cause: "the disk is full".to_owned(),
            evidence: Vec::new(),
            fix: Some("delete files".to_owned()),
            caused_by: None,
            explained: None,
        };

        let outcome = match sample {
            'x' => CheckOutcome::Failed,
            '?' => CheckOutcome::Unknown,
            _ => CheckOutcome::Passed,
        };

        let code = if sample == 'u' { "rolled-back" } else { "errors" };
        let of_service = HealthFinding {
            key: HealthFinding::service_key(&"shop/api".parse().unwrap()),
            code: code.to_owned(),
            severity: if matches!(sample, 'E' | 'c') { HealthSeverity::Critical } else { HealthSeverity::Warning },
            cause: code.to_owned(),
            fix: None,
            caused_by: (sample == 'c').then(|| finding.key.clone()),
            ..finding.clone()
        };

        Health {
            findings: match sample {
                'x' => vec![finding],
                'c' => vec![finding, of_service],
                'u' | 'e' | 'E' => vec![of_service],
                _ => Vec::new(),
            },
            checks: vec![check("disk", outcome), check("unrelated", CheckOutcome::Unknown)],
        }
    }

    fn apply(state: &mut State, step: u64, changes: Vec<ProblemChange>) -> CommandResult {
        let command = Command::UpdateProblems(changes);
        state.apply(step, Entry { at: Timestamp(0), actor: Actor::Orca, source: None, command })
    }

    /// Evaluates one sample every 10 s, and returns the events with their second. `|` is a change of leader.
    fn events(samples: &str) -> Vec<String> {
        let mut state = State::default();
        let mut monitor = Monitor::default();
        for (step, sample) in (0..).zip(samples.chars()) {
            if sample == '|' {
                monitor = Monitor::default();
                continue;
            }
            let health = health(sample);
            let ProblemChanges { found, mut cleared } = monitor.observe(&state, &health, Timestamp(step * 10_000));
            cleared.extend(found.iter().map(|finding| report(&health, finding, None)));
            apply(&mut state, step, cleared);
        }
        state.events.iter().map(|event| format!("{} {}", event.index.0 * 10, event.text)).collect()
    }

    const FOUND: &str = "60 warning: the disk is full; fix: delete files";

    #[test]
    fn a_problem_is_reported_once_when_it_persists_and_once_when_it_clears() {
        assert_eq!(events("xxxxxxxxxx.........."), [FOUND, "160 resolved: the disk is full"]);
    }

    #[test]
    fn an_effect_is_reported_only_if_it_outlasts_its_cause() {
        assert_eq!(events("ccccccccEEEE.."), [FOUND]);
        assert_eq!(events("ccccccccEEEEEEE")[2], "140 critical: errors");
    }

    #[test]
    fn a_persistent_warning_does_not_hide_an_outage_and_a_growing_fault_is_reported_once() {
        let expected = ["60 warning: rolled-back", "140 critical: errors", "270 resolved: errors"];
        assert_eq!(events("uuuuuuuuEEEEEEEE|EEEEuuuuuuuu"), expected);
        assert_eq!(events("eeeeeeeeEEEEEEEEEE"), ["60 warning: errors"]);
    }

    #[test]
    fn brief_problems_are_not_reported() {
        assert_eq!(events("xxxxxx...xxxxxx.........."), [""; 0]);
    }

    #[test]
    fn an_intermittent_problem_is_reported_once() {
        assert_eq!(events("x..x..x.....x.....x.....x"), [FOUND]);
    }

    #[test]
    fn a_new_leader_neither_repeats_a_problem_nor_clears_it_without_a_measurement() {
        assert_eq!(events("xxxxxxx|??????????xxxxxxxxxx"), [FOUND]);
        assert_eq!(events("xxxxxxx|...?......."), [FOUND, "180 resolved: the disk is full"]);
    }

    #[test]
    fn a_repeated_proposal_changes_nothing() {
        let mut state = State::default();
        let health = health('x');
        let finding = &health.findings[0];
        for change in [report(&health, finding, None), ProblemChange::Cleared { key: finding.key.clone() }] {
            assert!(matches!(apply(&mut state, 1, vec![change.clone()]), CommandResult::Done { .. }));
            assert!(matches!(apply(&mut state, 2, vec![change]), CommandResult::Unchanged { .. }));
        }
        assert_eq!(state.events.len(), 2);
    }

    #[test]
    fn an_explanation_becomes_one_line_of_limited_length() {
        let health = health('x');
        let explanation = format!("It is\n\x1bfull. {}", "é".repeat(1_000));
        let change = report(&health, &health.findings[0], Some(&explanation));
        let ProblemChange::Found { text, .. } = change else { panic!("it is not a report") };
        let start = "warning: the disk is full; fix: delete files; AI explanation: It is full.";
        assert_eq!(text, format!("{start} {}…", "é".repeat(294)));
    }

    #[test]
    fn the_quorum_is_lost_and_restored_after_a_minute_each() {
        let mut monitor = QuorumMonitor::default();
        let samples = (0..).zip("xxx.xxxxxxx..x.......".chars());
        let lost = samples.map(|(step, sample)| monitor.observe(sample == '.', Timestamp(step * 10_000)));
        let lost: String = lost.map(|is_lost| if is_lost { 'x' } else { '.' }).collect();
        assert_eq!(lost, "..........xxxxxxxxxx.");
    }
}
