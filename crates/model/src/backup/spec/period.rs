//! The period of `keep = { within = "…" }`. It has restic's syntax, in which `m` means months.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The units, in the order in which they are written. restic has no seconds.
const UNITS: [char; 5] = ['y', 'm', 'd', 'h', 's'];

/// A calendar period, such as `1y6m` or `36h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RetentionPeriod {
    pub years: u32,
    pub months: u32,
    pub days: u32,
    pub hours: u32,
    pub seconds: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a period: write whole numbers of years (y), months (m), days (d), hours (h) and seconds (s), in this \
     order"
)]
pub struct InvalidPeriod(String);

impl RetentionPeriod {
    pub fn is_zero(&self) -> bool {
        *self == RetentionPeriod::default()
    }
}

impl FromStr for RetentionPeriod {
    type Err = InvalidPeriod;
    fn from_str(text: &str) -> Result<RetentionPeriod, InvalidPeriod> {
        let mut counts = [0; UNITS.len()];
        let mut rest = text;

        // The fixed order refuses `1h30m`, whose author means minutes.
        for (count, unit) in counts.iter_mut().zip(UNITS) {
            let after_digits = rest.trim_start_matches(|character: char| character.is_ascii_digit());
            if let Some(after_unit) = after_digits.strip_prefix(unit) {
                *count = rest[..rest.len() - after_digits.len()]
                    .parse::<u32>()
                    .map_err(|_| InvalidPeriod(text.to_owned()))?;
                rest = after_unit;
            }
        }
        if text.is_empty() || !rest.is_empty() {
            return Err(InvalidPeriod(text.to_owned()));
        }

        let [years, months, days, hours, seconds] = counts;
        Ok(RetentionPeriod { years, months, days, hours, seconds })
    }
}

impl fmt::Display for RetentionPeriod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_zero() {
            return f.write_str("0h");
        }

        let counts = [self.years, self.months, self.days, self.hours, self.seconds];
        for (count, unit) in counts.into_iter().zip(UNITS).filter(|(count, _)| *count > 0) {
            write!(f, "{count}{unit}")?;
        }
        Ok(())
    }
}

impl TryFrom<String> for RetentionPeriod {
    type Error = InvalidPeriod;
    fn try_from(text: String) -> Result<RetentionPeriod, InvalidPeriod> {
        text.parse()
    }
}

impl From<RetentionPeriod> for String {
    fn from(period: RetentionPeriod) -> String {
        period.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn periods_have_the_syntax_of_restic() {
        let period = RetentionPeriod { years: 2, months: 5, days: 7, hours: 3, seconds: 0 };
        assert_eq!("2y5m7d3h".parse(), Ok(period));

        for text in ["", "7", "d", "-1d", "+1d", "1.5h", "1h30m", "1d1d", "2w", "1 d", "4294967296h", "٣d"] {
            assert!(text.parse::<RetentionPeriod>().is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_period_is_formatted_as_an_equal_one(text in "([0-9]{0,11}[ymdhsä]){0,3}") {
            if let Ok(period) = text.parse::<RetentionPeriod>() {
                prop_assert_eq!(period.to_string().parse::<RetentionPeriod>(), Ok(period));
            }
        }
    }
}
