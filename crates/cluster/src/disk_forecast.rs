//! Predicts when a disk runs out of space or of inodes. Only a steady decrease counts, because an image pull or a dump
//! writes quickly and then ends.
//!
//! Each of several periods is divided into equal parts, and its rate is that of its slowest part. A prediction reaches a
//! fixed multiple of the period ahead, so a short observation reports only a disk that is about to be full.

use std::collections::VecDeque;
use std::time::Duration;

use orca_model::time::Timestamp;

/// They predict 12 minutes, 4 hours and 3 days.
const PERIODS: [Duration; 3] =
    [Duration::from_secs(60), Duration::from_secs(20 * 60), Duration::from_secs(6 * 60 * 60)];
const PREDICTED_PERIODS: u32 = 12;
const PARTS: u32 = 4;

#[derive(Debug, Clone, Default)]
pub struct Forecast {
    /// For each period, the time and the available amount at the boundaries of its parts, oldest first.
    samples: [VecDeque<(Timestamp, u64)>; PERIODS.len()],
}

impl Forecast {
    /// Adds a measurement, and returns the time until nothing is available if that is near.
    pub fn record(&mut self, available: u64, now: Timestamp) -> Option<Duration> {
        let predictions = PERIODS.into_iter().zip(&mut self.samples).filter_map(|(period, samples)| {
            if samples.back().is_none_or(|(at, _)| now.since(*at) >= period / PARTS) {
                samples.push_back((now, available));
            }
            if samples.len() > PARTS as usize + 1 {
                samples.pop_front();
            }
            time_until_empty(samples, available).filter(|remaining| *remaining <= period * PREDICTED_PERIODS)
        });
        predictions.min()
    }
}

fn time_until_empty(samples: &VecDeque<(Timestamp, u64)>, available: u64) -> Option<Duration> {
    if samples.len() <= PARTS as usize {
        return None;
    }

    let mut longest = Duration::ZERO;
    for ((start, before), (end, after)) in samples.iter().zip(samples.iter().skip(1)) {
        let decrease = before.checked_sub(*after).filter(|decrease| *decrease > 0)?;
        let millis = end.since(*start).as_millis() * u128::from(available) / u128::from(decrease);
        longest = longest.max(Duration::from_millis(u64::try_from(millis).ok()?));
    }
    Some(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last prediction in seconds, for a function of the second that is measured every five seconds.
    fn predict(secs: u64, available: impl Fn(u64) -> u64) -> Option<u64> {
        let mut forecast = Forecast::default();
        let mut prediction = None;
        for second in (0..=secs).step_by(5) {
            prediction = forecast.record(available(second), Timestamp(second * 1_000));
        }
        prediction.map(|remaining| remaining.as_secs())
    }

    #[test]
    fn a_steady_decrease_is_predicted_earlier_the_longer_it_has_lasted() {
        assert_eq!(predict(55, |second| 600 - second), None);
        assert_eq!(predict(60, |second| 600 - second), Some(540));
        assert_eq!(predict(600, |second| 10_000 - second), None);
        assert_eq!(predict(1_200, |second| 10_000 - second), Some(8_800));
        assert_eq!(predict(21_600, |second| 200_000 - second), Some(178_400));
    }

    #[test]
    fn a_burst_and_a_decrease_that_has_ended_predict_nothing() {
        assert_eq!(predict(60, |second| if second < 30 { 10_000 - second } else { 500 - second / 10 }), None);
        assert_eq!(predict(120, |second| 600 - second.min(100)), None);
    }
}
