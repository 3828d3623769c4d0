//! Column layout. The first column fits its longest name and the last takes the remaining width. The others have fixed
//! widths, so that nothing moves when numbers change. On a narrow terminal, the least important columns are dropped
//! first.

use super::{Sort, View};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    Left,
    Right,
}

#[derive(Debug, Clone, Copy)]
pub struct Column {
    pub heading: &'static str,
    /// The fixed width, with two exceptions: this is the maximum for the first column, and `REMAINING` for the last.
    pub width: u16,
    pub align: Align,
    /// Columns with higher values are dropped first, and those with `KEEP` never.
    pub drop_priority: u8,
    pub sort: Option<Sort>,
}

/// A column's offset and width; `None` if it does not fit.
pub type ColumnSpan = Option<(u16, u16)>;

/// The width of a column that takes the rest of the row.
const REMAINING: u16 = 0;
/// The drop priority of a column that is never dropped.
const KEEP: u8 = 0;

/// The space between two columns.
const GAP: u16 = 2;
/// The minimum useful width of the last column.
const LAST_WIDTH_MIN: u16 = 26;
/// Fits `unreachable for 12s`. A wider column would displace the CPU column on an 80-column terminal.
pub const NODE_STATE_WIDTH: u16 = 19;

// The tables below give each column as its heading, its width and its drop priority; see `Column`.

const fn left_column(heading: &'static str, width: u16, drop_priority: u8) -> Column {
    Column { heading, width, align: Align::Left, drop_priority, sort: None }
}

const fn right_column(heading: &'static str, width: u16, drop_priority: u8) -> Column {
    Column { heading, width, align: Align::Right, drop_priority, sort: None }
}

const fn with_sort(column: Column, sort: Sort) -> Column {
    Column { sort: Some(sort), ..column }
}

const SERVICES: &[Column] = &[
    with_sort(left_column("SERVICE", 36, KEEP), Sort::Name),
    with_sort(left_column("STATE", 13, 1), Sort::State),
    right_column("READY", 5, 2),
    with_sort(right_column("REQ/S", 6, 4), Sort::Requests),
    with_sort(right_column("P99", 7, 6), Sort::Latency),
    with_sort(right_column("5XX", 5, 5), Sort::Errors),
    with_sort(right_column("CPU", 5, 8), Sort::Cpu),
    with_sort(right_column("MEMORY", 7, 7), Sort::Memory),
    with_sort(right_column("AGE", 4, 3), Sort::Age),
    left_column("SOURCE OR ERROR", REMAINING, KEEP),
];

const REPLICAS: &[Column] = &[
    with_sort(left_column("REPLICA", 40, KEEP), Sort::Name),
    left_column("NODE", 10, 2),
    right_column("REV", 4, 4),
    with_sort(left_column("STATE", 16, KEEP), Sort::State),
    with_sort(right_column("CPU", 5, 5), Sort::Cpu),
    with_sort(right_column("MEMORY", 7, 5), Sort::Memory),
    right_column("BUSY", 5, 6),
    right_column("RESTARTS", 8, 3),
    with_sort(right_column("AGE", 4, 1), Sort::Age),
    left_column("ADDRESS OR ERROR", REMAINING, KEEP),
];

const ROLLOUTS: &[Column] = &[
    left_column("SERVICE", 36, KEEP),
    left_column("STATE", 13, 2),
    left_column("REVISION", 11, 4),
    left_column("NEW REPLICAS", 16, 1),
    right_column("AGE", 4, 3),
    left_column("STATUS OR RESULT", REMAINING, KEEP),
];

const NODES: &[Column] = &[
    with_sort(left_column("NODE", 24, KEEP), Sort::Name),
    with_sort(left_column("STATE", NODE_STATE_WIDTH, KEEP), Sort::State),
    left_column("ROLE", 15, 2),
    right_column("REPLICAS", 8, 1),
    with_sort(right_column("CPU", 5, 4), Sort::Cpu),
    with_sort(right_column("MEMORY FREE", 17, 3), Sort::Memory),
    right_column("PRESSURE", 11, 5),
    right_column("DISK FREE", 9, 7),
    left_column("ADDRESS, VERSION, LABELS", REMAINING, 6),
];

const EVENTS: &[Column] = &[
    left_column("AGE", 4, KEEP),
    left_column("EVENT", 18, KEEP),
    left_column("SERVICE", 24, 1),
    left_column("DETAILS", REMAINING, KEEP),
];

const SECRETS: &[Column] = &[
    left_column("SECRET", 40, KEEP),
    right_column("VERSION", 7, 2),
    right_column("SET", 4, 1),
    left_column("BY", 14, 3),
    left_column("USED BY", REMAINING, 1),
];

const CERTIFICATES: &[Column] = &[
    left_column("HOST", 44, KEEP),
    right_column("LEFT", 7, KEEP),
    left_column("ISSUER", 28, 1),
    left_column("STATUS", REMAINING, KEEP),
];

const WEBHOOKS: &[Column] = &[
    left_column("WEBHOOK", 24, KEEP),
    left_column("REPOSITORY", 30, 2),
    left_column("BRANCH", 12, 3),
    left_column("TARGET", 20, 1),
    right_column("LAST", 5, KEEP),
    left_column("OUTCOME", REMAINING, KEEP),
];

const DELIVERIES: &[Column] = &[
    left_column("AGE", 4, KEEP),
    left_column("COMMIT", 8, KEEP),
    left_column("AUTHOR", 16, 1),
    left_column("RESULT", REMAINING, KEEP),
];

const FINDINGS: &[Column] = &[left_column("SEVERITY", 8, KEEP), left_column("CAUSE", REMAINING, KEEP)];

const JOBS: &[Column] = &[
    left_column("JOB", 36, KEEP),
    left_column("SCHEDULE", 20, 2),
    right_column("NEXT", 4, 1),
    left_column("LAST RUN", REMAINING, KEEP),
];

const VOLUMES: &[Column] = &[
    left_column("VOLUME", 40, KEEP),
    left_column("NODE", 12, 1),
    left_column("STATUS", 8, KEEP),
    right_column("SIZE", 7, 1),
    right_column("RETAINED", 8, 3),
    right_column("AGE", 4, 4),
    left_column("SERVICES", REMAINING, 2),
];

const BACKUPS: &[Column] = &[
    left_column("NODE, VOLUME", 40, KEEP),
    left_column("STATE", 7, KEEP),
    right_column("AGE", 4, 1),
    right_column("SIZE", 8, 2),
    right_column("KEPT", 5, 3),
    left_column("DETAILS OR ERROR", REMAINING, KEEP),
];

const SNAPSHOTS: &[Column] = &[
    left_column("BACKUP", 8, KEEP),
    right_column("AGE", 4, KEEP),
    right_column("SIZE", 8, 2),
    left_column("CLUSTER", 14, 1),
    left_column("CONSISTENCY", REMAINING, KEEP),
];

const OPERATIONS: &[Column] = &[
    left_column("ID", 10, KEEP),
    left_column("OPERATION", 28, KEEP),
    left_column("STATUS", 10, 1),
    right_column("AGE", 4, 2),
    left_column("CALLER", 12, 3),
    left_column("PROGRESS OR RESULT", REMAINING, KEEP),
];

const CONTEXTS: &[Column] = &[left_column("CONTEXT", 32, KEEP), left_column("ADDRESSES", REMAINING, KEEP)];

impl View {
    pub fn columns(&self) -> &'static [Column] {
        match self {
            View::Services => SERVICES,
            View::Replicas(_) => REPLICAS,
            View::Rollouts => ROLLOUTS,
            View::Nodes => NODES,
            View::Events => EVENTS,
            View::Secrets => SECRETS,
            View::Certificates => CERTIFICATES,
            View::Webhooks => WEBHOOKS,
            View::Deliveries(_) => DELIVERIES,
            View::Findings => FINDINGS,
            View::Jobs => JOBS,
            View::Volumes => VOLUMES,
            View::Backups => BACKUPS,
            View::Snapshots(_) => SNAPSHOTS,
            View::Operations => OPERATIONS,
            View::Contexts => CONTEXTS,
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => &[],
        }
    }
}

/// The offset and width of each column in a table that is `total` wide. `name_width` is the width of the longest name.
pub fn lay_out_columns(columns: &[Column], name_width: u16, total: u16) -> Vec<ColumnSpan> {
    let Some((first_column, rest)) = columns.split_first() else { return Vec::new() };
    let heading_width = u16::try_from(first_column.heading.len()).unwrap_or(0);
    let mut first_width = name_width.max(heading_width).min(first_column.width);

    // Drop one column at a time until the others fit, or none of them may be dropped.
    let mut is_visible: Vec<bool> = vec![true; columns.len()];
    while required_width(first_width, rest, &is_visible[1..]) > total {
        let droppable = (1..columns.len()).filter(|index| is_visible[*index] && columns[*index].drop_priority != KEEP);
        let Some(index) = droppable.max_by_key(|index| columns[*index].drop_priority) else { break };
        is_visible[index] = false;
    }

    // If even the required columns do not fit, names are limited to half the width and the last columns are omitted.
    if required_width(first_width, rest, &is_visible[1..]) > total {
        first_width = first_width.min(total / 2);
    }

    let mut x = 0;
    let mut spans = Vec::with_capacity(columns.len());
    for (index, column) in columns.iter().enumerate() {
        let width = match (index, column.width) {
            (0, _) => first_width,
            (_, REMAINING) => total.saturating_sub(x),
            (_, fixed) => fixed,
        };
        if !is_visible[index] || x >= total {
            spans.push(None);
            continue;
        }
        let width = width.min(total - x);
        spans.push(Some((x, width)));
        x += width + GAP;
    }

    spans
}

/// The width that the first column and the visible ones among `rest` need.
fn required_width(first_width: u16, rest: &[Column], is_visible: &[bool]) -> u16 {
    let visible = rest.iter().zip(is_visible).filter(|(_, is_visible)| **is_visible);
    let widths = visible.map(|(column, _)| if column.width == REMAINING { LAST_WIDTH_MIN } else { column.width });
    first_width + widths.map(|width| width + GAP).sum::<u16>()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The headings that fit into this width. Asserts that no columns overlap.
    fn visible_headings(total: u16) -> String {
        let name_width = 12;
        let spans = lay_out_columns(SERVICES, name_width, total);
        let mut end = 0;
        for (offset, width) in spans.iter().flatten() {
            assert!(*offset >= end);
            end = offset + width;
        }
        assert!(end <= total);

        let visible = SERVICES.iter().zip(&spans).filter(|(_, span)| span.is_some());
        visible.map(|(column, _)| column.heading).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn columns_are_dropped_one_by_one_and_no_width_is_too_small() {
        expect_test::expect![[r#"
            160: SERVICE STATE READY REQ/S P99 5XX CPU MEMORY AGE SOURCE OR ERROR
            80: SERVICE STATE READY REQ/S AGE SOURCE OR ERROR
            40: SERVICE SOURCE OR ERROR
            20: SERVICE SOURCE OR ERROR
        "#]]
        .assert_eq(&[160, 80, 40, 20].map(|width| format!("{width}: {}\n", visible_headings(width))).concat());

        // The assertions in `visible_headings` hold at every width.
        for width in 0..200 {
            visible_headings(width);
        }
    }
}
