//! The restart policy of a service, which decides whether an exit of its process is final. The same policy serves a
//! server and a one-off task, so a caller need not know which of them a container is.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartPolicy {
    #[default]
    Always,
    /// Restarts after a failure, at most `retries` times if that is set.
    OnFailure {
        retries: Option<u32>,
    },
    No,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not a restart policy")]
pub struct RestartPolicyError;

impl RestartPolicy {
    pub fn is_always(&self) -> bool {
        *self == RestartPolicy::Always
    }

    /// Whether a process that has exited is started again. `retry_count` is the number of earlier restarts after a failure.
    pub fn should_restart(self, has_failed: bool, retry_count: u32) -> bool {
        match self {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure { retries } => has_failed && retries.is_none_or(|retries| retry_count < retries),
            RestartPolicy::No => false,
        }
    }
}

impl FromStr for RestartPolicy {
    type Err = RestartPolicyError;

    fn from_str(text: &str) -> Result<RestartPolicy, RestartPolicyError> {
        match text {
            "always" | "unless-stopped" => Ok(RestartPolicy::Always),
            "no" => Ok(RestartPolicy::No),
            "on-failure" => Ok(RestartPolicy::OnFailure { retries: None }),
            _ => {
                let count = text.strip_prefix("on-failure:").ok_or(RestartPolicyError)?;
                let retries: u32 = count.parse().map_err(|_| RestartPolicyError)?;
                // As in Docker, zero means no limit.
                Ok(RestartPolicy::OnFailure { retries: (retries > 0).then_some(retries) })
            }
        }
    }
}

impl fmt::Display for RestartPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestartPolicy::Always => f.write_str("always"),
            RestartPolicy::OnFailure { retries: None } => f.write_str("on-failure"),
            RestartPolicy::OnFailure { retries: Some(retries) } => write!(f, "on-failure:{retries}"),
            RestartPolicy::No => f.write_str("no"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_accepted_policy_round_trips(text in "(always|no|on-failure)?:?[-+0-9x]{0,11}") {
            if let Ok(policy) = text.parse::<RestartPolicy>() {
                prop_assert_eq!(policy.to_string().parse::<RestartPolicy>(), Ok(policy));
            }
        }
    }
}
