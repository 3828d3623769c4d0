//! The advice of `orca why` must remove the fault that it is given for. The normal suite checks that every rule has a
//! case, and that its service files are valid. `cargo xtask long advice` also runs the cases in real containers.

mod cases;
mod coverage;
mod runner;

use orca_config::toml::SourceFile;

use self::cases::{Case, Remedy};

/// If it is set, the cases whose name contains its value are run.
const FILTER_VARIABLE: &str = "ORCA_TEST_ADVICE";

#[test]
fn every_rule_has_a_case_that_follows_its_advice() {
    let mut cases = cases::all();
    coverage::check(&cases);
    cases.iter().for_each(check_files);

    if let Ok(filter) = std::env::var(FILTER_VARIABLE) {
        cases.retain(|case| case.name.contains(&filter));
        assert!(!cases.is_empty(), "no case matches `{filter}`");
        runner::run(&cases);
    }
}

/// The parser must accept the file of the case, before and after each edit.
fn check_files(case: &Case) {
    let mut text = case.file.clone();
    assert_valid(case, &text);

    for remedy in &case.remedies {
        if let Remedy::Edit(from, to) = remedy {
            assert!(text.contains(from), "{}: no `{from}` in {text}", case.name);
            text = text.replace(from, to);
            assert_valid(case, &text);
        }
    }
}

fn assert_valid(case: &Case, text: &str) {
    let file = SourceFile { name: format!("{}.toml", case.name), text: text.to_owned() };
    orca_config::toml::project(&file, &"shop".parse().unwrap()).unwrap();
}
