//! The result of a rollout: its receipt, its failure, or the work that continues after the command stops waiting.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it. `cut`
//! counts the connections that closed before their response ended, and `moved` the WebSockets that were closed so that
//! their clients reconnect to a new replica.

use orca_cluster::verdict::{AwaitedChange, Verdict};
use orca_model::diagnosis::Code;
use orca_model::human::{count, format_thousands, latency};
use orca_model::id::{Revision, ServiceName};
use orca_model::state::{Outcome, Receipt};
use orca_model::status::ServiceState;

use super::super::text::{Text, TextStyle};
use super::super::{Screen, history};
use super::{TrackedRollout, Tracker};
use crate::exit::{Exit, Failure};
use crate::time;

impl Tracker {
    pub fn verdicts(&self) -> impl Iterator<Item = (&ServiceName, Verdict, Option<&Receipt>)> {
        self.rollouts.iter().map(|(name, rollout)| (name, rollout.verdict, rollout.receipt()))
    }

    /// The combined verdict of all finished rollouts: the failure that determines the exit code, if any.
    pub fn verdict(&self) -> Verdict {
        let failed = self.rollouts.values().map(|rollout| rollout.verdict).filter(|verdict| verdict.is_failure());
        failed.max_by_key(|verdict| failure_exit_code(*verdict)).unwrap_or(Verdict::Done)
    }

    /// Adds the pending work and its diagnosis to the failure of a command that stops waiting.
    pub fn explain(&self, mut failure: Failure, screen: &Screen) -> Failure {
        for (name, rollout) in self.rollouts.iter().filter(|(_, rollout)| rollout.verdict == Verdict::InProgress) {
            failure = failure.with_cause(format!("{name} is waiting {}", rollout.reasons(screen)));
            let diagnosis = rollout.latest_status.as_ref().and_then(|service| service.diagnosis.as_ref());
            if let Some(diagnosis) = diagnosis.filter(|diagnosis| diagnosis.code != Code::Starting) {
                failure = failure.with_cause(format!("{name}: {}", diagnosis.cause)).with_evidence(&diagnosis.evidence);
                failure.fixes.extend(diagnosis.fix.clone());
            }
        }

        failure.others = self.failures();
        failure
    }

    /// The summary shown when all rollouts succeeded.
    pub fn summary(&self, screen: &Screen) -> Vec<Text> {
        let has_several = self.rollouts.len() > 1;
        let mut lines = Vec::new();
        for (name, rollout) in &self.rollouts {
            let prefix = if has_several { format!("{name}: ") } else { String::new() };
            match (&rollout.verdict, rollout.receipt().filter(|receipt| receipt.outcome.is_done())) {
                (Verdict::Done, Some(receipt)) => lines.extend(receipt_lines(name, &prefix, rollout.awaited, receipt)),
                (Verdict::Done, None) => {
                    let word = match rollout.awaited {
                        AwaitedChange::Removed => "Removed",
                        AwaitedChange::Stopped => "Stopped",
                        AwaitedChange::Revision(_)
                        | AwaitedChange::Restarted(_)
                        | AwaitedChange::Promoted(_)
                        | AwaitedChange::Scaled(..)
                        | AwaitedChange::Settled
                        | AwaitedChange::Started => "Done",
                    };
                    let elapsed = time::format_elapsed(screen.now.since(self.started));
                    lines.push(
                        Text::plain(prefix.clone())
                            .append(TextStyle::Green, word)
                            .append(TextStyle::Plain, format!(" in {elapsed}.")),
                    );
                }
                (Verdict::Canary, _) => lines.extend(canary_lines(name, &prefix, rollout)),
                (Verdict::InProgress | Verdict::RolledBack | Verdict::Degraded | Verdict::Superseded, _) => {}
            }

            if rollout.verdict == Verdict::Done && rollout.stays_stopped() {
                let text = format!("{prefix}The service is stopped: nothing runs until `orca start {name}`.");
                lines.push(Text::styled(TextStyle::Yellow, text));
            }
        }

        lines
    }

    /// The combined failure, if any rollout failed.
    pub fn failure(&self) -> Option<Failure> {
        Failure::combine(self.failures())
    }

    /// Shortens the causes that the lines of a brief log have already shown.
    pub fn omit_shown_causes(&self, failure: &mut Failure) {
        for rollout in self.rollouts.values() {
            failure.causes.iter_mut().for_each(|cause| rollout.log.shorten_cause(cause));
        }
        failure.others.iter_mut().for_each(|other| self.omit_shown_causes(other));
    }

    pub fn failure_of(&self, name: &ServiceName) -> Option<Failure> {
        self.rollouts.get(name)?.failure(name)
    }

    /// Orders dependencies before their dependants, so that the root cause is reported first.
    fn failures(&self) -> Vec<Failure> {
        let mut remaining: Vec<(&ServiceName, &TrackedRollout)> =
            self.rollouts.iter().filter(|(_, rollout)| rollout.verdict.is_failure()).collect();
        let mut failures = Vec::new();
        while !remaining.is_empty() {
            let has_failed_dependency = |name: &ServiceName| {
                let dependencies = self.dependencies.get(name);
                dependencies
                    .is_some_and(|dependencies| remaining.iter().any(|(other, _)| dependencies.contains(*other)))
            };
            // One always exists, because files with a dependency cycle are rejected.
            let index = remaining.iter().position(|(name, _)| !has_failed_dependency(name)).unwrap_or(0);
            let (name, rollout) = remaining.remove(index);
            failures.extend(rollout.failure(name));
        }
        failures
    }
}

impl TrackedRollout {
    fn receipt(&self) -> Option<&Receipt> {
        self.latest_status.as_ref()?.receipt_of(self.awaited.revision()?)
    }

    /// Whether the service was changed but remains stopped.
    fn stays_stopped(&self) -> bool {
        let is_intended = matches!(self.awaited, AwaitedChange::Stopped | AwaitedChange::Removed);
        !is_intended && self.latest_status.as_ref().is_some_and(|service| service.state == ServiceState::Stopped)
    }

    /// The failure in one line: the outcome and its cause.
    pub fn failure_line(&self, name: &ServiceName) -> Text {
        let cause = self.failure(name).and_then(|failure| failure.causes.first().cloned()).unwrap_or_default();
        self.failure_word().append(TextStyle::Plain, format!(": {cause}"))
    }

    pub fn failure_word(&self) -> Text {
        let word = match self.verdict {
            Verdict::RolledBack => "rolled back",
            Verdict::Superseded => "superseded",
            Verdict::InProgress | Verdict::Done | Verdict::Canary | Verdict::Degraded => "failed",
        };
        Text::styled(TextStyle::Red, word)
    }

    fn failure(&self, name: &ServiceName) -> Option<Failure> {
        let exit = failure_exit_code(self.verdict)?;
        let service = self.latest_status.as_ref();
        if self.verdict == Verdict::Superseded {
            let failure = Failure::new(exit, format!("{name}: another change replaced this one"));
            let reason = match service.map(|service| service.state) {
                Some(ServiceState::Removing) | None => "the service was removed".to_owned(),
                Some(_) if self.awaited == AwaitedChange::Removed => "the service was deployed again".to_owned(),
                Some(_) if self.awaited == AwaitedChange::Stopped => "the service was started again".to_owned(),
                Some(ServiceState::Stopped) if self.awaited == AwaitedChange::Started => {
                    "the service was stopped again".to_owned()
                }
                Some(_) => format!("the target is now {}", service.map_or(Revision(0), |service| service.revision)),
            };
            return Some(failure.with_cause(reason).with_see_also(format!("orca events {name}")));
        }

        let receipt = self.receipt();
        let cause = receipt.and_then(|receipt| receipt.failure.as_ref());
        let was_cancelled = cause.is_some_and(|cause| cause.is_user_requested);
        // The replicas of a rolled-back revision are gone with their logs, but the history keeps their last output.
        let subcommand = if exit == Exit::RolledBack { "history" } else { "logs" };
        let mut failure = Failure::new(exit, self.failure_message(name, exit, was_cancelled))
            .with_see_also(format!("orca {subcommand} {name}"));

        match (cause, service.and_then(|service| service.diagnosis.as_ref())) {
            (Some(cause), _) => {
                failure = failure.with_cause(&cause.cause).with_evidence(&cause.evidence);
                failure.fixes.extend(cause.fix.clone());
            }
            (None, Some(diagnosis)) => {
                failure = failure.with_cause(&diagnosis.cause).with_evidence(&diagnosis.evidence);
                failure.fixes.extend(diagnosis.fix.clone());
            }
            (None, None) => {}
        }

        Some(failure)
    }

    /// The state in which a failed rollout has left the service, if no earlier revision serves.
    fn consequence_without_rollback(&self) -> String {
        let Some(receipt) = self.receipt().filter(|receipt| receipt.outcome == Outcome::Failed) else {
            return "the service is degraded".to_owned();
        };

        let is_target = self.latest_status.as_ref().is_some_and(|service| service.revision == receipt.revision);
        match receipt.from {
            None => "there is no earlier version to roll back to".to_owned(),
            Some(earlier) if is_target => format!("it stays deployed, because {earlier} cannot run either"),
            Some(earlier) => format!("it was rolled back to {earlier}, which is not ready either"),
        }
    }

    fn failure_message(&self, name: &ServiceName, exit: Exit, was_cancelled: bool) -> String {
        let was_ready = self.receipt().is_some_and(|receipt| receipt.was_ready);
        let summary = match (self.awaited.revision(), was_cancelled) {
            (Some(revision), false) if self.was_canary => format!("the canary {name} {revision} failed"),
            (Some(revision), false) if was_ready => format!("{name} {revision} failed after it became ready"),
            (Some(revision), false) => format!("{name} {revision} did not become ready"),
            (Some(revision), true) => format!("{name} {revision} was cancelled"),
            (None, _) => format!("{name} did not become ready"),
        };

        let (Some(service), Exit::RolledBack) = (&self.latest_status, exit) else {
            return format!("{summary}; {}", self.consequence_without_rollback());
        };

        let serving = format!("{} ({})", service.short_source(), service.revision);
        let was_switched = was_ready || self.was_canary || self.receipt().is_none_or(|receipt| receipt.replaced > 0);
        if was_switched {
            format!("{summary} and was rolled back; {serving} is serving again")
        } else {
            format!("{summary}; no traffic was moved, {serving} still serves all of it")
        }
    }
}

/// The exit code, if this verdict is a failure.
fn failure_exit_code(verdict: Verdict) -> Option<Exit> {
    match verdict {
        Verdict::InProgress | Verdict::Done | Verdict::Canary => None,
        Verdict::RolledBack => Some(Exit::RolledBack),
        Verdict::Degraded => Some(Exit::Degraded),
        Verdict::Superseded => Some(Exit::Conflict),
    }
}

pub fn receipt_lines(name: &ServiceName, prefix: &str, awaited: AwaitedChange, receipt: &Receipt) -> Vec<Text> {
    let span = time::format_elapsed(receipt.ended.since(receipt.started));
    let during = &receipt.during;
    let before = &receipt.before;

    let p99 = match (during.p99_us, before.p99_us) {
        (Some(during), Some(before)) => format!("  p99 {} (before: {}).", latency(during), latency(before)),
        (Some(during), None) => format!("  p99 {}.", latency(during)),
        (None, _) => String::new(),
    };
    let errors = if during.errors > 0 { TextStyle::Red } else { TextStyle::Plain };
    let cut = if during.interrupted > 0 { TextStyle::Red } else { TextStyle::Plain };
    let moved = match during.drained_websockets {
        0 => String::new(),
        moved => format!("  WebSockets moved: {}.", format_thousands(moved)),
    };

    let terminated = match during.terminated {
        0 => String::new(),
        terminated => format!("  Terminated instances: {}.", format_thousands(terminated)),
    };

    let (style, outcome) = match receipt.failed_requests() {
        0 => (TextStyle::Green, "Done".to_owned()),
        failed => (TextStyle::Yellow, format!("Finished with {}", count(failed, "failed request"))),
    };

    let mut commands = format!("Receipt: orca history {name}.");
    // Without `--to`, a rollback after a redeploy of the same image would undo the change before that.
    if let (AwaitedChange::Revision(_) | AwaitedChange::Promoted(_), Some(from)) = (awaited, receipt.from) {
        commands.push_str(&format!("  Undo: orca rollback {name} --to {from}"));
    }

    let mut result = Text::plain(prefix).append(style, outcome).append(TextStyle::Plain, format!(" in {span}."));
    if history::has_traffic(during) {
        let requests = format!("{}{}", history::lower_bound_prefix(during), format_thousands(during.requests));
        result = result
            .append(TextStyle::Plain, format!("  Requests during deploy: {requests}."))
            .append(
                errors,
                format!("  5xx: {} (before: {}).", format_thousands(during.errors), format_thousands(before.errors)),
            )
            .append(TextStyle::Plain, p99)
            .append(cut, format!("  Cut connections: {}.", format_thousands(during.interrupted)))
            .append(TextStyle::Red, terminated)
            .append(TextStyle::Plain, moved);
    }

    vec![result, Text::styled(TextStyle::Dim, commands)]
}

fn canary_lines(name: &ServiceName, prefix: &str, rollout: &TrackedRollout) -> Vec<Text> {
    let revision =
        rollout.latest_status.as_ref().and_then(|service| service.rollout.as_ref()).map(|rollout| rollout.to);
    let revision = revision.map(|revision| format!("{revision} ")).unwrap_or_default();
    if rollout.latest_status.as_ref().is_some_and(|service| service.state == ServiceState::Updating) {
        return vec![Text::plain(format!("{prefix}{revision}starts after the canary that it depends on is promoted."))];
    }
    vec![
        Text::plain(prefix)
            .append(TextStyle::Magenta, "Canary")
            .append(TextStyle::Plain, format!(" {revision}is ready and is receiving its share of the requests.")),
        Text::styled(
            TextStyle::Dim,
            format!("Accept: orca promote {name}.  Undo: orca rollback {name}.  Inspect: orca status {name}"),
        ),
    ]
}

#[cfg(test)]
mod tests {

    use expect_test::expect;
    use orca_model::collections::SortedSet;
    use orca_model::id::Generation;
    use orca_wire::message::client::Progress;

    use super::super::super::render_failure;
    use super::super::super::sample::{self, screen, seconds_ago, service_name, to_plain_text};
    use super::super::ServiceDependencies;
    use super::super::tests::tracker;
    use super::*;

    #[test]
    fn a_failed_deploy_reports_its_cause_and_that_the_old_version_serves() {
        let mut tracker = tracker(AwaitedChange::Revision(Revision(5)));
        let mut service = sample::service("shop/api", "myorg/api:1.4.2", 4);
        service.last_receipt = Some(sample::receipt(5, Outcome::RolledBack, Some(sample::loopback_failure())));
        let finished = Progress {
            generation: Generation(4200),
            at: seconds_ago(0),
            services: vec![service],
            events: Vec::new(),
            removed: None,
        };
        tracker.apply(&finished);
        let failure = tracker.failure().unwrap();
        assert_eq!(failure.exit, Exit::RolledBack);
        expect![[r#"
            error: shop/api v5 did not become ready; no traffic was moved, myorg/api:1.4.2 (v4) still serves all of it
              why   the process listens on 127.0.0.1:8080, but the proxy connects to the container's address
              seen  GET /healthz -> connection refused, 14 tries in 10.0 s
              logs  listening on http://127.0.0.1:8080
              fix   bind to 0.0.0.0, or the port of all addresses
              more  orca history shop/api     exit code 7
        "#]]
        .assert_eq(&to_plain_text(&render_failure(&failure)));
    }

    fn report(services: Vec<orca_model::status::ServiceStatus>) -> Progress {
        Progress { generation: Generation(1), at: seconds_ago(0), services, events: Vec::new(), removed: None }
    }

    #[test]
    fn a_canary_that_auto_promote_rejects_ends_the_deploy_with_a_rollback() {
        let mut tracker = tracker(AwaitedChange::Revision(Revision(5)));
        let mut canary = sample::service("shop/api", "myorg/api:1.4.3", 5);
        canary.state = ServiceState::Canary;
        canary.rollout = Some(sample::rollout(5, 4));
        tracker.apply(&report(vec![canary]));
        assert!(!tracker.is_finished());
        let mut old = sample::service("shop/api", "myorg/api:1.4.2", 4);
        old.last_receipt = Some(sample::receipt(5, Outcome::RolledBack, None));
        tracker.apply(&report(vec![old]));
        let failure = tracker.failure().unwrap();
        assert_eq!(failure.exit, Exit::RolledBack);
        assert_eq!(
            failure.message,
            "the canary shop/api v5 failed and was rolled back; myorg/api:1.4.2 (v4) is serving again"
        );
    }

    #[test]
    fn a_finished_service_stays_done_while_the_command_waits_for_another() {
        let awaited = ["shop/api", "shop/db"].map(|text| (service_name(text), AwaitedChange::Revision(Revision(5))));
        let mut tracker = Tracker::new(awaited, ServiceDependencies::new(), seconds_ago(4));
        let mut db = sample::service("shop/db", "myorg/db:1", 5);
        db.rollout = Some(sample::rollout(5, 4));
        tracker.apply(&report(vec![sample::api(), db.clone()]));
        assert!(!tracker.is_finished());
        // Another user has removed `api`.
        db.rollout = None;
        tracker.apply(&report(vec![db]));
        assert!(tracker.is_finished() && tracker.failure().is_none());
    }

    /// A shop whose database fails, and the services that wait for it.
    fn failed_shop() -> (Tracker, Progress) {
        let [api, db, worker] = ["shop/api", "shop/db", "shop/worker"].map(service_name);
        let dependencies = ServiceDependencies::from([
            (api.clone(), SortedSet::from([db.clone()])),
            (worker.clone(), SortedSet::from([api.clone()])),
        ]);
        let tracker = Tracker::new(
            [api, db, worker].map(|name| (name, AwaitedChange::Revision(Revision(1)))),
            dependencies,
            seconds_ago(4),
        );

        let services = vec![
            failed_service("shop/api", "it depends on `db`, which is not ready"),
            failed_service("shop/db", "no Docker engine answers on its node"),
            failed_service("shop/worker", "it depends on `api`, which is not ready"),
        ];
        (
            tracker,
            Progress { generation: Generation(1), at: seconds_ago(0), services, events: Vec::new(), removed: None },
        )
    }

    fn failed_service(text: &str, cause: &str) -> orca_model::status::ServiceStatus {
        let mut service = sample::service(text, "myorg/a:1", 1);
        service.state = ServiceState::Failing;
        let failure = orca_model::state::RolloutFailure {
            cause: cause.to_owned(),
            evidence: vec![],
            fix: None,
            is_user_requested: false,
        };
        service.last_receipt = Some(Receipt { from: None, ..sample::receipt(1, Outcome::Failed, Some(failure)) });
        service
    }

    #[test]
    fn a_failed_rollback_does_not_deny_the_earlier_version() {
        let (mut tracker, mut finished) = failed_shop();
        for service in &mut finished.services {
            service.last_receipt.as_mut().unwrap().from = Some(Revision(0));
        }

        tracker.apply(&finished);

        let message = &tracker.failure().unwrap().message;
        assert_eq!(message, "shop/db v1 did not become ready; it stays deployed, because v0 cannot run either");
    }

    #[test]
    fn several_failures_are_all_reported_with_the_root_cause_first() {
        let (mut tracker, finished) = failed_shop();
        expect![[r#"
            shop/api: failed: it depends on `db`, which is not ready
            shop/db: failed: no Docker engine answers on its node
            shop/worker: failed: it depends on `api`, which is not ready
        "#]]
        .assert_eq(&to_plain_text(&tracker.apply(&finished)));
        assert!(tracker.apply(&finished).is_empty(), "once");
        expect![[r#"
            error: shop/db v1 did not become ready; there is no earlier version to roll back to
              why   no Docker engine answers on its node
              more  orca logs shop/db
            error: shop/api v1 did not become ready; there is no earlier version to roll back to
              why   it depends on `db`, which is not ready
              more  orca logs shop/api
            error: shop/worker v1 did not become ready; there is no earlier version to roll back to
              why   it depends on `api`, which is not ready
              more  orca logs shop/worker     exit code 8
        "#]]
        .assert_eq(&to_plain_text(&render_failure(&tracker.failure().unwrap())));
    }

    #[test]
    fn a_change_of_a_stopped_service_warns_that_nothing_runs() {
        let mut tracker = tracker(AwaitedChange::Settled);
        let mut service = sample::service("shop/api", "myorg/api:1.4.2", 4);
        service.state = ServiceState::Stopped;
        tracker.apply(&Progress {
            generation: Generation(1),
            at: seconds_ago(0),
            services: vec![service],
            events: Vec::new(),
            removed: None,
        });
        expect![[r#"
            Done in 4.0s.
            The service is stopped: nothing runs until `orca start shop/api`.
        "#]]
        .assert_eq(&to_plain_text(&tracker.summary(&screen())));
    }

    #[test]
    fn a_rollout_without_traffic_has_no_request_counts() {
        let receipt = Receipt { during: Default::default(), ..sample::receipt(5, Outcome::Done, None) };
        let lines = receipt_lines(&service_name("shop/db"), "", AwaitedChange::Revision(Revision(5)), &receipt);
        assert_eq!(lines[0].render(false), "Done in 11.6s.");
    }

    #[test]
    fn a_rollback_is_not_offered_for_a_change_that_it_would_not_undo() {
        let receipt = sample::receipt(5, Outcome::Done, None);
        for awaited in [AwaitedChange::Restarted(Revision(5)), AwaitedChange::Scaled(Revision(5), 3)] {
            let lines = receipt_lines(&service_name("shop/db"), "", awaited, &receipt);
            assert_eq!(lines[1].render(false), "Receipt: orca history shop/db.");
        }
    }
}
