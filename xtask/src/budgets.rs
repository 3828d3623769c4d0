//! Checks the limits in `.ci/budgets.toml`, which keep the build and the default tier of tests from growing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::size::MachineCode;
use crate::test;
use crate::tier::FULL_TIER_MARK;

const FILE: &str = ".ci/budgets.toml";

/// Checks the binary that the tests have built. The size differs between architectures, so the limit is for x86-64.
pub fn check_machine_code(root: &Path) -> Result<()> {
    let code = MachineCode::read(&test::orca_binary(root))?;
    if std::env::consts::ARCH != "x86_64" {
        eprintln!("machine code: {} bytes; the limit in {FILE} applies only to x86-64", code.bytes);
        return Ok(());
    }
    compare_machine_code(&code, limit(root, "machine_code_bytes")?)
}

/// Checks the record of the last run, which must have been of the whole default tier.
pub fn check_container_tests(root: &Path) -> Result<()> {
    let file = test::container_tests_file(root);
    let record = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    compare_container_tests(&record, limit(root, "container_tests")?)
}

fn limit(root: &Path, key: &str) -> Result<u64> {
    let text = fs::read_to_string(root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?;
    let limits: BTreeMap<String, u64> = toml::from_str(&text).with_context(|| format!("cannot parse {FILE}"))?;
    limits.get(key).copied().with_context(|| format!("{FILE} lacks `{key}`"))
}

fn compare_machine_code(code: &MachineCode, limit: u64) -> Result<()> {
    if code.bytes > limit {
        bail!(
            "the machine code of `orca` has grown beyond the limit in {FILE} by {} bytes. To find the cause, compare this \
             report with the output of `cargo xtask size` before the change.\n\n{}",
            code.bytes - limit,
            code.report()
        );
    }
    eprintln!("machine code: {} of {limit} bytes", code.bytes);
    Ok(())
}

fn compare_container_tests(record: &str, limit: u64) -> Result<()> {
    // A test has one line for each thing that it needs.
    let tests: BTreeSet<&str> = record.lines().collect();
    let count = tests.len() as u64;
    if count == 0 {
        bail!("no test has recorded that it needs Docker, so the limit in {FILE} cannot be checked");
    }
    if count > limit {
        bail!(
            "the default tier has grown to {count} tests that need Docker, machines or qemu, but {FILE} allows {limit}. \
             Keep only the main path of a feature there, and mark the others with `{FULL_TIER_MARK}`:\n  {}",
            Vec::from_iter(tests).join("\n  ")
        );
    }
    eprintln!("tests that need Docker, machines or qemu: {count} of {limit}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_much_machine_code_fails_with_the_excess_and_the_next_step() {
        let mut code = MachineCode::default();
        code.bytes = 1000;
        compare_machine_code(&code, 1000).unwrap();

        let error = compare_machine_code(&code, 993).unwrap_err().to_string();
        assert!(error.contains("by 7 bytes") && error.contains("`cargo xtask size`"), "{error}");
    }

    #[test]
    fn each_container_test_counts_once_and_an_empty_record_fails() {
        let record = "deploy::one\nnames::two\nnames::two\n";
        compare_container_tests(record, 2).unwrap();

        let error = compare_container_tests(record, 1).unwrap_err().to_string();
        assert!(error.contains("grown to 2 tests") && error.ends_with("deploy::one\n  names::two"), "{error}");
        compare_container_tests("", 2).unwrap_err();
    }
}
