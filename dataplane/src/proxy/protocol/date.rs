//! The `Date` header of responses that lack one. hyper's cached value is renewed only when the clock has passed it, so it
//! would stay in the future for as long as the clock was set back.

use std::cell::RefCell;
use std::time::{SystemTime, UNIX_EPOCH};

use http::header::{self, HeaderMap, HeaderValue};

thread_local! {
    /// The last formatted second, counted from the epoch, and its text.
    static FORMATTED: RefCell<Option<(u64, HeaderValue)>> = const { RefCell::new(None) };
}

/// Adds the current time, unless the response has a date.
pub fn add_date(response: &mut HeaderMap) {
    response.entry(header::DATE).or_insert_with(|| date_at(SystemTime::now()));
}

fn date_at(now: SystemTime) -> HeaderValue {
    let second = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    FORMATTED.with_borrow_mut(|formatted| {
        formatted.take_if(|(formatted_second, _)| *formatted_second != second);
        let (_, text) = formatted.get_or_insert_with(|| {
            let text = httpdate::fmt_http_date(now.max(UNIX_EPOCH));
            (second, HeaderValue::try_from(text).expect("a date is visible ASCII"))
        });
        text.clone()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_date_follows_the_clock_in_both_directions() {
        for (millis, time) in
            [(7_200_000, "02:00:00"), (7_200_999, "02:00:00"), (7_201_000, "02:00:01"), (5_000, "00:00:05")]
        {
            assert_eq!(date_at(UNIX_EPOCH + Duration::from_millis(millis)), format!("Thu, 01 Jan 1970 {time} GMT"));
        }
    }
}
