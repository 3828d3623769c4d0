//! `orca ask`, without a model: the right cause has to come first.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod faults;
mod others;
mod reported;
mod world;

use std::fmt::Write as _;

use faults::Fault;
use orca_diagnose::ask::{Question, ask};
use orca_model::diagnosis::ask::AskResult;

/// The minimum number of the forty faults whose first cause must be correct.
const CORRECT_MIN: usize = 38;
/// The same minimum for the twelve other faults.
const OTHERS_CORRECT_MIN: usize = 9;

fn render(answer: &AskResult) -> String {
    let mut text = format!("{}\n", answer.summary);
    for cause in &answer.causes {
        writeln!(text, "  {}: {} {:?}", cause.confidence, cause.text, cause.evidence).unwrap();
        writeln!(text, "    fix: {}", cause.fix.as_deref().unwrap_or("none")).unwrap();
    }
    for evidence in &answer.evidence {
        writeln!(text, "  [{}] {:?} {}", evidence.number, evidence.kind, evidence.text).unwrap();
    }
    text
}

#[test]
fn the_right_cause_of_forty_faults_comes_first() {
    check_first_causes(faults::FAULTS, CORRECT_MIN);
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
        let named: Vec<String> = Question::read(text, &facts).services.iter().map(ToString::to_string).collect();
        assert_eq!(named, services, "{text}");
    }
    let answer = ask(&facts, "");
    assert!(answer.causes.is_empty() && answer.summary.starts_with("nothing is wrong"), "{answer:?}");
}

#[test]
fn causes_of_other_faults_are_mostly_found_too() {
    check_first_causes(others::OTHERS, OTHERS_CORRECT_MIN);
}

#[test]
fn reported_misdiagnoses_stay_fixed() {
    check_first_causes(reported::REPORTED, reported::REPORTED.len());
}

/// Prints the answer for each fault, and requires at least `correct_min` correct first causes.
fn check_first_causes(faults: &[Fault], correct_min: usize) {
    let mut table = String::new();
    let mut correct = 0;
    for fault in faults {
        let answer = ask(&(fault.build)().facts(), fault.question);
        let first = answer.causes.first();
        let first_text = first.map(|cause| format!("{}; {}", cause.text, cause.fix.as_deref().unwrap_or_default()));
        let first_text = first_text.unwrap_or_default().to_lowercase();
        let is_correct = first.is_some() && fault.words.iter().all(|word| first_text.contains(word));
        correct += usize::from(is_correct);

        let mark = if is_correct { "right" } else { "WRONG" };
        writeln!(table, "{mark}  {}: {}", fault.name, fault.question).unwrap();
        match is_correct {
            true => writeln!(table, "       {}", answer.summary).unwrap(),
            false => writeln!(table, "{}", render(&answer)).unwrap(),
        }

        // Every cause must have evidence.
        for cause in &answer.causes {
            assert!(!cause.evidence.is_empty(), "{}: {}", fault.name, cause.text);
        }
    }

    eprintln!("{table}{correct} of {} right", faults.len());
    assert!(correct >= correct_min, "{correct} of {} right:\n{table}", faults.len());
}
