//! Reads the number of ignored tests and the durations from the output of nextest or `cargo test`.

/// The number of slowest tests that are shown.
const SLOWEST_COUNT: usize = 10;

#[derive(Debug, Default)]
pub struct Results {
    /// Without a filter, these are the tests of the full tier.
    pub ignored_count: usize,
    /// The seconds and the name of each test that passed. Only nextest reports them.
    durations: Vec<(f64, String)>,
}

impl Results {
    pub fn read(&mut self, line: &str) {
        let line = line.trim();
        if line.starts_with("test result: ") {
            self.ignored_count += count_before(line, "ignored").unwrap_or(0);
        } else if line.starts_with("Summary [") {
            // A failed test may have printed the summary of a nested `cargo test`, and this line comes last.
            self.ignored_count = count_before(line, "skipped").unwrap_or(0);
        }
        self.durations.extend(passed_test(line));
    }

    /// One line for each of the slowest tests, or none if the runner reported no durations.
    pub fn slowest(&self) -> Vec<String> {
        let mut durations: Vec<&(f64, String)> = self.durations.iter().collect();
        durations.sort_by(|left, right| right.0.total_cmp(&left.0));
        durations.iter().take(SLOWEST_COUNT).map(|(seconds, name)| format!("{seconds:7.1} s  {name}")).collect()
    }
}

/// The number that precedes a word, such as 3 for `ignored` in `1 passed; 3 ignored; 0 measured`.
fn count_before(line: &str, word: &str) -> Option<usize> {
    let (before, _) = line.rsplit_once(word)?;
    before.split_whitespace().next_back()?.parse().ok()
}

/// Parses `PASS [  1.250s] (12/3400) orca-model id::tests::labels`.
fn passed_test(line: &str) -> Option<(f64, String)> {
    let (seconds, rest) = line.strip_prefix("PASS [")?.split_once("s] ")?;
    let name = rest.split_once(") ").map_or(rest, |(_progress, name)| name);
    Some((seconds.trim().parse().ok()?, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(output: &str) -> Results {
        let mut results = Results::default();
        output.lines().for_each(|line| results.read(line));
        results
    }

    #[test]
    fn nextest_reports_the_ignored_tests_and_the_durations() {
        let results = read(
            "        PASS [   0.012s] (  1/200) orca-model a::fast
                     PASS [  61.540s] (  2/200) orca-tests::it b::slow
                 test result: FAILED. 0 passed; 1 failed; 4 ignored; 0 measured
                  Summary [  62.001s] 200 tests run: 200 passed (1 slow), 17 skipped",
        );
        assert_eq!(results.ignored_count, 17);
        assert_eq!(results.slowest(), ["   61.5 s  orca-tests::it b::slow", "    0.0 s  orca-model a::fast"]);
    }

    #[test]
    fn the_ignored_tests_of_all_binaries_of_cargo_test_are_added() {
        let results = read(
            "test result: ok. 5 passed; 0 failed; 2 ignored; 0 measured; 0 filtered out; finished in 0.10s
             test a::b ... ignored, full tier
             test result: ok. 1 passed; 0 failed; 11 ignored; 0 measured; 0 filtered out; finished in 3.00s",
        );
        assert_eq!((results.ignored_count, results.slowest().len()), (13, 0));
    }
}
