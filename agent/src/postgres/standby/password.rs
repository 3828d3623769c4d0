//! Decides when a primary's [password](orca_model::postgres::standby::password) is tested, and keeps the result. Each test starts
//! several processes, so one that has succeeded is repeated only after a change.

use std::time::Duration;

use orca_model::postgres::standby::password::{PasswordReport, PasswordTest};
use orca_model::time::Timestamp;

use crate::postgres::server::ConnectionError;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The values on which the result of a test depends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inputs {
    pub test: Option<PasswordTest>,
    /// See [`Observation::login_digest`](super::observation::Observation::login_digest).
    pub login_digest: Option<String>,
}

#[derive(Debug, Default)]
pub struct PasswordTester {
    pub report: PasswordReport,
    tested: Option<Inputs>,
    retry_at: Option<Timestamp>,
}

impl PasswordTester {
    pub fn is_due(&self, inputs: &Inputs, now: Timestamp) -> bool {
        self.tested.as_ref() != Some(inputs) || self.retry_at.is_some_and(|at| now >= at)
    }

    pub fn handle_result(&mut self, inputs: Inputs, result: &Result<(), ConnectionError>, now: Timestamp) {
        let is_rejected = match result {
            Ok(()) => false,
            Err(ConnectionError::Psql(output)) if is_wrong_password(output) => true,
            // A full server or a timeout says nothing about the password.
            Err(_) => self.report.is_rejected && self.tested.as_ref() == Some(&inputs),
        };

        self.report = PasswordReport { test: inputs.test.clone(), is_rejected };
        self.tested = Some(inputs);
        self.retry_at = result.is_err().then(|| now + RETRY_DELAY);
    }
}

pub fn is_wrong_password(error: &str) -> bool {
    error.contains("password authentication failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_or_a_failure_repeats_the_test_and_only_a_wrong_password_is_reported() {
        let failure = |text: &str| Err(ConnectionError::Psql(text.to_owned()));
        let (now, later) = (Timestamp(0), Timestamp(0) + RETRY_DELAY);
        let changed = Inputs { test: None, login_digest: Some("other".to_owned()) };
        let mut tester = PasswordTester::default();
        assert!(tester.is_due(&Inputs::default(), now));

        tester.handle_result(Inputs::default(), &Ok(()), now);
        assert!(!tester.is_due(&Inputs::default(), later) && tester.is_due(&changed, now));

        let (full, wrong) = ("too many clients already", "password authentication failed for user");
        for (error, is_rejected) in [(full, false), (wrong, true), (full, true)] {
            tester.handle_result(changed.clone(), &failure(error), now);
            assert_eq!(tester.report.is_rejected, is_rejected);
            assert!(!tester.is_due(&changed, now) && tester.is_due(&changed, later));
        }

        tester.handle_result(changed, &Ok(()), later);
        assert!(!tester.report.is_rejected);
    }
}
