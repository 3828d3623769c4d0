//! The output of `why`: the cause, the evidence and the fix.

use orca_model::diagnosis::Diagnosis;
use orca_model::report::waiting::Waiting;
use orca_model::status::{ServiceState, ServiceStatus};

use super::status::{diagnosis, ready_count, state};
use super::text::{Text, TextStyle};

pub fn why(service: &ServiceStatus, found: Option<&Diagnosis>) -> Vec<Text> {
    let (style, symbol, word) = state(service.state);
    let mut lines = vec![
        Text::of(TextStyle::Bold, service.name.to_string())
            .and(style, format!("  {symbol} {word}"))
            .and(TextStyle::Plain, format!("  {} ready", ready_count(service))),
    ];

    match found {
        Some(found) => lines.extend(diagnosis(found)),
        None if service.state == ServiceState::Unknown => {
            lines.push(Text::plain("  its health is unknown: without a quorum, no server receives health reports"));
        }
        None if service.state == ServiceState::Running && service.waiting.is_empty() => {
            lines.push(Text::plain("  nothing is wrong: it runs as deployed"));
        }
        // The service is still in progress, and no problem has been diagnosed.
        None => lines.push(Text::plain(format!("  nothing is wrong so far: it is {}", progress_text(service.state)))),
    }

    for waiting in &service.waiting {
        if let Waiting::ForMeasurement { requests, requests_min, .. } = waiting
            && requests < requests_min
        {
            let note =
                format!("the canary has had {requests} of the {requests_min} HTTP requests that it needs to pass");
            lines.push(Text::of(TextStyle::Cyan, "  note  ").and(TextStyle::Plain, note));
        }
    }

    for (index, text) in service.autoscale.iter().flat_map(super::scheduling::autoscale).enumerate() {
        lines.push(Text::of(TextStyle::Cyan, if index == 0 { "  scale " } else { "        " }).then(text));
    }
    lines.extend(super::backup::remarks(service));
    lines
}

fn progress_text(state: ServiceState) -> &'static str {
    match state {
        ServiceState::Running => "running as deployed; old replicas are stopping",
        ServiceState::Starting => "starting",
        ServiceState::Updating => "being updated",
        ServiceState::RollingBack => "being rolled back",
        ServiceState::Canary => "waiting for its canary to be judged",
        ServiceState::Degraded | ServiceState::Failing | ServiceState::CrashLooping => "about to be restarted",
        ServiceState::Stopped => "stopped",
        ServiceState::Unknown => "in an unknown state",
        ServiceState::Removing => "being removed",
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::diagnosis::health::{CheckOutcome, HealthCheck};

    use super::super::sample::{self, show};
    use super::*;

    #[test]
    fn a_healthy_verdict_lists_the_checks_and_separates_the_unknown_ones() {
        let check = |name: &str, outcome| HealthCheck { name: name.to_owned(), outcome, detail: "no data".to_owned() };
        let checks = [
            check("nodes", CheckOutcome::Passed),
            check("DNS", CheckOutcome::Unknown),
            check("requests", CheckOutcome::Unknown),
        ];
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: it runs as deployed
              checked  nodes
              unknown  DNS, requests: no data
        "#]]
        .assert_eq(&show(&[why(&sample::api(), None), super::super::status::checks(&checks)].concat()));
    }

    #[test]
    fn a_canary_with_too_few_requests_gets_a_note() {
        let note = |requests| {
            let mut api = sample::api();
            let revision = api.revision;
            let until = sample::NOW;
            api.waiting = vec![Waiting::ForMeasurement { revision, weight: 20, until, requests, requests_min: 20 }];
            show(&why(&api, None))
        };
        assert!(note(7).contains("  note  the canary has had 7 of the 20 HTTP requests that it needs to pass"));
        assert!(!note(20).contains("canary"));
    }

    #[test]
    fn the_cause_comes_first_and_the_fix_last() {
        let worker = sample::worker();
        expect![[r#"
            shop/worker  ✖ crash-looping  0/1 ready
              why   it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
              logs  no DATABASE_URL
              fix   read its last lines for the reason; more with `orca logs shop/worker`
        "#]]
        .assert_eq(&show(&why(&worker, worker.why.as_ref())));
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: it runs as deployed
        "#]]
        .assert_eq(&show(&why(&sample::api(), None)));

        let mut unbacked = sample::api();
        unbacked.backups = vec![sample::unbacked("shop/data")];
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: it runs as deployed
              note  backups of shop/data fail: no space is left on the device
        "#]]
        .assert_eq(&show(&why(&unbacked, None)));
    }
}
