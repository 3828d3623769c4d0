//! Shows the phases of a long task, with their durations.

use std::time::{Duration, Instant};

use anyhow::Result;

#[derive(Debug)]
pub struct Phases {
    started: Instant,
    finished: Vec<(&'static str, Duration)>,
}

impl Phases {
    pub fn start() -> Phases {
        Phases { started: Instant::now(), finished: Vec::new() }
    }

    pub fn run<T>(&mut self, name: &'static str, phase: impl FnOnce() -> Result<T>) -> Result<T> {
        eprintln!("== {name}");
        let started = Instant::now();
        let result = phase();

        let duration = started.elapsed();
        eprintln!("== {name}: {} after {}", if result.is_ok() { "done" } else { "failed" }, describe(duration));
        self.finished.push((name, duration));
        result
    }

    /// For example, `12 min 5 s in total: build 12 min 0 s, tests 5 s`.
    pub fn summary(&self) -> String {
        let phases = self.finished.iter().map(|(name, duration)| format!("{name} {}", describe(*duration)));
        format!("{} in total: {}", describe(self.started.elapsed()), phases.collect::<Vec<_>>().join(", "))
    }
}

fn describe(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, seconds) => format!("{seconds} s"),
        (minutes, seconds) => format!("{minutes} min {seconds} s"),
    }
}
