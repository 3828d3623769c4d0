//! The output of `history`: revisions, and the effect of each rollout on traffic.

use orca_model::human::{count, grouped, latency, short_source};
use orca_model::id::ServiceName;
use orca_model::state::{Evidence, Outcome, Receipt, RolloutFailure, Window};
use orca_wire::message::client::RevisionInfo;

use super::Screen;
use super::text::{Align, Text, TextStyle, table};
use crate::moment;

/// The indentation of the lines below a revision.
const INDENT: usize = 6;
const NOT_COUNTED: &str = "not counted";
/// The reason why the counts may be too low.
const INCOMPLETE_REASON: &str = "a proxy was restarted or unreachable, so its last counts are missing";

pub fn history(screen: &Screen, service: &ServiceName, revisions: &[RevisionInfo], receipts: &[Receipt]) -> Vec<Text> {
    let mut lines = vec![Text::of(TextStyle::Bold, service.to_string())];
    lines.extend(self::revisions(screen, revisions, receipts));
    lines
}

/// Newest first.
pub fn revisions(screen: &Screen, revisions: &[RevisionInfo], receipts: &[Receipt]) -> Vec<Text> {
    let mut lines = Vec::new();
    let rows = revisions.iter().rev().map(|info| {
        let (style, mark) = match (info.is_target, info.is_settled) {
            (true, true) => (TextStyle::Green, "●"),
            (true, false) => (TextStyle::Cyan, "◐"),
            (false, _) => (TextStyle::Dim, " "),
        };
        vec![
            Text::of(style, mark).and(TextStyle::Plain, format!(" {}", info.revision)),
            Text::of(TextStyle::Dim, moment::date(info.at, &screen.zone)),
            Text::plain(info.by.clone()),
            Text::plain(info.note.clone()),
            Text::plain(short_source(&info.source)),
            Text::of(TextStyle::Dim, format!("x{}", info.replicas)),
        ]
    });

    let alignments = [Align::Left, Align::Left, Align::Left, Align::Left, Align::Left, Align::Left];
    let shown = table(2, &alignments, rows.collect());

    for (line, info) in shown.into_iter().zip(revisions.iter().rev()) {
        lines.push(line);
        for (index, receipt) in receipts.iter().enumerate().filter(|(_, receipt)| receipt.revision == info.revision) {
            lines.push(Text::plain(" ".repeat(INDENT)).then(ending(screen, receipt)));
            lines.extend(windows(receipt, index + 1 == receipts.len()));
            lines.extend(receipt.failure.iter().flat_map(failed));
        }
    }
    lines
}

/// `done in 11.6s, 3 replicas replaced, 2h ago`.
pub fn ending(screen: &Screen, receipt: &Receipt) -> Text {
    outcome(receipt)
        .and(TextStyle::Plain, format!(", {} replaced", count(receipt.replaced, "replica")))
        .and(TextStyle::Dim, format!(", {} ago", screen.ago(receipt.ended)))
}

fn outcome(receipt: &Receipt) -> Text {
    let took = moment::took(receipt.ended.since(receipt.started));

    match (receipt.outcome, receipt.failed_requests()) {
        (Outcome::Done, 0) => Text::of(TextStyle::Green, format!("done in {took}")),
        (Outcome::Done, failed) => {
            Text::of(TextStyle::Yellow, format!("finished with {} in {took}", count(failed, "failed request")))
        }
        (Outcome::RolledBack, _) => Text::of(TextStyle::Yellow, format!("rolled back after {took}")),
        (Outcome::Failed, _) => Text::of(TextStyle::Red, format!("failed after {took}")),
    }
}

/// The counts before, during and after the rollout, on separate lines.
fn windows(receipt: &Receipt, is_newest: bool) -> Vec<Text> {
    let Receipt { before, during, after, .. } = receipt;
    // Only the newest receipt can still receive counts.
    let absent = if is_newest { "not counted yet" } else { NOT_COUNTED };
    let mut rows = vec![row("before", before, before), row("during", during, before)];
    rows.push(match after {
        Some(after) => row("after", after, before),
        None => vec![Text::of(TextStyle::Dim, "after"), Text::new(), Text::of(TextStyle::Dim, absent)],
    });

    let all_windows = || [Some(before), Some(during), after.as_ref()].into_iter().flatten();
    if all_windows().any(has_counted) {
        rows.insert(0, ["", "", "requests", "5xx", "cut", "p99"].map(|head| Text::of(TextStyle::Dim, head)).to_vec());
    }

    if let Some(gap_ms) = receipt.gap_ms {
        let gap = moment::took(std::time::Duration::from_millis(gap_ms));
        rows.push(vec![Text::of(TextStyle::Dim, "gap"), Text::plain(gap), Text::of(TextStyle::Dim, "requests waited")]);
    }

    let moved: u64 = all_windows().map(|window| window.moved).sum();
    if moved > 0 {
        rows.push(vec![
            Text::of(TextStyle::Dim, "moved"),
            Text::new(),
            Text::plain(format!("{} WebSockets", grouped(moved))),
        ]);
    }

    let alignments = [Align::Left, Align::Left, Align::Right, Align::Right, Align::Right, Align::Right, Align::Left];
    let mut lines = table(INDENT + 2, &alignments, rows);
    if all_windows().any(|window| window.at_least) {
        lines
            .push(Text::plain(" ".repeat(INDENT + 2)).and(TextStyle::Yellow, format!("at least: {INCOMPLETE_REASON}")));
    }
    lines
}

fn row(label: &str, window: &Window, before: &Window) -> Vec<Text> {
    let mut row = vec![Text::of(TextStyle::Dim, label)];
    if window.to == window.from {
        row.extend([Text::new(), Text::of(TextStyle::Dim, NOT_COUNTED)]);
        return row;
    }

    row.push(Text::of(TextStyle::Dim, moment::took(window.to.since(window.from))));
    if has_counted(window) {
        let red_if = |bad: bool| if bad { TextStyle::Red } else { TextStyle::Plain };
        row.push(Text::plain(grouped(window.requests)));
        row.push(Text::of(red_if(window.errors > before.errors), grouped(window.errors)));
        row.push(Text::of(red_if(window.cut > before.cut), grouped(window.cut)));
        row.push(Text::plain(window.p99_us.map_or_else(|| "-".to_owned(), latency)));
    } else {
        row.extend([Text::of(TextStyle::Dim, "no requests"), Text::new(), Text::new(), Text::new()]);
    }

    if window.at_least {
        row.push(Text::of(TextStyle::Yellow, "at least"));
    }
    row
}

fn has_counted(window: &Window) -> bool {
    window.requests > 0 || window.errors > 0 || window.cut > 0
}

/// Why a revision was abandoned, and the last output of its replica, which is kept nowhere else.
pub fn failed(failure: &RolloutFailure) -> Vec<Text> {
    let mut lines = vec![Text::of(TextStyle::Red, "      why  ").and(TextStyle::Plain, &failure.cause)];
    let evidence = failure.evidence.iter().map(|evidence| match evidence {
        Evidence::Printed(line) => Text::of(TextStyle::Dim, "      logs ").and(TextStyle::Plain, line),
        Evidence::Seen(line) => Text::of(TextStyle::Dim, "      seen ").and(TextStyle::Plain, line),
    });
    lines.extend(evidence);
    lines
}

/// A one-line receipt: the counts during the rollout, next to those before it.
pub fn receipt_line(screen: &Screen, receipt: &Receipt) -> Text {
    let during = &receipt.during;
    let before = &receipt.before;
    let errors = if during.errors > before.errors { TextStyle::Red } else { TextStyle::Plain };
    let cut = if during.cut > 0 { TextStyle::Red } else { TextStyle::Plain };
    let moved = match during.moved {
        0 => String::new(),
        moved => format!(", {} WebSockets moved", grouped(moved)),
    };
    let missing = if during.at_least { format!(" ({INCOMPLETE_REASON})") } else { String::new() };

    outcome(receipt)
        .and(TextStyle::Plain, format!("; {}{} requests, ", at_least(during), grouped(during.requests)))
        .and(errors, format!("{} 5xx", grouped(during.errors)))
        .and(TextStyle::Dim, format!(" (before: {})", grouped(before.errors)))
        .and(TextStyle::Plain, p99(during, before))
        .and(TextStyle::Plain, ", ")
        .and(cut, format!("{} cut", grouped(during.cut)))
        .and(TextStyle::Plain, moved)
        .and(TextStyle::Yellow, missing)
        .and(TextStyle::Dim, format!(", {} ago", screen.ago(receipt.ended)))
}

/// The prefix for a count that may be too low.
pub fn at_least(window: &Window) -> &'static str {
    if window.at_least { "at least " } else { "" }
}

fn p99(during: &Window, before: &Window) -> String {
    match (during.p99_us, before.p99_us) {
        (Some(now), Some(before)) => format!(", p99 {} (before: {})", latency(now), latency(before)),
        (Some(now), None) => format!(", p99 {}", latency(now)),
        (None, _) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::id::Revision;

    use super::super::sample::{self, at, name, receipt, screen, show};
    use super::*;

    #[test]
    fn a_receipt_with_incomplete_counts_is_marked() {
        let mut receipt = receipt(4, Outcome::Done, None);
        receipt.during.at_least = true;
        expect![[r#"
            done in 11.6s; at least 48,211 requests, 0 5xx (before: 0), p99 41 ms (before: 40 ms), 0 cut (a proxy was restarted or unreachable, so its last counts are missing), 2h ago
        "#]].assert_eq(&show(&[receipt_line(&screen(), &receipt)]));
    }

    fn info(revision: u64, source: &str, is_target: bool) -> RevisionInfo {
        RevisionInfo {
            revision: Revision(revision),
            at: at(7_200),
            by: "alice".to_owned(),
            note: "deploy".to_owned(),
            source: source.to_owned(),
            digest: None,
            replicas: 3,
            is_target,
            is_settled: is_target,
            rescale_of: None,
        }
    }

    #[test]
    fn revisions_are_listed_newest_first_with_their_receipts() {
        let revisions = [info(4, "myorg/api:1.4.2", true), info(5, "myorg/api:1.4.3", false)];
        let mut done = receipt(4, Outcome::Done, None);
        done.after = Some(Window { from: at(7_200), to: at(7_190), cut: 2, ..sample::window(84, 1, 39_000) });
        let receipts = [done, receipt(5, Outcome::RolledBack, Some(sample::loopback()))];
        expect![[r#"
            shop/api
                v5  2026-01-31 12:02:11  alice  deploy  myorg/api:1.4.3  x3
                  rolled back after 11.6s, 0 replicas replaced, 2h ago
                                       requests  5xx  cut    p99
                    before  1m              700    0    0  40 ms
                    during  1m           48,211    0    0  41 ms
                    after       not counted yet
                  why  the process listens on 127.0.0.1:8080, but the proxy connects to the container's address
                  seen GET /healthz -> connection refused, 14 tries in 10.0 s
                  logs listening on http://127.0.0.1:8080
              ● v4  2026-01-31 12:02:11  alice  deploy  myorg/api:1.4.2  x3
                  finished with 1 failed request in 11.6s, 3 replicas replaced, 2h ago
                                   requests  5xx  cut    p99
                    before  1m          700    0    0  40 ms
                    during  1m       48,211    0    0  41 ms
                    after   10.0s        84    1    2  39 ms
        "#]]
        .assert_eq(&show(&history(&screen(), &name("shop/api"), &revisions, &receipts)));
    }

    #[test]
    fn an_uncounted_window_is_not_shown_as_zero() {
        let quiet = |from: u64, to: u64| Window { from: at(from), to: at(to), ..Window::default() };
        let mut first = receipt(3, Outcome::Done, None);
        first.replaced = 0;
        first.before = Window::default();
        first.during = quiet(7_211, 7_200);
        let mut missing = receipt(4, Outcome::Done, None);
        missing.replaced = 1;
        missing.before = quiet(60, 0);
        missing.after = Some(quiet(10, 0));
        missing.during.at_least = true;
        let revisions = [info(3, "myorg/api:1.4.1", false), info(4, "myorg/api:1.4.2", true)];
        expect![[r#"
            shop/api
              ● v4  2026-01-31 12:02:11  alice  deploy  myorg/api:1.4.2  x3
                  done in 11.6s, 1 replica replaced, 2h ago
                                      requests  5xx  cut    p99
                    before  1m     no requests
                    during  1m          48,211    0    0  41 ms  at least
                    after   10.0s  no requests
                    at least: a proxy was restarted or unreachable, so its last counts are missing
                v3  2026-01-31 12:02:11  alice  deploy  myorg/api:1.4.1  x3
                  done in 11.6s, 0 replicas replaced, 2h ago
                    before         not counted
                    during  11.0s  no requests
                    after          not counted
        "#]]
        .assert_eq(&show(&history(&screen(), &name("shop/api"), &revisions, &[first, missing])));
    }
}
