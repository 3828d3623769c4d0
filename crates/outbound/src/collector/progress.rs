//! A log collector may reject a whole request because of one record, such as a line that is too long. Retrying the
//! batch would block all later records, and dropping it would lose the valid ones. The batch is therefore sent in
//! *parts*: a rejected part is split in two, until the rejected records are isolated and can be dropped.
//!
//! Some failures are [ambiguous](Verdict::Ambiguous). Status 403, for example, may be caused by a record or by the
//! credentials. The next request is then a *probe*, which contains one record that is known to be valid. After such a
//! failure, a part is dropped only if probes before and after it were accepted. An empty request cannot serve as a
//! probe, because collectors accept it without consulting their storage.
//!
//! A batch consists of [`Group`]s, each of which has the records with the same labels. A part may span several groups.
//! A delivery is *postponed* if the collector is unavailable: the caller waits, and resumes with the same [`Progress`].

use std::ops::Range;

use super::verdict::Verdict;
use super::{Delivery, Group, Label};

/// If a collector rejects most records, isolating all of them would take about two requests per record. After this many
/// splits inside the groups of one batch, a rejected part is dropped whole. Isolating one record takes at most 14
/// splits, because each split halves the part.
const SPLITS_MAX: u32 = 128;
const PROBE_TEXT: &str = "the collector rejected a request; checking whether it accepts other records";

/// The state of the delivery of one batch. It is valid for as long as the batch has the same records.
#[derive(Debug, Default)]
pub struct Progress {
    phase: Phase,
    /// The records that remain to be sent, as ranges of indexes that count through all groups. This is a stack: the
    /// last entry is the current part.
    parts: Vec<Range<usize>>,
    /// The number of splits that count toward [`SPLITS_MAX`].
    splits: u32,
    /// How often the delivery has been postponed.
    failures: u32,
    /// Whether the collector has accepted any part. If it has accepted none, the batch is reported as refused.
    has_accepted_part: bool,
    /// The number of records that were dropped here, or that the collector discarded from a part that it accepted.
    rejected: u64,
    /// The reason for one of those rejections.
    rejection_reason: Option<String>,
}

/// Determines the next request, and the meaning of an ambiguous failure.
///
/// If one record always causes an ambiguous failure, the delivery passes through the phases in this order, and then
/// returns to `Isolating` for the remaining parts.
#[derive(Debug, Default)]
enum Phase {
    /// No request has been created, so `parts` is still empty.
    #[default]
    NotStarted,
    /// Parts are sent. No probe has shown that the collector works, so it may be the cause of an ambiguous failure.
    Sending,
    /// The current part has failed ambiguously. A probe is sent to find out whether the collector works at all.
    CheckingCollector { part_failure: String },
    /// Parts are sent. The collector has accepted a probe, so an ambiguous failure is attributed to the records.
    Isolating,
    /// The current part has failed ambiguously after an accepted probe, and cannot be split. Another probe is sent,
    /// because the collector may have failed in the meantime. If it is accepted, the part is dropped.
    ConfirmingRejection { part_failure: String },
}

impl Progress {
    /// How often the delivery has been postponed.
    pub(super) fn failures(&self) -> u32 {
        self.failures
    }

    /// The content of the next request. If it is a probe, `now_nanos` is the timestamp of its record.
    pub(super) fn next_request<'a>(&mut self, groups: &[Group<'a>], now_nanos: u64) -> Vec<Group<'a>> {
        if matches!(self.phase, Phase::NotStarted) {
            // The first part is the whole batch.
            let record_count: usize = groups.iter().map(|group| group.records.len()).sum();
            self.parts.push(0..record_count);
            self.phase = Phase::Sending;
        }

        match self.phase {
            Phase::NotStarted | Phase::Sending | Phase::Isolating => select_records(groups, &self.current_part()),
            Phase::CheckingCollector { .. } | Phase::ConfirmingRejection { .. } => vec![probe(now_nanos)],
        }
    }

    /// Records the response to the latest request. Returns the final result or a postponement, or `None` if another
    /// request must follow immediately.
    pub(super) fn handle_verdict(&mut self, groups: &[Group<'_>], verdict: Verdict) -> Option<Delivery> {
        let postponement = match &self.phase {
            Phase::NotStarted | Phase::Sending | Phase::Isolating => self.handle_part_verdict(groups, verdict),
            Phase::CheckingCollector { part_failure } | Phase::ConfirmingRejection { part_failure } => {
                let part_failure = part_failure.clone();
                self.handle_probe_verdict(verdict, part_failure)
            }
        };
        if postponement.is_some() {
            self.failures = self.failures.saturating_add(1);
            return postponement;
        }

        if !self.parts.is_empty() {
            return None;
        }

        // Every part has been accepted or dropped.
        match self.rejection_reason.take() {
            Some(reason) if !self.has_accepted_part => Some(Delivery::Refused { reason }),
            reason => Some(Delivery::Accepted { rejected: self.rejected, reason }),
        }
    }

    /// Returns [`Delivery::Retryable`] if the delivery must be postponed, and otherwise `None`.
    fn handle_part_verdict(&mut self, groups: &[Group<'_>], verdict: Verdict) -> Option<Delivery> {
        match verdict {
            Verdict::Accepted { rejected, reason } => self.accept_part(rejected, reason),
            // The records are known to be the cause, so no probe is needed.
            Verdict::Invalid { reason } => {
                let was_split = self.split_part(groups);
                if !was_split {
                    self.drop_part(reason);
                }
            }
            // An earlier probe was accepted, so the records are probably the cause.
            Verdict::Ambiguous { reason } if matches!(self.phase, Phase::Isolating) => {
                let was_split = self.split_part(groups);
                if !was_split {
                    self.phase = Phase::ConfirmingRejection { part_failure: reason };
                }
            }
            Verdict::Ambiguous { reason } => self.phase = Phase::CheckingCollector { part_failure: reason },
            Verdict::Unavailable { after, reason } => return Some(Delivery::Retryable { after, reason }),
        }

        None
    }

    /// Returns [`Delivery::Retryable`] if the delivery must be postponed, and otherwise `None`. `part_failure`
    /// describes the failure that caused the probe.
    fn handle_probe_verdict(&mut self, verdict: Verdict, part_failure: String) -> Option<Delivery> {
        let is_confirmation = matches!(self.phase, Phase::ConfirmingRejection { .. });

        match verdict {
            // The collector worked before and after the part failed, so the records of the part are the cause.
            Verdict::Accepted { .. } if is_confirmation => {
                self.drop_part(part_failure);
                self.phase = Phase::Isolating;
                None
            }
            // The collector works now, but may have had a brief outage, so the same part is sent again.
            Verdict::Accepted { .. } => {
                self.phase = Phase::Isolating;
                None
            }
            // The probe proves nothing, so the delivery later resumes in the phase that preceded it.
            Verdict::Unavailable { after, reason } => {
                self.phase = if is_confirmation { Phase::Isolating } else { Phase::Sending };
                Some(Delivery::Retryable { after, reason })
            }
            // The collector rejects even a valid record, so no record may be dropped for this failure.
            Verdict::Invalid { .. } | Verdict::Ambiguous { .. } => {
                self.phase = Phase::Sending;
                Some(Delivery::Retryable { after: None, reason: part_failure })
            }
        }
    }

    /// Completes the current part, of which the collector has stored all but `rejected` records.
    fn accept_part(&mut self, rejected: u64, reason: Option<String>) {
        let part = self.take_part();
        self.has_accepted_part = true;

        // The count comes from the collector's response, so it may exceed the number of records that were sent.
        self.rejected += rejected.min(part.len() as u64);
        if self.rejection_reason.is_none() {
            self.rejection_reason = reason;
        }
    }

    /// Splits the current part in two. Returns `false` if it has only one record, or if it lies inside one group and
    /// [`SPLITS_MAX`] has been reached.
    fn split_part(&mut self, groups: &[Group<'_>]) -> bool {
        let part = self.current_part();
        let boundaries = group_boundaries(groups, &part);

        let middle = if !boundaries.is_empty() {
            // Groups are separated first and without a limit. Otherwise a service whose records are all rejected could
            // exhaust the limit, and the records of other services would be dropped with them.
            boundaries[boundaries.len() / 2]
        } else if part.len() > 1 && self.splits < SPLITS_MAX {
            self.splits += 1;
            part.start + part.len() / 2
        } else {
            return false;
        };

        // The first half goes on top of the stack, so that the records are sent in their original order.
        self.parts.pop();
        self.parts.push(middle..part.end);
        self.parts.push(part.start..middle);
        true
    }

    /// Discards the current part, and counts all of its records as rejected.
    fn drop_part(&mut self, reason: String) {
        let part = self.take_part();
        self.rejected += part.len() as u64;
        self.rejection_reason = Some(reason);
    }

    fn current_part(&self) -> Range<usize> {
        self.parts.last().cloned().unwrap_or_default()
    }

    fn take_part(&mut self) -> Range<usize> {
        self.parts.pop().unwrap_or_default()
    }
}

/// A group with one record that a working collector accepts.
fn probe<'a>(now_nanos: u64) -> Group<'a> {
    let labels = vec![(Label::Service, "orca".to_owned()), (Label::Stream, "orca".to_owned())];
    Group { labels, records: vec![(now_nanos, PROBE_TEXT)] }
}

/// The records of a part, in their groups. For groups of 3 and 4 records, the part `2..5` consists of the last record
/// of the first group and the first two of the second.
fn select_records<'a>(groups: &[Group<'a>], part: &Range<usize>) -> Vec<Group<'a>> {
    let mut selected = Vec::new();
    let mut group_start = 0;
    for Group { labels, records } in groups {
        // Convert the indexes in the batch to indexes in this group.
        let start = part.start.saturating_sub(group_start).min(records.len());
        let end = part.end.saturating_sub(group_start).min(records.len());
        if start < end {
            selected.push(Group { labels: labels.clone(), records: records[start..end].to_vec() });
        }

        group_start += records.len();
    }

    selected
}

/// The indexes inside the part at which a new group starts.
fn group_boundaries(groups: &[Group<'_>], part: &Range<usize>) -> Vec<usize> {
    let mut boundaries = Vec::new();
    let mut group_end = 0;
    for group in groups {
        group_end += group.records.len();
        if part.start < group_end && group_end < part.end {
            boundaries.push(group_end);
        }
    }

    boundaries
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCEPTED: Verdict = Verdict::Accepted { rejected: 0, reason: None };
    const INVALID: Verdict = Verdict::Invalid { reason: String::new() };
    const AMBIGUOUS: Verdict = Verdict::Ambiguous { reason: String::new() };
    const UNAVAILABLE: Verdict = Verdict::Unavailable { after: None, reason: String::new() };

    struct Outcome {
        delivery: Delivery,
        /// The numbers of the accepted records, in the order of their arrival.
        stored: Vec<u64>,
        request_count: usize,
    }

    /// The timestamp of each record is its number.
    fn group(numbers: Range<u64>, bad_numbers: &[u64]) -> Group<'static> {
        let records = numbers.map(|number| (number, if bad_numbers.contains(&number) { "bad" } else { "good" }));
        Group { labels: Vec::new(), records: records.collect() }
    }

    /// Delivers to a collector that responds to bad records with `rejection`, and is always available.
    fn deliver_without_outage(groups: &[Group<'_>], rejection: &Verdict) -> Outcome {
        let no_requests = 0..0;
        deliver(groups, rejection, no_requests, &UNAVAILABLE)
    }

    /// Delivers to a collector that responds to bad records with `rejection`. Requests are numbered from 0, and those
    /// in `outage` get `outage_verdict` whatever their content.
    fn deliver(groups: &[Group<'_>], rejection: &Verdict, outage: Range<usize>, outage_verdict: &Verdict) -> Outcome {
        let mut progress = Progress::default();
        let mut stored = Vec::new();
        for index in 0..1_000 {
            let records: Vec<_> = progress.next_request(groups, 0).into_iter().flat_map(|part| part.records).collect();
            let verdict = if outage.contains(&index) {
                outage_verdict.clone()
            } else if records.iter().any(|(_, text)| *text == "bad") {
                rejection.clone()
            } else {
                // The filter omits the record of a probe.
                stored.extend(records.iter().filter(|(_, text)| *text == "good").map(|(number, _)| *number));
                ACCEPTED
            };

            match progress.handle_verdict(groups, verdict) {
                None | Some(Delivery::Retryable { .. }) => {}
                Some(delivery) => return Outcome { delivery, stored, request_count: index + 1 },
            }
        }
        panic!("the delivery does not end");
    }

    #[test]
    fn a_rejected_record_costs_only_itself_even_if_an_outage_interrupts_the_delivery() {
        // One bad record is a whole group, one is inside a group, and one ends the batch.
        let bad_numbers = [0, 41, 99];
        let groups = [group(0..1, &bad_numbers), group(1..70, &bad_numbers), group(70..100, &bad_numbers)];
        let expected: Vec<u64> = (0..100).filter(|number| !bad_numbers.contains(number)).collect();

        for rejection in [INVALID, AMBIGUOUS] {
            // An outage of 20 requests starts at each of the first 50 requests, so that it interrupts different phases.
            for start in 0..50 {
                let outcome = deliver(&groups, &rejection, start..start + 20, &UNAVAILABLE);
                assert_eq!(outcome.stored, expected, "{rejection:?} from request {start}");
                assert!(matches!(outcome.delivery, Delivery::Accepted { rejected: 3, .. }), "{:?}", outcome.delivery);
            }
        }
    }

    #[test]
    fn a_collector_that_rejects_every_request_for_a_while_loses_nothing() {
        for record_count in [1, 50] {
            for outage_length in 0..12 {
                // No record is bad, so `INVALID` is never sent, and all failures come from the outage.
                let outcome = deliver(&[group(0..record_count, &[])], &INVALID, 0..outage_length, &AMBIGUOUS);
                assert_eq!(outcome.stored, Vec::from_iter(0..record_count), "{outage_length} failures");
                assert_eq!(outcome.delivery, Delivery::Accepted { rejected: 0, reason: None });
            }
        }
    }

    #[test]
    fn a_single_rejected_record_is_dropped() {
        for rejection in [INVALID, AMBIGUOUS] {
            let outcome = deliver_without_outage(&[group(0..1, &[0])], &rejection);
            assert_eq!(outcome.delivery, Delivery::Refused { reason: String::new() });
        }
    }

    #[test]
    fn a_service_whose_records_are_all_rejected_costs_limited_requests_and_no_other_records() {
        let groups = [group(0..2_000, &Vec::from_iter(0..2_000)), group(2_000..2_010, &[])];
        let outcome = deliver_without_outage(&groups, &INVALID);

        assert_eq!(outcome.stored, Vec::from_iter(2_000..2_010));
        assert!(matches!(outcome.delivery, Delivery::Accepted { rejected: 2_000, .. }));
        // One request for the whole batch, one for each of the two groups, and two more for each split inside a group.
        assert_eq!(outcome.request_count, 2 * SPLITS_MAX as usize + 3);
    }
}
