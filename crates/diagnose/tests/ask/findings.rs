//! Every reader gets the same finding for a service, and it rests only on evidence that coincides with its symptom.

use orca_diagnose::ask::ask;
use orca_diagnose::health::{Scope, present};
use orca_model::command::Command;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::diagnosis::{Diagnosis, ExplainedSymptom};

use super::faults::{shop, shop_with};
use super::world::{Behavior, World, exit, service};

const MISSING_VARIABLE: [&str; 3] =
    ["Traceback (most recent call last):", "  File \"/srv/shop.py\", line 4, in app", "KeyError: 'MAIL_HOST'"];

/// Every request to the service has failed for a minute.
fn fail_requests(world: &mut World, name: &str) {
    world.set_load(name, false, 10, 10);
    world.advance_secs(70);
}

/// The diagnosis that `orca why` shows, after checking that `status`, `doctor` and `ask` agree.
fn diagnosis(world: &World, name: &str) -> Diagnosis {
    let name = service(name);
    let diagnosis = world.evaluate(Scope::Service(&name)).services[&name].to_diagnosis().unwrap();
    let cluster = world.evaluate(Scope::Cluster);
    assert_eq!(cluster.services[&name].to_diagnosis().unwrap(), diagnosis);

    let key = HealthFinding::service_key(&name);
    let finding = cluster.health.findings.iter().find(|finding| finding.key == key).unwrap();
    assert_eq!((&finding.cause, &finding.fix), (&format!("{name}: {}", diagnosis.cause), &diagnosis.fix));
    assert_eq!(finding.explained, diagnosis.explained);
    assert!(present::doctor(&cluster.health).iter().any(|line| line.message == finding.cause));

    let response = ask(&world.facts(), &format!("what is wrong with {name}"));
    assert!(response.summary.ends_with(diagnosis.cause.trim_start_matches("it ")), "{response:?}");
    assert_eq!(response.causes[0].fix, diagnosis.fix);
    diagnosis
}

/// The keys of the findings that the monitor notifies.
fn notified(world: &World) -> Vec<String> {
    let findings = world.evaluate(Scope::Cluster).health.findings.into_iter();
    findings.filter(|finding| finding.caused_by.is_none()).map(|finding| finding.key).collect()
}

#[test]
fn the_cause_in_the_log_is_one_critical_finding_everywhere() {
    let mut world = shop();
    assert_eq!(world.evaluate(Scope::Cluster).log_sources, [], "no log is read without a symptom");

    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/api", &MISSING_VARIABLE);
    world.add_log_lines("shop/api", &["error: statsd: connect ECONNREFUSED 127.0.0.1:8125"]);

    let Diagnosis { cause, explained, .. } = diagnosis(&world, "shop/api");
    let ExplainedSymptom { symptom, explanation } = explained.unwrap();
    assert!(explanation.starts_with("according to its log, it requires the variable MAIL_HOST"), "{explanation}");
    assert_eq!(cause, format!("{symptom}; {explanation}"));
    assert_eq!(notified(&world), ["service:shop/api"]);

    let evaluation = world.evaluate(Scope::Cluster);
    assert_eq!(evaluation.services[&service("shop/api")].severity(), Some(HealthSeverity::Critical));
    assert!(evaluation.log_sources.iter().all(|source| source.service == service("shop/api")));
}

#[test]
fn a_line_from_before_the_symptom_or_from_a_replaced_replica_is_no_evidence() {
    let mut world = shop();
    world.add_log_lines("shop/api", &MISSING_VARIABLE);
    world.advance_minutes(10);
    fail_requests(&mut world, "shop/api");
    assert!(!diagnosis(&world, "shop/api").cause.contains("MAIL_HOST"));

    world.add_log_lines("shop/api", &MISSING_VARIABLE);
    world.apply(Command::Restart { service: service("shop/api"), pull: false });
    world.advance_secs(45);
    assert!(!diagnosis(&world, "shop/api").cause.contains("MAIL_HOST"));
}

#[test]
fn a_stopped_dependency_is_named_unless_the_log_shows_another_cause() {
    let mut world = shop();
    world.apply(Command::Stop { service: service("shop/db") });
    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/api", &["psycopg.OperationalError: server closed the connection unexpectedly"]);

    let stopped = diagnosis(&world, "shop/api");
    assert!(stopped.cause.ends_with("its dependency shop/db was stopped by `orca stop`"), "{stopped:?}");
    assert_eq!(stopped.fix.unwrap(), "orca start shop/db");

    world.add_log_lines("shop/api", &MISSING_VARIABLE);
    assert!(diagnosis(&world, "shop/api").cause.contains("MAIL_HOST"));
}

#[test]
fn an_exhausted_limit_of_a_ready_dependency_is_named() {
    let mut world = shop();
    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/db", &["FATAL:  sorry, too many clients already"]);

    let Diagnosis { cause, fix, .. } = diagnosis(&world, "shop/api");
    assert!(cause.contains("the log of its dependency shop/db, the database accepts no more"), "{cause}");
    assert!(fix.unwrap().contains("max_connections"));
    assert_eq!(notified(&world), ["service:shop/db"]);
}

#[test]
fn a_back_end_whose_log_explains_the_failures_of_its_caller_is_marked_and_named_in_the_fix() {
    let mut world = shop();
    fail_requests(&mut world, "shop/web");
    world.add_log_lines("shop/api", &["KeyError: 'price'"; 3]);

    assert!(diagnosis(&world, "shop/web").fix.unwrap().starts_with("for shop/api: "));
    assert!(diagnosis(&world, "shop/api").cause.contains("KeyError: 'price'"));
    assert_eq!(notified(&world), ["service:shop/api"]);
}

#[test]
fn a_database_that_logs_the_mistakes_of_its_client_is_not_marked() {
    let mut world = shop();
    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/db", &["ERROR:  duplicate key value violates unique constraint"; 3]);

    assert!(diagnosis(&world, "shop/api").cause.contains("meanwhile the log of its dependency shop/db repeats"));
    assert_eq!(notified(&world), ["service:shop/api"]);
}

#[test]
fn a_chain_of_failures_is_notified_once_and_each_service_names_its_root() {
    let mut world = shop();
    world.set_behavior("shop/db", Behavior::Exits(exit(1, &["PANIC: write: No space left on device"])));
    world.set_load("shop/web", false, 10, 10);
    fail_requests(&mut world, "shop/api");

    for name in ["shop/web", "shop/api"] {
        assert!(diagnosis(&world, name).cause.contains("its dependency shop/db exits with code 1"), "{name}");
        assert!(diagnosis(&world, name).fix.unwrap().starts_with("for shop/db: "), "{name}");
    }
    assert_eq!(notified(&world), ["service:shop/db"]);
}

#[test]
fn the_log_of_a_dependency_in_another_project_is_not_quoted() {
    let mut world = shop();
    world.deploy("tools", "[[service]]\nname = \"search\"\nimage = \"acme/search:1\"\nport = 9200\ninternal = true\n");
    world.advance_minutes(2);
    world.set_behavior("tools/search", Behavior::Exits(exit(1, &["KeyError: 'PRIVATE_SETTING'"])));
    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/api", &["Error: connect ECONNREFUSED search.tools:9200"]);

    assert!(diagnosis(&world, "shop/api").cause.ends_with("its dependency tools/search is unavailable"));
    let visible = world.evaluate(Scope::Projects(&orca_model::id::Label::new("shop").unwrap().into()));
    assert!(!format!("{visible:?}").contains("PRIVATE_SETTING"));
}

#[test]
fn a_line_is_not_quoted_while_a_replica_has_a_secret_that_the_leader_cannot_redact() {
    let mut world = shop();
    world.secret("shop/DB_PASSWORD");
    fail_requests(&mut world, "shop/api");
    world.add_log_lines("shop/api", &["FATAL: password authentication failed for user app with old-value"]);

    let diagnosis = diagnosis(&world, "shop/api");
    assert!(diagnosis.cause.contains("still uses the old value of shop/DB_PASSWORD"), "{diagnosis:?}");
    assert!(!format!("{diagnosis:?}").contains("old-value"));
}

#[test]
fn the_rollback_is_offered_first_only_if_the_revision_introduced_the_problem() {
    for is_regression in [true, false] {
        let mut world = shop();
        world.set_load("shop/web", false, 10, 0);
        world.advance_minutes(2);
        // With many more errors, the rollout would be rolled back.
        world.set_load("shop/web", true, 10, if is_regression { 5 } else { 0 });
        world.deploy("shop", &shop_with("web:2.3", "web:2.4"));
        world.advance_hours(1);
        fail_requests(&mut world, "shop/web");

        let Diagnosis { cause, fix, explained, .. } = diagnosis(&world, "shop/web");
        assert_eq!(explained, None, "a headline of only the deploy would not say what has begun");
        assert_eq!(
            cause.contains("began with the deploy of v2 (image") && cause.contains("2.4"),
            is_regression,
            "{cause}"
        );
        assert_eq!(fix.unwrap().starts_with("return to v1: orca rollback shop/web; then "), is_regression);
    }
}

#[test]
fn a_healthy_service_gets_a_verdict_whatever_it_logs_and_other_projects_do() {
    let mut world = shop();
    world.deploy("blog", "[[service]]\nname = \"news\"\nimage = \"acme/news:1\"\nport = 80\ndomain = \"news.test\"\n");
    world.advance_minutes(1);
    world.apply(Command::Stop { service: service("blog/news") });
    world.settings("[cluster]\nacme_email = \"ops@example.com\"\n");
    world.add_log_lines("shop/db", &["FATAL: password authentication failed for user \"guest\"", "sh: jq: not found"]);

    let response = ask(&world.facts(), "is anything wrong with shop/db");
    let verdict = "nothing is wrong with shop/db as far as Orca can measure: it is healthy (1 of 1 replicas ready";
    assert!(response.summary.starts_with(verdict), "{response:?}");
    assert_eq!((response.causes, response.evidence), (Vec::new(), Vec::new()));
}

#[test]
fn an_unsupported_question_is_declined_even_if_the_service_has_a_problem() {
    let mut world = shop();
    world.set_behavior("shop/db", Behavior::Exits(exit(1, &["sh: 1: initdb: not found"])));
    world.advance_minutes(1);
    let facts = world.facts();

    for question in [
        "how much memory did shop/db use last week",
        "how many requests does the api get?",
        "average latency of web",
        "how do I add a domain to web",
        "which version of postgres does db run",
        "what is the weather in Berlin",
        "delete the db",
        "was the worker down yesterday?",
    ] {
        let response = ask(&facts, question);
        assert!(response.summary.starts_with("Orca cannot answer") && response.causes.is_empty(), "{question}");
    }
    for question in ["how is db?", "how do I fix db", "what's up with db", "why is db using so much memory", "db"] {
        assert!(ask(&facts, question).summary.starts_with("shop/db exits"), "{question}");
    }
}
