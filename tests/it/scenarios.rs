//! Runs the scenario files in `tests/scenarios` in the simulator.

use std::path::{Path, PathBuf};

use expect_test::expect_file;
use orca_tests::script;

/// The default tier runs one of this many scenarios. Similar scenarios have similar names, so it samples every subject.
const SAMPLE_INTERVAL: usize = 4;

#[test]
fn a_sample_of_the_scenarios_produces_its_recorded_output() {
    for scenario in scenarios().iter().step_by(SAMPLE_INTERVAL) {
        check(scenario);
    }
}

#[test]
#[ignore = "full tier"]
fn the_other_scenarios_produce_their_recorded_output() {
    for (index, scenario) in scenarios().iter().enumerate() {
        if index % SAMPLE_INTERVAL != 0 {
            check(scenario);
        }
    }
}

fn scenarios() -> Vec<PathBuf> {
    let directory = Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("scenarios");
    let mut scenarios: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    scenarios.sort();
    assert!(!scenarios.is_empty());
    scenarios
}

fn check(scenario: &Path) {
    let text = std::fs::read_to_string(scenario).unwrap();
    expect_file![scenario].assert_eq(&script::run(&text));
}
