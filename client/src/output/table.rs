//! Tables with a header. Scripts read piped output line by line, so it has no header, and its cells name their values.

use super::Screen;
use super::text::{Align, Text, TextStyle, table};

#[derive(Debug, Clone, Copy)]
pub struct Column {
    heading: &'static str,
    align: Align,
}

/// The lines of a table. There is one for each row, so that a caller can add notes below it.
#[derive(Debug)]
pub struct Table {
    pub header: Option<Text>,
    pub rows: Vec<Text>,
}

impl Table {
    pub fn new(screen: &Screen, indent: usize, columns: &[Column], rows: Vec<Vec<Text>>) -> Table {
        Table::fitted(screen, indent, columns, rows, &[])
    }

    /// Drops the `optional` columns, in order, until the table fits the screen, and then shows those again that fit in
    /// the remaining space.
    pub fn fitted(
        screen: &Screen,
        indent: usize,
        columns: &[Column],
        mut rows: Vec<Vec<Text>>,
        optional: &[usize],
    ) -> Table {
        let has_header = !screen.is_piped && !rows.is_empty();
        if has_header {
            // A column without any text takes no space, so it has no heading.
            let is_used = |index: usize| rows.iter().any(|row| row.get(index).is_some_and(|cell| cell.width() > 0));
            let headings = columns.iter().enumerate().map(|(at, column)| if is_used(at) { column.heading } else { "" });
            let header = header_row(headings);
            rows.insert(0, header);
        }

        let column = |index: usize| columns.get(index).copied().unwrap_or(left(""));
        let count = rows.iter().map(Vec::len).max().unwrap_or(0);
        let render = |dropped: &[usize]| {
            let shown = (0..count).filter(|index| !dropped.contains(index));
            let alignments: Vec<Align> = shown.clone().map(|index| column(index).align).collect();
            let cells = |row: &Vec<Text>| shown.clone().map(|at| row.get(at).cloned().unwrap_or_default()).collect();
            table(indent, &alignments, rows.iter().map(cells).collect())
        };
        let fits = |dropped: &[usize]| render(dropped).iter().all(|line| line.width() <= screen.width);

        let mut lines = render(&dropped_columns(optional, fits));
        Table { header: has_header.then(|| lines.remove(0)), rows: lines }
    }

    pub fn lines(&self) -> impl Iterator<Item = &Text> {
        self.header.iter().chain(&self.rows)
    }

    pub fn width(&self) -> usize {
        self.lines().map(Text::width).max().unwrap_or(0)
    }

    pub fn into_lines(self) -> Vec<Text> {
        self.header.into_iter().chain(self.rows).collect()
    }

    /// The lines, with the notes of each row below it.
    pub fn with_notes(self, notes: impl IntoIterator<Item = Vec<Text>>) -> Vec<Text> {
        let rows = self.rows.into_iter().zip(notes).flat_map(|(row, notes)| std::iter::once(row).chain(notes));
        self.header.into_iter().chain(rows).collect()
    }
}

fn dropped_columns(optional: &[usize], fits: impl Fn(&[usize]) -> bool) -> Vec<usize> {
    let count = (0..optional.len()).find(|&count| fits(&optional[..count])).unwrap_or(optional.len());
    let mut dropped = optional[..count].to_vec();
    for position in (0..count).rev() {
        let column = dropped.remove(position);
        if !fits(&dropped) {
            dropped.insert(position, column);
        }
    }
    dropped
}

pub const fn left(heading: &'static str) -> Column {
    Column { heading, align: Align::Left }
}

pub const fn right(heading: &'static str) -> Column {
    Column { heading, align: Align::Right }
}

/// The cells of a header, also for the tables that have one in piped output.
pub fn header_row<'a>(headings: impl IntoIterator<Item = &'a str>) -> Vec<Text> {
    headings.into_iter().map(|heading| Text::styled(TextStyle::Dim, heading)).collect()
}

#[cfg(test)]
mod tests {
    use super::super::sample::{screen, terminal, to_plain_text};
    use super::*;

    const COLUMNS: [Column; 3] = [left("NAME"), left("NOTE"), right("REPLICAS")];

    fn rows() -> Vec<Vec<Text>> {
        vec![["db", "", "1"].map(Text::plain).to_vec()]
    }

    #[test]
    fn only_a_terminal_has_a_header_and_only_for_columns_with_text() {
        let render = |screen, rows| to_plain_text(&Table::new(&screen, 0, &COLUMNS, rows).into_lines());
        assert_eq!(render(screen(), rows()), "db  1\n");
        assert_eq!(render(terminal(), rows()), "NAME  REPLICAS\ndb           1\n");
        assert_eq!(render(terminal(), Vec::new()), "");
    }

    #[test]
    fn a_dropped_column_loses_its_heading() {
        let table = Table::fitted(&Screen { width: 8, ..terminal() }, 0, &COLUMNS, rows(), &[2]);
        assert_eq!(to_plain_text(&table.into_lines()), "NAME\ndb\n");
    }

    #[test]
    fn a_column_that_fits_without_a_wider_one_is_restored() {
        let rows = vec![["db", "a note that is too wide", "1"].map(Text::plain).to_vec()];
        let render = |screen| {
            let table = Table::fitted(&Screen { width: 14, ..screen }, 0, &COLUMNS, rows.clone(), &[2, 1]);
            to_plain_text(&table.into_lines())
        };
        assert_eq!(render(terminal()), "NAME  REPLICAS\ndb           1\n");
        assert_eq!(render(screen()), "db  1\n");
    }
}
