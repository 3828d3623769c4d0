//! One field of a schedule. `croner` rejects `0/5` and ranges that wrap, so they are expanded to lists first. All other
//! text is left unchanged, for `croner` to accept or reject.

/// The range and the value names of one of the five fields.
pub(super) struct Field {
    name: &'static str,
    first: usize,
    /// The number of distinct values.
    period: usize,
    /// The names of the values, from `first`.
    names: &'static [&'static str],
    /// The frequency if the field matches a single value.
    frequency: &'static str,
}

/// One element of a comma-separated list: `*`, `A` or `A-B`, with an optional `/STEP`.
struct Range {
    start: usize,
    /// The number of values after `start`.
    length: usize,
    step: usize,
    needs_expansion: bool,
}

const MONTHS: &[&str] = &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: &[&str] = &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
/// Both 0 and this number mean Sunday.
const SUNDAY: usize = 7;

pub(super) const FIELDS: [Field; 5] = [
    Field { name: "minute", first: 0, period: 60, names: &[], frequency: "hourly" },
    Field { name: "hour", first: 0, period: 24, names: &[], frequency: "daily" },
    Field { name: "day", first: 1, period: 31, names: &[], frequency: "monthly" },
    Field { name: "month", first: 1, period: 12, names: MONTHS, frequency: "yearly" },
    Field { name: "weekday", first: 0, period: 7, names: WEEKDAYS, frequency: "weekly" },
];

impl Field {
    /// Rewrites the elements that `croner` rejects as lists of values.
    pub(super) fn expand(&self, text: &str) -> String {
        // A `+` before the weekdays requires both the day and the weekday to match.
        let (sign, list) = text.strip_prefix('+').map_or(("", text), |list| ("+", list));
        let mut elements = Vec::new();
        for element in list.split(',') {
            match self.range(element).filter(|range| range.needs_expansion) {
                Some(range) => elements.extend(self.values(&range).iter().map(ToString::to_string)),
                None => elements.push(element.to_owned()),
            }
        }
        format!("{sign}{}", elements.join(","))
    }

    /// One warning for each element whose step is too large to match a second value.
    pub(super) fn oversized_steps(&self, text: &str) -> Vec<String> {
        text.trim_start_matches('+').split(',').filter_map(|element| self.oversized_step_warning(element)).collect()
    }

    fn oversized_step_warning(&self, element: &str) -> Option<String> {
        let Field { name, frequency, .. } = self;
        let range = self.range(element)?;
        // `*/60` also matches one minute, but it does run every 60 minutes.
        let is_oversized = range.step > range.length.max(1) && range.step != self.period;
        is_oversized.then(|| {
            format!(
                "`{element}` means {frequency}, not every {step} {name}s: a step does not continue past the end of \
                     its range, so it matches only {name} {start}",
                step = range.step,
                start = range.start
            )
        })
    }

    fn range(&self, element: &str) -> Option<Range> {
        let (bounds, step) = match element.split_once('/') {
            Some((bounds, step)) => (bounds, Some(parse_number(step).filter(|step| *step > 0)?)),
            None => (element, None),
        };
        let last = self.first + self.period - 1;
        let (start, end, is_open) = match bounds.split_once('-') {
            None if bounds == "*" => (self.first, last, false),
            None if step.is_some() => (self.wrap(self.value(bounds)?), last, true),
            None => return None,
            // `croner` reads `FRI-SUN` as 5-7.
            Some((start, end)) if self.is_weekday() && end.eq_ignore_ascii_case("SUN") => {
                (self.value(start)?, SUNDAY, false)
            }
            Some((start, end)) => (self.value(start)?, self.value(end)?, false),
        };

        let wraps = start > end;
        let length = if wraps { end + self.period - start } else { end - start };
        Some(Range { start, length, step: step.unwrap_or(1), needs_expansion: is_open || wraps })
    }

    fn values(&self, range: &Range) -> Vec<usize> {
        (range.start..=range.start + range.length).step_by(range.step).map(|value| self.wrap(value)).collect()
    }

    fn value(&self, text: &str) -> Option<usize> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text));
        let value = named.map(|index| self.first + index).or_else(|| parse_number(text))?;
        let is_valid = (self.first..self.first + self.period).contains(&value) || self.is_weekday() && value == SUNDAY;
        is_valid.then_some(value)
    }

    fn wrap(&self, value: usize) -> usize {
        (value - self.first) % self.period + self.first
    }

    fn is_weekday(&self) -> bool {
        self.names == WEEKDAYS
    }
}

/// Accepts only digits. `str::parse` alone would also accept a sign.
fn parse_number(text: &str) -> Option<usize> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}
