//! Tables of simulated traffic. [`simulation`] describes the scripts.

mod simulation;

use std::time::Duration;

use orca_model::diagnosis::health::HealthSeverity::{self, Critical, Warning};
use orca_model::id::{ReplicaId, Revision};

use self::simulation::{START, Simulation};
use super::Confirmation;
use super::SymptomKind::{
    self, Abandoned, ClientErrors, ErrorLines, FailingPath, RedirectLoop, ServerErrors, Slow, Timeouts, Unreachable,
};

const SITE: &str = "port = 80\ndomain = \"shop.test\"";
const DATABASE: &str = "port = 5432";
const WORKER: &str = "";

/// A script, and the kind, severity and part of the cause of its worst symptom.
const BROKEN_SITES: &[(&str, SymptomKind, HealthSeverity, &str)] = &[
    ("5 every 20000: / 500", ServerErrors, Critical, "5 of its last 5 requests failed with status 500"),
    ("3 every 3600000: / 502; wait 1800", ServerErrors, Critical, "3 of its last 3 requests failed"),
    ("40 every 30000: / 200; 3 every 30000: / 500", ServerErrors, Warning, "its last 3 requests failed"),
    ("60 every 10000: /healthz 200 4x, / 500", ServerErrors, Critical, "failed with status 500"),
    ("40 every 10000: /# 404 3x, / 500", ServerErrors, Critical, "failed with status 500"),
    ("700 every 100: /a 200 9x, /# 500", ServerErrors, Warning, "requests in the last minute failed"),
    ("700 every 100: / 200; deploy; 700 every 100: / 200 33x, /# 500", ServerErrors, Warning, "in the last minute"),
    ("6 every 20000: / 504 60000ms left", Timeouts, Critical, "failed with status 504"),
    ("4 every 20000: / 502 unserved", Unreachable, Critical, "4 of its last 4 requests reached no replica"),
    ("700 every 100: / 200 24x, /checkout 500", FailingPath, Warning, "requests for /checkout failed with status 500"),
    (
        "200 every 20000: / 200 24x, /orders/17/pay 500 POST",
        FailingPath,
        Warning,
        "8 of the last 8 write requests (such as POST) for /orders/*/pay",
    ),
    ("60 every 1000: /status 400", ClientErrors, Critical, "20 of its last 20 requests got status 400"),
    ("5 every 20000: / 403", ClientErrors, Critical, "5 of its last 5 requests got status 403"),
    ("60 every 1000: /# 404", ClientErrors, Warning, "got status 404, and none succeeded"),
    ("30 every 20000: / 200; 5 every 20000: / 404", ClientErrors, Critical, "got status 404"),
    ("30 every 10: / 200; 60 every 1000: /status 400", ClientErrors, Warning, "got status 400"),
    ("40 every 5000: /health 200, / 403", ClientErrors, Critical, "got status 403"),
    ("100 every 1000: /api 200; 90 every 1000: /api 401", ClientErrors, Warning, "got status 401"),
    ("20 every 9000: /api 200; deploy; 10 every 9000: /api 401", ClientErrors, Critical, "got status 401"),
    ("42 every 800: / 404, /about 404, /articles/3 404", ClientErrors, Critical, "got status 404"),
    ("20 every 1000: / 404", ClientErrors, Critical, "got status 404"),
    ("30 every 10: / 200; 60 every 1000: / 403, /cart 403, /cart 403 POST", ClientErrors, Critical, "got status 403"),
    ("40 every 5000: /health 200, / 404", ClientErrors, Warning, "got status 404"),
    ("60 every 500: / 200, /app.js 200; deploy; 60 every 500: / 200, /app.js 404", ClientErrors, Warning, "/app.js"),
    ("60 every 1000: / 301 >/", RedirectLoop, Critical, "were redirected in a loop (status 301)"),
    ("20 every 50: / 302 >/login, /login 302 >/", RedirectLoop, Critical, "in a loop"),
    ("6 every 20000: / 301 >nowhere", RedirectLoop, Critical, "to localhost or without a location"),
    ("3 every 30000: / 200 20000ms", Slow, Warning, "3 of its last 3 requests waited about 20.0 s"),
    ("30 every 10: / 200; wait 20; 30 every 1000: /slow 200 20000ms", Slow, Warning, "waited about 20.0 s"),
    ("100 every 1000: /# 200; 20 every 1000: /# 200 1500ms", Slow, Warning, "waited about 1.5 s"),
    ("30 every 1000: / 200; deploy; 200 every 1000: / 200 1500ms", Slow, Warning, "waited about 1.5 s"),
    ("200 every 500: / 200, /find 200; 200 every 500: / 200, /find 200 4000ms", Slow, Warning, "/find waited"),
    ("398 every 100: / 200 35000ms left", Abandoned, Critical, "clients gave up on 20 of its last 20 requests"),
    ("30 every 1000: / - 1000ms left", Abandoned, Critical, "clients gave up"),
    ("60 every 1000: /# 200 9x, /# 500", ServerErrors, Warning, "requests in the last minute failed"),
    ("700 every 100: /cart 200 24x, /cart 500 POST", FailingPath, Warning, "write requests (such as POST) for /cart"),
    ("30 every 2000: /api/me 401 token", ClientErrors, Warning, "got status 401"),
    ("60 every 1000: /login 200 POST, /me 401 token", ClientErrors, Warning, "although they had a token"),
    ("60 every 1000: /login 200, /login 403 POST", ClientErrors, Warning, "for /login got status 403"),
    ("60 every 1000: / 200 3x, /upload 413 POST", ClientErrors, Warning, "too large"),
    ("60 every 1000: /socket.io/ 200, /socket.io/ 400 ws", ClientErrors, Warning, "no WebSocket connects"),
    ("60 every 1000: / 200, /live-view 200 ws", ClientErrors, Warning, "no WebSocket connects"),
    ("60 every 1000: / 200, /assets/a-4f9a27.js 404", ClientErrors, Warning, "/assets/*.js got status 404"),
    ("60 every 1000: / 200, /app.js 200 html", ClientErrors, Warning, "/app.js got an HTML page"),
    ("30 every 1000: / 200 empty, /index.php 200 empty", ServerErrors, Critical, "an empty body"),
    ("60 every 1000: / 200, /api/cart 404 own", ClientErrors, Warning, "its own pages request that path"),
    ("60 every 1000: / 200, /a 302 >/b, /b 302 >/a", RedirectLoop, Warning, "in a loop"),
    ("60 every 1000: / 200, /wp-admin/ 302 >/wp-admin/", RedirectLoop, Warning, "in a loop"),
    ("60 every 1000: / 200, /docs 301 >port", RedirectLoop, Warning, "to port 8080"),
    ("20 every 3000: /# 200 3000ms", Slow, Warning, "waited about 3.0 s"),
    ("60 every 1000: / 200 3x, /search 200 6000ms", Slow, Warning, "/search waited about 6.0 s"),
    ("60 every 1000: / 200 3x, /signup 200 POST 10000ms", Slow, Warning, "/signup waited about 10.0 s"),
    ("60 every 1000: / 200 7x, /export - 10000ms left", Abandoned, Warning, "for /export"),
];

const NOISY_SITES: &[&str] = &[
    // Crawlers and scanners.
    "3 every 1000: / 200; wait 120; 200 every 200: /# 404",
    "100 every 500: /wp-login.php 404, /.env 403, /robots.txt 404, /cgi-bin/test 500",
    "20 every 1000: /items/1 200; wait 120; 50 every 500: /items/99999 404",
    "10 every 1000: /api 200; wait 120; 10 every 30000: / 404",
    "10 every 1000: / 200; deploy; 50 every 500: /# 404",
    "8 every 10000: / 404",
    "200 every 500: / 200, /app.js 200, /old.js 404, /admin 403, /backup.zip 404, / 405 POST, /logo.png 404 own",
    // Clients' mistakes.
    "200 every 500: / 200 2x, /login 401 POST, /orders 422 POST",
    "200 every 500: /me 200, /me 401 token 2x, /socket 101 ws, /socket 403 ws",
    // Callers without credentials.
    "100 every 500: /api 401",
    "1500 every 200: /api 401 30x, /api 200, / 404",
    "100 every 1000: /api 200; wait 120; 100 every 200: /api 401",
    // Redirects by design.
    "100 every 500: /# 301, /old 404",
    "50 every 30000: / 302 >/login",
    "90 every 500: / 302 >/login, /login 200",
    // Long polls, reports, streams and downloads.
    "50 every 1000: /updates 200 poll",
    "2 every 100: /next 200 25000ms, / 200; 200 every 1000: /next 200 25000ms 9x, / 200",
    "20 every 5000: /generate 200 12000ms POST",
    "20 every 9000: /notifications 200 9000ms",
    "100 every 1000: / 200 3x, /reports/sales 200 8000ms",
    "60 every 1000: /socket 101, /feed 200, /image.iso 200 100ms",
    "300 every 500: /# 200 3x, /# 200 1500ms 2x",
    "60 every 1000: /beacon 200 empty",
    // Closed tabs.
    "200 every 300: / 200, / - 100ms",
    "200 every 300: / 200 9x, / 200 1200ms left",
    // Rare failures.
    "1500 every 50: / 200 99x, / 500",
    "100 every 20000: / 200 30x, / 500 2x",
    "1000 every 100: / 200 300x, /export 500",
    // Optional dependencies and clients' mistakes.
    "5 every 100: / 200; log 60 every 1000: connect ECONNREFUSED 127.0.0.1:11211",
    "5 every 100: / 200; wait 100; log 60 every 1000: ERROR invalid coupon code",
];

/// Scripts that have a symptom at some time, and none at the end.
const RECOVERED_SITES: &[&str] = &[
    "5 every 20000: / 500; 3 every 20000: / 200",
    "600 every 100: / 500; 30 every 100: / 200",
    "10 every 100: /status 500; wait 10; 1 every 100: / 200; wait 65",
    "600 every 100: / 500; deploy",
    "600 every 100: / 500; crash",
    "5 every 1000: / 500; wait 4000",
    "300 every 100: / 200 24x, /checkout 500; wait 5; 4 every 1000: /checkout 200",
    "300 every 100: / 200 24x, /checkout 500; deploy; 20 every 100: / 200",
    "60 every 1000: / 403; 1 every 1000: / 200",
    "60 every 1000: / 301 >/; 1 every 1000: / 200",
    "20 every 1000: / 200 20000ms; 4 every 1000: / 200",
    "20 every 1000: / 502 unserved; wait 70",
    "60 every 1000: / 200, /app.js 404; 10 every 1000: / 200, /app.js 200",
    "60 every 1000: / 200, /login 403 POST; 10 every 1000: / 200, /login 302 POST",
    "log 30 every 2000: connection refused; wait 35",
    "log 30 every 2000: connection refused; deploy",
];

#[test]
fn a_site_that_is_useless_to_its_visitors_has_a_symptom() {
    let mut misses = Vec::new();
    for (script, kind, severity, cause) in BROKEN_SITES {
        let symptoms = Simulation::run(SITE, script).symptoms();
        let is_expected = symptoms.first().is_some_and(|worst| {
            (worst.kind, worst.severity, worst.replica) == (*kind, *severity, None) && worst.cause.contains(cause)
        });
        if !is_expected {
            misses.push(format!("{script}: {symptoms:?}"));
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn a_noisy_site_never_has_a_symptom() {
    let alarms =
        NOISY_SITES.iter().filter_map(|script| Some((script, Simulation::run(SITE, script).first_alarm?.cause)));
    assert_eq!(alarms.collect::<Vec<_>>(), []);
}

#[test]
fn a_symptom_ends_with_its_fault() {
    let mut misses = Vec::new();
    for script in RECOVERED_SITES {
        let simulation = Simulation::run(SITE, script);
        if simulation.first_alarm.is_none() || !simulation.symptoms().is_empty() {
            misses.push(format!("{script}: {:?}", simulation.symptoms()));
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn one_bad_replica_of_three_is_named() {
    for (bad, kind) in [("/ 500", ServerErrors), ("/ 403", ClientErrors), ("/ 200 9000ms", Slow)] {
        for pace in ["300 every 100", "18 every 20000"] {
            let symptoms = Simulation::run(SITE, &format!("{pace}: / 200, {bad}, / 200")).symptoms();
            let worst = symptoms.first().map(|worst| (worst.kind, worst.replica));
            assert_eq!(worst, Some((kind, Some(ReplicaId(11)))), "{pace}: {bad}");
        }
    }
}

#[test]
fn replicas_that_reject_what_another_accepts_are_named() {
    let symptoms = Simulation::run(SITE, "60 every 1000: /me 200, /me 401 2x").symptoms();
    assert_eq!(
        symptoms[0].cause,
        "its replicas disagree: requests for /me succeed on r10, and get status 401 on r11, r12"
    );
}

#[test]
fn sessions_that_reach_other_replicas_need_affinity() {
    let script = "60 every 1000: /socket.io/ 200, /socket.io/ 400 POST";
    let symptoms = Simulation::run(SITE, script).symptoms();
    assert!(symptoms[0].cause.contains("got status 400; without session affinity"), "{}", symptoms[0].cause);

    let expired = "60 every 1000: /socket.io/ 200 9x, /socket.io/ 400 POST";
    assert!(Simulation::run(SITE, expired).symptoms().is_empty());
}

#[test]
fn a_revision_is_blamed_only_if_it_has_had_the_symptom_from_its_start() {
    for bad in ["/ 500", "/ 404", "/ 302 >/", "/ 200 8000ms"] {
        for (before, after, expected) in [("/ 200", 0, Some(Revision(2))), ("/ 200", 100, None), (bad, 0, None)] {
            let script = format!("30 every 1000: {before}; deploy; {after} every 1000: / 200; 40 every 1000: {bad}");
            assert_eq!(Simulation::run(SITE, &script).symptoms()[0].introduced_by, expected, "{script}");
        }
    }
}

#[test]
fn a_symptom_dates_from_its_first_request_on_the_clock_of_the_leader() {
    for bad in ["/ 500", "/ 403", "/ 200 8000ms"] {
        let script = format!("100 every 1000: / 200; 300 every 1000: {bad}");
        let elapsed = Simulation::run(SITE, &script).symptoms()[0].since.since(START);
        assert!((Duration::from_secs(105)..Duration::from_secs(120)).contains(&elapsed), "{bad}: {elapsed:?}");
    }
}

#[test]
fn only_a_success_of_an_affected_path_shows_when_it_last_worked() {
    for (before, has_worked) in [("/cart 200", true), ("/ 200", false)] {
        let script = format!("30 every 1000: {before}; wait 100; 40 every 1000: /cart 500");
        let worked_after = Simulation::run(SITE, &script).symptoms()[0].worked_at.map(|at| at.since(START).as_secs());
        assert_eq!(worked_after.map(|secs| (30..=45).contains(&secs)), has_worked.then_some(true), "{before}");
    }
}

#[test]
fn continuous_error_lines_are_a_symptom_unless_they_are_part_of_normal_work() {
    for (keys, script, is_symptom) in [
        (WORKER, "log 20 every 2000: write failed: OOM command not allowed when used memory > 'maxmemory'", true),
        (WORKER, "log 60 every 700: taking a job | dial tcp 10.0.0.7:6380: connection refused | retrying", true),
        (WORKER, "log 8 every 60000: ERROR the invoice was rejected", true),
        (DATABASE, "log 20 every 2000: could not write to file: No space left on device", true),
        (SITE, "5 every 100: / 200; wait 100; log 20 every 2000: smtp: connection refused", true),
        (WORKER, "log 60 every 1000: checked 40 links, 0 errors | INFO error rate is 0.1", false),
        (WORKER, "log 10 every 1000: waiting for the database: connection refused; wait 60", false),
        (WORKER, "log 100 every 500: done | done | done | done | done | done | ERROR invalid address", false),
        (DATABASE, "log 60 every 1000: ERROR:  duplicate key value violates unique constraint", false),
    ] {
        let alarm = Simulation::run(keys, script).first_alarm.map(|alarm| (alarm.kind, alarm.replica));
        assert_eq!(alarm, is_symptom.then_some((ErrorLines, Some(ReplicaId(10)))), "{script}");
    }
}

#[test]
fn error_lines_are_compared_with_those_of_the_previous_revision() {
    const FAULTY: &str = "log 100 every 500: done | done | done | done | ERROR the invoice was rejected";
    for (before, expected) in [("log 100 every 500: done", Some(Some(Revision(2)))), (FAULTY, None)] {
        let symptoms = Simulation::run(WORKER, &format!("{before}; deploy; {FAULTY}")).symptoms();
        assert_eq!(symptoms.first().map(|symptom| symptom.introduced_by), expected, "{before}");
    }
}

#[test]
fn measurements_that_are_often_normal_need_a_confirmation() {
    for (keys, script, expected) in [
        (SITE, "60 every 1000: / 200", None),
        (SITE, "60 every 1000: / 200, /old 404", None),
        (SITE, "60 every 1000: / 200, /login 422 POST", Some(Confirmation::Rejection)),
        (SITE, "60 every 1000: / 200 3x, /reports 200 8000ms", Some(Confirmation::Fault)),
        (SITE, "5 every 100: / 200; log 20 every 2000: TypeError: a is null", Some(Confirmation::Bug)),
        (WORKER, "log 3 every 100: done | done | ERROR connection lost; wait 60", Some(Confirmation::Halt)),
        (WORKER, "log 3 every 100: done | ERROR connection lost | reconnected; wait 60", None),
        (DATABASE, "log 20 every 2000: ERROR:  out of shared memory", Some(Confirmation::Exception)),
        (DATABASE, "log 8 every 60000: KeyError: 'price'", Some(Confirmation::Limit)),
        (WORKER, "log 20 every 2000: WARN the job was rejected", Some(Confirmation::AnyFailure)),
    ] {
        let simulation = Simulation::run(keys, script);
        assert_eq!(simulation.first_alarm, None, "{script}");
        assert_eq!(simulation.suspicions().first().and_then(|symptom| symptom.confirmation), expected, "{script}");
    }
}

#[test]
fn a_worker_that_has_reconnected_to_a_restarted_database_has_not_stopped() {
    const ERROR: &str = "log 1 every 100: ERROR connection lost";
    for (script, is_suspected) in [
        (format!("wait 60; {ERROR}; wait 3; database; connect 5432"), false),
        (format!("wait 60; {ERROR}; wait 3; database"), true),
        (format!("wait 60; {ERROR}; wait 3; database; connect 6379"), true),
        (format!("database; connect 5432; {ERROR}"), true),
        (format!("wait 60; database; wait 35; {ERROR}; connect 5432"), false),
        (format!("wait 60; database; connect 5432; wait 120; {ERROR}"), true),
        (format!("wait 60; connect 5432; {ERROR}; wait 600; database"), true),
    ] {
        let suspicions = Simulation::run(WORKER, &format!("{script}; wait 60")).suspicions();
        assert_eq!(!suspicions.is_empty(), is_suspected, "{script}");
    }
}

#[test]
fn the_summary_has_the_last_minute_or_the_latest_requests_of_the_current_replicas() {
    for (script, expected) in [
        ("wait 60", "no recent HTTP requests"),
        ("212 every 100: / 200", "212 requests in the last minute, all 2xx, p99 41 ms"),
        ("4 every 60000: / 200 3x, /a 404", "4 requests in the last 4m, 3 with 2xx, 1 with 4xx, p99 41 ms"),
        ("2 every 100: / - 1000ms left", "2 requests in the last minute, 2 abandoned, p99 1.0 s"),
        ("50 every 100: / 500; deploy; 1 every 100: / 200", "1 request in the last minute, 2xx, p99 41 ms"),
    ] {
        assert_eq!(Simulation::run(SITE, script).summary(), expected);
    }
}
