//! Runs the scenario files in `tests/scenarios` in the simulator.

use std::path::Path;

use expect_test::expect_file;
use orca_tests::script;

#[test]
fn every_scenario_produces_its_recorded_output() {
    let directory = Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("scenarios");
    let mut scenarios: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    scenarios.sort();
    assert!(!scenarios.is_empty());
    for scenario in scenarios {
        let text = std::fs::read_to_string(&scenario).unwrap();
        expect_file![scenario].assert_eq(&script::run(&text));
    }
}
