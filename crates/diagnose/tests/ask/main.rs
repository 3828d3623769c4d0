//! Tests `orca ask` without a language model: for each simulated fault, the correct cause must be ranked first.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod faults;
mod findings;
mod others;
mod reported;
mod world;

use std::fmt::Write as _;

use faults::Fault;
use orca_diagnose::ask::{Question, ask};
use orca_model::collections::SortedSet;
use orca_model::diagnosis::ask::AskResult;

/// The names of the entries of `faults::FAULTS` whose first cause is known to be wrong.
const KNOWN_MISSES: &[&str] = &["two services with one route"];

fn render(result: &AskResult) -> String {
    let mut text = format!("{}\n", result.summary);
    for cause in &result.causes {
        writeln!(text, "  {}: {} {:?}", cause.confidence, cause.text, cause.evidence).unwrap();
        writeln!(text, "    fix: {}", cause.fix.as_deref().unwrap_or("none")).unwrap();
    }
    for evidence in &result.evidence {
        writeln!(text, "  [{}] {:?} {}", evidence.number, evidence.kind, evidence.text).unwrap();
    }
    text
}

#[test]
#[ignore = "full tier"]
fn the_right_cause_of_forty_faults_comes_first() {
    check_first_causes(faults::FAULTS, KNOWN_MISSES);
}

#[test]
fn services_in_a_question_are_matched_despite_spelling_variations() {
    let facts = faults::shop().facts();
    for (text, services) in [
        ("is api/r3 ok?", &["shop/api"][..]),
        ("What about SHOP/DB", &["shop/db"]),
        ("the wrker is slow", &["shop/worker"]),
        ("https://shop.example.com/cart is slow", &["shop/web"]),
        ("can the api reach the cache?", &["shop/api", "shop/cache"]),
        ("la base de données est lente", &["shop/db"]),
        ("shop-api and shop_db, cache.shop", &["shop/api", "shop/cache", "shop/db"]),
        ("is the postgres ok", &["shop/db"]),
        ("shop is slow", &["shop/api", "shop/cache", "shop/db", "shop/web", "shop/worker"]),
        ("what is wrong", &[]),
    ] {
        let named: Vec<String> = Question::parse(text, &facts).services.iter().map(ToString::to_string).collect();
        assert_eq!(named, services, "{text}");
    }
    let result = ask(&facts, "");
    assert!(result.causes.is_empty() && result.summary.starts_with("nothing is wrong"), "{result:?}");
}

#[test]
fn the_right_cause_of_twelve_other_faults_comes_first() {
    check_first_causes(others::ADDITIONAL_FAULTS, &[]);
}

#[test]
fn reported_misdiagnoses_stay_fixed() {
    check_first_causes(reported::REPORTED_FAULTS, &[]);
}

/// Prints the result for each fault, and requires that exactly the faults in `known_misses` have a wrong first cause.
fn check_first_causes(faults: &[Fault], known_misses: &[&str]) {
    let mut table = String::new();
    let mut misses = SortedSet::new();
    for fault in faults {
        let result = ask(&(fault.build)().facts(), fault.question);
        let first = result.causes.first();
        let first_text = first.map(|cause| format!("{}; {}", cause.text, cause.fix.as_deref().unwrap_or_default()));
        let first_text = first_text.unwrap_or_default().to_lowercase();
        let is_correct = first.is_some() && fault.expected_words.iter().all(|word| first_text.contains(word));
        if !is_correct {
            misses.insert(fault.name);
        }

        let mark = if is_correct { "right" } else { "WRONG" };
        writeln!(table, "{mark}  {}: {}", fault.name, fault.question).unwrap();
        match is_correct {
            true => writeln!(table, "       {}", result.summary).unwrap(),
            false => writeln!(table, "{}", render(&result)).unwrap(),
        }

        // Every cause must have evidence.
        for cause in &result.causes {
            assert!(!cause.evidence.is_empty(), "{}: {}", fault.name, cause.text);
        }
    }

    eprintln!("{table}{} of {} right", faults.len() - misses.len(), faults.len());
    assert_eq!(misses, known_misses.iter().copied().collect::<SortedSet<_>>(), "\n{table}");
}
