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
    pub head: &'static str,
    pub width: u16,
    pub side: Align,
    /// Columns with higher values are dropped first; 0 is never dropped.
    pub spare: u8,
    pub sort: Option<Sort>,
}

/// A column's offset and width; `None` if it does not fit.
pub type ColumnSpan = Option<(u16, u16)>;

const GAP: u16 = 2;
/// The minimum useful width of the last column.
const LAST_MIN: u16 = 26;

const fn left(head: &'static str, width: u16, spare: u8) -> Column {
    Column { head, width, side: Align::Left, spare, sort: None }
}

const fn right(head: &'static str, width: u16, spare: u8) -> Column {
    Column { head, width, side: Align::Right, spare, sort: None }
}

const fn by(column: Column, sort: Sort) -> Column {
    Column { sort: Some(sort), ..column }
}

const SERVICES: &[Column] = &[
    by(left("SERVICE", 36, 0), Sort::Name),
    by(left("STATE", 13, 1), Sort::State),
    right("READY", 5, 2),
    by(right("REQ/S", 6, 4), Sort::Requests),
    by(right("P99", 7, 6), Sort::Latency),
    by(right("5XX", 5, 5), Sort::Errors),
    by(right("CPU", 5, 8), Sort::Cpu),
    by(right("MEMORY", 7, 7), Sort::Memory),
    by(right("AGE", 4, 3), Sort::Age),
    left("SOURCE OR ERROR", 0, 0),
];

const REPLICAS: &[Column] = &[
    by(left("REPLICA", 40, 0), Sort::Name),
    left("NODE", 10, 2),
    right("REV", 4, 4),
    by(left("STATE", 16, 0), Sort::State),
    by(right("CPU", 5, 5), Sort::Cpu),
    by(right("MEMORY", 7, 5), Sort::Memory),
    right("BUSY", 5, 6),
    right("RESTARTS", 8, 3),
    by(right("AGE", 4, 1), Sort::Age),
    left("ADDRESS OR ERROR", 0, 0),
];

const ROLLOUTS: &[Column] = &[
    left("SERVICE", 36, 0),
    left("STATE", 13, 2),
    left("REVISION", 11, 4),
    left("NEW REPLICAS", 16, 1),
    right("AGE", 4, 3),
    left("STATUS OR RESULT", 0, 0),
];

const NODES: &[Column] = &[
    by(left("NODE", 24, 0), Sort::Name),
    by(left("STATE", 18, 0), Sort::State),
    left("ROLE", 15, 2),
    right("REPLICAS", 8, 1),
    by(right("CPU", 5, 4), Sort::Cpu),
    by(right("MEMORY FREE", 17, 3), Sort::Memory),
    right("DISK FREE", 9, 5),
    left("ADDRESS, VERSION, LABELS", 0, 6),
];

const EVENTS: &[Column] = &[left("AGE", 4, 0), left("EVENT", 18, 0), left("SERVICE", 24, 1), left("DETAILS", 0, 0)];

const SECRETS: &[Column] =
    &[left("SECRET", 40, 0), right("VERSION", 7, 2), right("SET", 4, 1), left("BY", 14, 3), left("USED BY", 0, 1)];

const CERTIFICATES: &[Column] =
    &[left("HOST", 44, 0), right("LEFT", 7, 0), left("ISSUER", 28, 1), left("STATUS", 0, 0)];

const WEBHOOKS: &[Column] = &[
    left("WEBHOOK", 24, 0),
    left("REPOSITORY", 30, 2),
    left("BRANCH", 12, 3),
    left("TARGET", 20, 1),
    right("LAST", 5, 0),
    left("OUTCOME", 0, 0),
];

const DELIVERIES: &[Column] = &[left("AGE", 4, 0), left("COMMIT", 8, 0), left("AUTHOR", 16, 1), left("RESULT", 0, 0)];

const FINDINGS: &[Column] = &[left("SEVERITY", 8, 0), left("CAUSE", 0, 0)];

const JOBS: &[Column] = &[left("JOB", 36, 0), left("SCHEDULE", 20, 2), right("NEXT", 4, 1), left("LAST RUN", 0, 0)];

const VOLUMES: &[Column] = &[
    left("VOLUME", 40, 0),
    left("NODE", 12, 1),
    left("STATUS", 8, 0),
    right("RETAINED", 8, 3),
    right("AGE", 4, 4),
    left("SERVICES", 0, 2),
];

const BACKUPS: &[Column] = &[
    left("NODE, VOLUME", 40, 0),
    left("STATE", 7, 0),
    right("AGE", 4, 1),
    right("SIZE", 8, 2),
    right("KEPT", 5, 3),
    left("DETAILS OR ERROR", 0, 0),
];

const SNAPSHOTS: &[Column] =
    &[left("BACKUP", 8, 0), right("AGE", 4, 0), right("SIZE", 8, 2), left("CLUSTER", 14, 1), left("CONSISTENCY", 0, 0)];

const CONTEXTS: &[Column] = &[left("CONTEXT", 32, 0), left("ADDRESSES", 0, 0)];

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
            View::Contexts => CONTEXTS,
            View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help => &[],
        }
    }
}

/// The offset and width of each column. `first` is the width of the longest name.
pub fn share(columns: &[Column], first: u16, total: u16) -> Vec<ColumnSpan> {
    let Some((head, rest)) = columns.split_first() else { return Vec::new() };
    let first = first.max(u16::try_from(head.head.len()).unwrap_or(0)).min(head.width);
    let mut shown: Vec<bool> = vec![true; columns.len()];
    let least = |shown: &[bool]| {
        let fixed = rest.iter().zip(&shown[1..]).filter(|(_, shown)| **shown);
        let needed = |column: &Column| if column.width == 0 { LAST_MIN } else { column.width } + GAP;
        first + fixed.map(|(column, _)| needed(column)).sum::<u16>()
    };
    while least(&shown) > total {
        let spare = (1..columns.len()).filter(|at| shown[*at] && columns[*at].spare > 0);
        let Some(at) = spare.max_by_key(|at| columns[*at].spare) else { break };
        shown[at] = false;
    }
    let mut x = 0;
    let mut rooms = Vec::with_capacity(columns.len());
    // If even the required columns do not fit, names are limited to half the width and the last columns are omitted.
    let first = if least(&shown) > total { first.min(total / 2) } else { first };
    for (at, column) in columns.iter().enumerate() {
        let width = match (at, column.width) {
            (0, _) => first,
            (_, 0) => total.saturating_sub(x),
            (_, fixed) => fixed,
        };
        if !shown[at] || x >= total {
            rooms.push(None);
            continue;
        }
        let width = width.min(total - x);
        rooms.push(Some((x, width)));
        x += width + GAP;
    }
    rooms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_go_one_by_one_and_no_width_is_too_small() {
        let heads = |width: u16| -> String {
            let rooms = share(SERVICES, 12, width);
            let mut end = 0;
            for (begin, width) in rooms.iter().flatten() {
                assert!(*begin >= end);
                end = begin + width;
            }
            assert!(end <= width);
            let shown = SERVICES.iter().zip(&rooms).filter(|(_, room)| room.is_some());
            shown.map(|(column, _)| column.head).collect::<Vec<_>>().join(" ")
        };
        expect_test::expect![[r#"
            160: SERVICE STATE READY REQ/S P99 5XX CPU MEMORY AGE SOURCE OR ERROR
            80: SERVICE STATE READY REQ/S AGE SOURCE OR ERROR
            40: SERVICE SOURCE OR ERROR
            20: SERVICE SOURCE OR ERROR
        "#]]
        .assert_eq(&[160, 80, 40, 20].map(|width| format!("{width}: {}\n", heads(width))).concat());
        (0..200).for_each(|width| drop(heads(width)));
    }
}
