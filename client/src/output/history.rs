//! The output of `history`: revisions, their changes, and the effect of each rollout on traffic.
//!
//! A receipt is the record of a finished rollout: its outcome, and the traffic before, during and after it. A connection
//! is interrupted, or `cut`, if it closed before its response ended. `moved` counts the WebSockets that were closed so
//! that their clients reconnect to a new replica.

use orca_model::human::{count, format_thousands, latency, short_source};
use orca_model::id::ServiceName;
use orca_model::state::{Evidence, Outcome, Receipt, RolloutFailure, Window};
use orca_wire::message::client::RevisionInfo;

use super::Screen;
use super::table::{Table, header_row, left};
use super::text::{Align, Text, TextStyle, table};
use crate::time;

/// The indentation of the lines below a revision.
const INDENT: usize = 6;
const NOT_COUNTED: &str = "not counted";
/// The reason why the counts may be too low.
const INCOMPLETE_REASON: &str = "a proxy was restarted or unreachable, so its last counts are missing";

pub fn render_history(
    screen: &Screen,
    service: &ServiceName,
    revisions: &[RevisionInfo],
    receipts: &[Receipt],
) -> Vec<Text> {
    let mut lines = vec![Text::styled(TextStyle::Bold, service.to_string())];
    lines.extend(render_revisions(screen, revisions, receipts));
    lines
}

/// Newest first.
pub fn render_revisions(screen: &Screen, revisions: &[RevisionInfo], receipts: &[Receipt]) -> Vec<Text> {
    let rows = revisions.iter().rev().map(|info| {
        let (style, mark) = match (info.is_target, info.is_settled) {
            (true, true) => (TextStyle::Green, "●"),
            (true, false) => (TextStyle::Cyan, "◐"),
            (false, _) => (TextStyle::Dim, " "),
        };
        vec![
            Text::styled(style, mark).append(TextStyle::Plain, format!(" {}", info.revision)),
            Text::styled(TextStyle::Dim, time::format_date_time(info.at, &screen.zone)),
            Text::plain(info.by.clone()),
            Text::plain(describe_revision(info)),
            Text::plain(short_source(&info.source)),
            Text::styled(TextStyle::Dim, screen.cell("x", info.replicas, "")),
        ]
    });

    let columns = ["  REVISION", "CREATED", "BY", "REASON", "SOURCE", "REPLICAS"].map(left);
    let table = Table::new(screen, 2, &columns, rows.collect());

    table.with_notes(revisions.iter().rev().map(|info| {
        let mut lines = change_lines(info);
        for (index, receipt) in receipts.iter().enumerate().filter(|(_, receipt)| receipt.revision == info.revision) {
            lines.push(Text::plain(" ".repeat(INDENT)).concat(outcome_text(screen, receipt)));
            lines.extend(traffic_window_lines(screen, receipt, index + 1 == receipts.len()));
            lines.extend(receipt.failure.iter().flat_map(failure_details));
        }
        lines
    }))
}

/// One line for each change. The first names the replaced revision.
fn change_lines(info: &RevisionInfo) -> Vec<Text> {
    let Some(replaced) = info.compared_with else { return Vec::new() };
    let heading = format!("since {replaced}");

    let rows = info.changes.iter().enumerate().map(|(index, change)| {
        let label = if index == 0 { heading.as_str() } else { "" };
        vec![Text::styled(TextStyle::Dim, label), Text::plain(change.clone())]
    });
    table(INDENT, &[Align::Left, Align::Left], rows.collect())
}

/// The cause of a revision and its commit, unless its author already names that, as after a push.
fn describe_revision(info: &RevisionInfo) -> String {
    match info.commit.as_ref().map(ToString::to_string).filter(|commit| !info.by.contains(commit.as_str())) {
        Some(commit) => format!("{} ({commit})", info.note),
        None => info.note.clone(),
    }
}

/// `done in 11.6s, 3 replicas replaced, 2h ago`.
pub fn outcome_text(screen: &Screen, receipt: &Receipt) -> Text {
    outcome_label(receipt)
        .append(TextStyle::Plain, format!(", {} replaced", count(receipt.replaced, "replica")))
        .append(TextStyle::Dim, format!(", {} ago", screen.age_of(receipt.ended)))
}

fn outcome_label(receipt: &Receipt) -> Text {
    let took = time::format_elapsed(receipt.ended.since(receipt.started));

    let afterwards = match receipt.failed_requests() - receipt.during.errors {
        0 => String::new(),
        failed => format!(" ({} failed afterwards)", count(failed, "request")),
    };

    match (receipt.outcome, receipt.during.errors) {
        (Outcome::Done, 0) if afterwards.is_empty() => Text::styled(TextStyle::Green, format!("done in {took}")),
        (Outcome::Done, 0) => Text::styled(TextStyle::Yellow, format!("done in {took}{afterwards}")),
        (Outcome::Done, failed) => {
            let failed = count(failed, "failed request");
            Text::styled(TextStyle::Yellow, format!("finished with {failed} in {took}{afterwards}"))
        }
        (Outcome::RolledBack, _) => Text::styled(TextStyle::Yellow, format!("rolled back after {took}")),
        (Outcome::Failed, _) => Text::styled(TextStyle::Red, format!("failed after {took}")),
    }
}

/// The counts before, during and after the rollout, on separate lines.
fn traffic_window_lines(screen: &Screen, receipt: &Receipt, is_newest: bool) -> Vec<Text> {
    let Receipt { before, during, after, .. } = receipt;
    // Only the newest receipt can still receive counts.
    let absent = if is_newest { "not counted yet" } else { NOT_COUNTED };
    let mut rows = vec![window_row("before", before, before), window_row("during", during, before)];
    rows.push(match after {
        Some(after) => window_row("after", after, before),
        None => vec![Text::styled(TextStyle::Dim, "after"), Text::new(), Text::styled(TextStyle::Dim, absent)],
    });

    let all_windows = || [Some(before), Some(during), after.as_ref()].into_iter().flatten();
    if all_windows().any(has_counts) {
        let headings = match screen.is_piped {
            true => ["", "", "requests", "5xx", "cut", "p99"],
            false => ["PERIOD", "DURATION", "REQUESTS", "5XX", "INTERRUPTED", "P99"],
        };
        rows.insert(0, header_row(headings));
    }

    if let Some(downtime_ms) = receipt.downtime_ms {
        let gap = time::format_elapsed(std::time::Duration::from_millis(downtime_ms));
        rows.push(vec![
            Text::styled(TextStyle::Dim, "gap"),
            Text::plain(gap),
            Text::styled(TextStyle::Dim, "requests waited"),
        ]);
    }

    let moved: u64 = all_windows().map(|window| window.drained_websockets).sum();
    if moved > 0 {
        rows.push(vec![
            Text::styled(TextStyle::Dim, "moved"),
            Text::new(),
            Text::plain(format!("{} WebSockets", format_thousands(moved))),
        ]);
    }

    let terminated: u64 = [Some(during), after.as_ref()].into_iter().flatten().map(|window| window.terminated).sum();
    if terminated > 0 {
        rows.push(vec![
            Text::styled(TextStyle::Dim, "terminated"),
            Text::new(),
            Text::styled(TextStyle::Red, count(terminated, "instance")),
        ]);
    }

    let alignments = [Align::Left, Align::Left, Align::Right, Align::Right, Align::Right, Align::Right, Align::Left];
    let mut lines = table(INDENT + 2, &alignments, rows);
    if all_windows().any(|window| window.is_lower_bound) {
        lines.push(
            Text::plain(" ".repeat(INDENT + 2)).append(TextStyle::Yellow, format!("at least: {INCOMPLETE_REASON}")),
        );
    }
    lines
}

fn window_row(label: &str, window: &Window, before: &Window) -> Vec<Text> {
    let mut row = vec![Text::styled(TextStyle::Dim, label)];
    if window.to == window.from {
        row.extend([Text::new(), Text::styled(TextStyle::Dim, NOT_COUNTED)]);
        return row;
    }

    row.push(Text::styled(TextStyle::Dim, time::format_elapsed(window.to.since(window.from))));
    if has_counts(window) {
        row.push(Text::plain(format_thousands(window.requests)));
        row.push(Text::styled(red_if(window.errors > before.errors), format_thousands(window.errors)));
        row.push(Text::styled(red_if(window.interrupted > before.interrupted), format_thousands(window.interrupted)));
        row.push(Text::plain(window.p99_us.map_or_else(|| "-".to_owned(), latency)));
    } else {
        row.extend([Text::styled(TextStyle::Dim, "no requests"), Text::new(), Text::new(), Text::new()]);
    }

    if window.is_lower_bound {
        row.push(Text::styled(TextStyle::Yellow, "at least"));
    }
    row
}

fn red_if(is_worse: bool) -> TextStyle {
    if is_worse { TextStyle::Red } else { TextStyle::Plain }
}

/// Whether the proxies have anything to report about a rollout. They have nothing for a worker, a job or a database.
pub fn has_traffic(during: &Window) -> bool {
    has_counts(during) || during.drained_websockets > 0 || during.terminated > 0
}

fn has_counts(window: &Window) -> bool {
    window.requests > 0 || window.errors > 0 || window.interrupted > 0
}

/// Why a revision was abandoned, and the last output of its replica, which is kept nowhere else.
pub fn failure_details(failure: &RolloutFailure) -> Vec<Text> {
    let mut lines = vec![Text::styled(TextStyle::Red, "      why  ").append(TextStyle::Plain, &failure.cause)];
    let evidence = failure.evidence.iter().map(|evidence| match evidence {
        Evidence::LogLine(line) => Text::styled(TextStyle::Dim, "      logs ").append(TextStyle::Plain, line),
        Evidence::Observation(line) => Text::styled(TextStyle::Dim, "      seen ").append(TextStyle::Plain, line),
    });
    lines.extend(evidence);
    lines
}

/// A one-line receipt: the counts during the rollout, next to those before it.
pub fn receipt_line(screen: &Screen, receipt: &Receipt) -> Text {
    let during = &receipt.during;
    let before = &receipt.before;
    let age = Text::styled(TextStyle::Dim, format!(", {} ago", screen.age_of(receipt.ended)));
    if !has_traffic(during) && !during.is_lower_bound {
        return outcome_label(receipt).concat(age);
    }

    let errors = if during.errors > before.errors { TextStyle::Red } else { TextStyle::Plain };
    let interrupted = match during.interrupted {
        0 => String::new(),
        interrupted => format!(", {} interrupted", count(interrupted, "connection")),
    };
    let moved = match during.drained_websockets {
        0 => String::new(),
        moved => format!(", {} WebSockets moved", format_thousands(moved)),
    };
    let terminated = match during.terminated {
        0 => String::new(),
        terminated => format!(", {} terminated", count(terminated, "instance")),
    };
    let missing = if during.is_lower_bound { format!(" ({INCOMPLETE_REASON})") } else { String::new() };

    outcome_label(receipt)
        .append(
            TextStyle::Plain,
            format!("; {}{} requests, ", lower_bound_prefix(during), format_thousands(during.requests)),
        )
        .append(errors, format!("{} failed with 5xx", format_thousands(during.errors)))
        .append(TextStyle::Dim, format!(" (before: {})", format_thousands(before.errors)))
        .append(TextStyle::Plain, describe_p99(during, before))
        .append(TextStyle::Red, interrupted)
        .append(TextStyle::Red, terminated)
        .append(TextStyle::Plain, moved)
        .append(TextStyle::Yellow, missing)
        .concat(age)
}

/// The prefix for a count that may be too low.
pub fn lower_bound_prefix(window: &Window) -> &'static str {
    if window.is_lower_bound { "at least " } else { "" }
}

fn describe_p99(during: &Window, before: &Window) -> String {
    match (during.p99_us, before.p99_us) {
        (Some(during), Some(before)) => format!(", p99 {} (before: {})", latency(during), latency(before)),
        (Some(during), None) => format!(", p99 {}", latency(during)),
        (None, _) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::id::Revision;

    use super::super::sample::{self, receipt, screen, seconds_ago, service_name, to_plain_text};
    use super::*;

    #[test]
    fn a_receipt_with_incomplete_counts_is_marked() {
        let mut receipt = receipt(4, Outcome::Done, None);
        receipt.during.is_lower_bound = true;
        expect![[r#"
            done in 11.6s; at least 48,211 requests, 0 failed with 5xx (before: 0), p99 41 ms (before: 40 ms) (a proxy was restarted or unreachable, so its last counts are missing), 2h ago
        "#]].assert_eq(&to_plain_text(&[receipt_line(&screen(), &receipt)]));
    }

    fn info(revision: u64, source: &str, is_target: bool) -> RevisionInfo {
        RevisionInfo {
            revision: Revision(revision),
            at: seconds_ago(7_200),
            by: "alice".to_owned(),
            note: "deploy".to_owned(),
            source: source.to_owned(),
            digest: None,
            replicas: 3,
            is_target,
            is_settled: is_target,
            rescale_of: None,
            commit: None,
            compared_with: None,
            changes: Vec::new(),
        }
    }

    #[test]
    fn revisions_are_listed_newest_first_with_their_receipts() {
        let revisions = [info(4, "myorg/api:1.4.2", true), info(5, "myorg/api:1.4.3", false)];
        let mut done = receipt(4, Outcome::Done, None);
        done.after = Some(Window {
            from: seconds_ago(7_200),
            to: seconds_ago(7_190),
            interrupted: 2,
            ..sample::window(84, 1, 39_000)
        });
        let receipts = [done, receipt(5, Outcome::RolledBack, Some(sample::loopback_failure()))];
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
                  done in 11.6s (1 request failed afterwards), 3 replicas replaced, 2h ago
                                   requests  5xx  cut    p99
                    before  1m          700    0    0  40 ms
                    during  1m       48,211    0    0  41 ms
                    after   10.0s        84    1    2  39 ms
        "#]]
        .assert_eq(&to_plain_text(&render_history(&screen(), &service_name("shop/api"), &revisions, &receipts)));
    }

    #[test]
    fn the_changes_of_a_revision_are_listed_below_it() {
        let changes = vec!["image myorg/api:1.4.2 -> myorg/api:1.4.4".to_owned(), "env DB_URL changed".to_owned()];
        let changed = RevisionInfo { compared_with: Some(Revision(4)), changes, ..info(6, "myorg/api:1.4.4", true) };

        expect![[r#"
            shop/api
              ● v6  2026-01-31 12:02:11  alice  deploy  myorg/api:1.4.4  x3
                  since v4  image myorg/api:1.4.2 -> myorg/api:1.4.4
                            env DB_URL changed
        "#]]
        .assert_eq(&to_plain_text(&render_history(&screen(), &service_name("shop/api"), &[changed], &[])));
    }

    #[test]
    fn an_uncounted_window_is_not_shown_as_zero() {
        let mut first = receipt(3, Outcome::Done, None);
        first.replaced = 0;
        first.before = Window::default();
        first.during = idle_window(7_211, 7_200);
        let mut missing = receipt(4, Outcome::Done, None);
        missing.replaced = 1;
        missing.before = idle_window(60, 0);
        missing.after = Some(idle_window(10, 0));
        missing.during.is_lower_bound = true;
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
        .assert_eq(&to_plain_text(&render_history(
            &screen(),
            &service_name("shop/api"),
            &revisions,
            &[first, missing],
        )));
    }

    fn idle_window(from: u64, to: u64) -> Window {
        Window { from: seconds_ago(from), to: seconds_ago(to), ..Window::default() }
    }

    #[test]
    fn a_receipt_without_traffic_has_no_counts() {
        let receipt = Receipt { during: idle_window(10, 0), ..receipt(4, Outcome::Done, None) };
        assert_eq!(receipt_line(&screen(), &receipt).render(false), "done in 11.6s, 2h ago");
    }
}
