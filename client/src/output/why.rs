//! The output of `why`: the cause, the evidence and the fix.

use orca_model::diagnosis::Diagnosis;
use orca_model::report::waiting::WaitReason;
use orca_model::status::{ServiceState, ServiceStatus};

use super::status::{render_diagnosis, service_heading};
use super::text::{Text, TextStyle};

pub fn render_explanation(service: &ServiceStatus, diagnosis: Option<&Diagnosis>) -> Vec<Text> {
    let mut lines = vec![service_heading(service)];

    match diagnosis {
        Some(diagnosis) => lines.extend(render_diagnosis(diagnosis)),
        None if service.state == ServiceState::Unknown => {
            lines.push(Text::plain("  its health is unknown: without a quorum, no server receives health reports"));
        }
        None if service.state == ServiceState::Running && service.waiting.is_empty() => {
            lines.push(Text::plain(format!("  nothing is wrong: {}", healthy_text(service))));
        }
        // The service is still in progress, and no problem has been diagnosed.
        None => lines.push(Text::plain(format!("  nothing is wrong so far: it is {}", progress_text(service.state)))),
    }

    // A diagnosis has its own figures.
    if let Some(requests) = &service.requests
        && diagnosis.is_none()
        && !service.job
        && service.state != ServiceState::Unknown
    {
        lines.push(Text::styled(TextStyle::Cyan, "  seen  ").append(TextStyle::Plain, requests.to_string()));
    }

    for waiting in &service.waiting {
        if let WaitReason::ForMeasurement { requests, requests_min, .. } = waiting
            && requests < requests_min
        {
            let note =
                format!("the canary has had {requests} of the {requests_min} HTTP requests that it needs to pass");
            lines.push(Text::styled(TextStyle::Cyan, "  note  ").append(TextStyle::Plain, note));
        }
    }

    for (index, text) in service.autoscale.iter().flat_map(super::scheduling::render_autoscale).enumerate() {
        lines.push(Text::styled(TextStyle::Cyan, if index == 0 { "  scale " } else { "        " }).concat(text));
    }
    lines.extend(super::backup::failure_notes(service));
    lines
}

fn healthy_text(service: &ServiceStatus) -> String {
    if service.job {
        format!("its last run has not failed; `orca job history {}` lists the runs", service.name)
    } else if service.is_sleeping {
        "it sleeps because it is idle, and the next request wakes it".to_owned()
    } else if service.is_completed() {
        "its replicas have exited with code 0".to_owned()
    } else {
        "its replicas are ready".to_owned()
    }
}

fn progress_text(state: ServiceState) -> &'static str {
    match state {
        ServiceState::Running => "running, and its old replicas are stopping",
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
    use orca_model::status::requests::RequestSummary;

    use super::super::sample::{self, to_plain_text};
    use super::*;

    #[test]
    fn a_healthy_verdict_lists_the_checks_and_separates_the_unknown_ones() {
        let checks = [
            health_check("nodes", CheckOutcome::Passed),
            health_check("DNS", CheckOutcome::Unknown),
            health_check("requests", CheckOutcome::Unknown),
        ];
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: its replicas are ready
              checked  nodes
              unknown  DNS, requests: no data
        "#]]
        .assert_eq(&to_plain_text(
            &[render_explanation(&sample::api(), None), super::super::status::render_checks(&checks)].concat(),
        ));
    }

    #[test]
    fn a_healthy_verdict_shows_its_figures_or_the_lack_of_traffic() {
        let statuses = [("2xx".to_owned(), 212)].into();
        let busy =
            RequestSummary { requests: 212, period_secs: 60, statuses, p99_us: Some(40_000), ..Default::default() };
        for (requests, expected) in [
            (busy, "  seen  212 requests in the last minute, all 2xx, p99 40 ms\n"),
            (
                RequestSummary { other_errors: Some(100), ..Default::default() },
                "  seen  no request has finished at the current replicas; 100 other requests failed with 5xx in the last minute\n",
            ),
            (RequestSummary::default(), "  seen  no recent HTTP requests\n"),
        ] {
            let service = ServiceStatus { requests: Some(requests), ..sample::api() };
            let text = to_plain_text(&render_explanation(&service, None));
            assert!(text.ends_with(expected), "{text}");
        }
    }

    fn health_check(name: &str, outcome: CheckOutcome) -> HealthCheck {
        HealthCheck { name: name.to_owned(), outcome, detail: "no data".to_owned() }
    }

    #[test]
    fn a_canary_with_too_few_requests_gets_a_note() {
        assert!(
            canary_explanation(7)
                .contains("  note  the canary has had 7 of the 20 HTTP requests that it needs to pass")
        );
        assert!(!canary_explanation(20).contains("canary"));
    }

    fn canary_explanation(requests: u64) -> String {
        let mut api = sample::api();
        let revision = api.revision;
        let until = sample::NOW;
        api.waiting = vec![WaitReason::ForMeasurement { revision, weight: 20, until, requests, requests_min: 20 }];
        to_plain_text(&render_explanation(&api, None))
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
        .assert_eq(&to_plain_text(&render_explanation(&worker, worker.diagnosis.as_ref())));
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: its replicas are ready
        "#]]
        .assert_eq(&to_plain_text(&render_explanation(&sample::api(), None)));

        let mut with_failing_backup = sample::api();
        with_failing_backup.backups = vec![sample::failing_backup("shop/data")];
        expect![[r#"
            shop/api  ● running  3/3 ready
              nothing is wrong: its replicas are ready
              note  backups of shop/data fail: no space is left on the device
        "#]]
        .assert_eq(&to_plain_text(&render_explanation(&with_failing_backup, None)));
    }
}
