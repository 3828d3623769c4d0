//! Renders one frame. From top to bottom: cluster header, banner, view title, rows, notice and key hints.

use orca_model::diagnosis::health::{BACKUP_OVERDUE, CheckOutcome, HealthSeverity};
use orca_model::human::{age, count, format_thousands};
use ratatui::Frame;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Modifier, Style};
use ratatui::text::{Line, Span};

use super::help::keys;
use crate::chart;
use crate::form::WebhookForm;
use crate::model::{Mode, Model};
use crate::page::Page;
use crate::paint::{BOLD, CYAN, DIM, PLAIN, RED, SELECTED, YELLOW, draw_line, sanitize, sanitize_frame, text, wrap};
use crate::view::{Align, ReplicaScope, View, lay_out_columns};

/// The maximum number of rows of a notice.
const NOTICE_ROWS_MAX: usize = 4;
/// Minimum screen width for margins.
const MARGINS_WIDTH_MIN: u16 = 60;
/// Minimum screen height for the title.
const TITLE_HEIGHT_MIN: u16 = 8;
/// Minimum screen height for the details of the selected row.
const DETAIL_HEIGHT_MIN: u16 = 16;
const DETAIL_ROWS: u16 = 2;
/// The banner takes at most one in this many rows of the screen.
const BANNER_HEIGHT_DIVISOR: u16 = 4;

/// The layout of a frame. An area is empty if it does not fit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Areas {
    header: Rect,
    /// The findings, or the progress of a backup.
    banner: Rect,
    title: Rect,
    /// The names of the columns.
    headings: Rect,
    pub body: Rect,
    /// The selected row in full.
    detail: Rect,
    notice: Rect,
    footer: Rect,
}

pub fn areas(model: &Model, width: u16, height: u16) -> Areas {
    let margin = u16::from(width >= MARGINS_WIDTH_MIN);
    let row = |y: u16, rows: u16| Rect::new(margin, y, width - 2 * margin, rows);
    let notice = u16::try_from(notice(model, usize::from(width - 2 * margin)).len()).unwrap_or(0).min(height / 3);
    let title = u16::from(height >= TITLE_HEIGHT_MIN);
    let headings =
        u16::from(height >= 4 && model.current_view().view.is_table() && !matches!(model.mode, Mode::Form(_)));
    let header = u16::from(height >= 2);
    let footer = u16::from(height >= 3 || (height == 2 && model.mode != Mode::Browse));
    let banner = u16::try_from(banner(model, usize::from(height / BANNER_HEIGHT_DIVISOR)).len()).unwrap_or(0);
    let above = header + banner + title + headings;

    // These rows are always reserved, so that the layout does not shift when the selection moves.
    let detail = if height >= DETAIL_HEIGHT_MIN && headings > 0 { DETAIL_ROWS } else { 0 };
    let body = height.saturating_sub(above + detail + notice + footer);
    Areas {
        header: row(0, header),
        banner: row(header, banner),
        title: row(header + banner, title),
        headings: row(header + banner + title, headings),
        body: row(above.min(height), body),
        detail: row((above + body).min(height), detail),
        notice: row((above + body + detail).min(height), notice.min(height)),
        footer: row(height.saturating_sub(footer), footer),
    }
}

pub fn draw(model: &Model, frame: &mut Frame<'_>) {
    let area = frame.area();
    let areas = areas(model, area.width, area.height);
    let buffer = frame.buffer_mut();
    draw_header(model, buffer, areas.header);
    draw_lines(buffer, areas.banner, banner(model, usize::from(areas.banner.height)).iter());
    draw_title(model, buffer, areas.title);

    let mut form_cursor = None;
    match (&model.mode, &model.current_view().view) {
        (Mode::Form(form), _) => form_cursor = draw_form(form, buffer, areas.body),
        (_, View::Logs(_)) => draw_logs(model, buffer, areas.body),
        (_, View::Charts(_)) => draw_charts(model, buffer, areas.body),
        (_, View::Page(_) | View::Report(_) | View::Help) => {
            let rows = model.page_text.visible_rows(&model.current_view().filter, usize::from(areas.body.height));
            draw_lines(buffer, areas.body, rows);
        }
        _ => draw_table(model, buffer, &areas),
    }

    let width = usize::from(areas.notice.width);
    draw_lines(buffer, areas.notice, notice(model, width).iter());
    let cursor = draw_footer(model, buffer, areas.footer).map(|x| (x, areas.footer.y)).or(form_cursor);
    sanitize_frame(buffer, model.options.colour);

    if let Some((x, y)) = cursor {
        frame.set_cursor_position((x.min(area.width.saturating_sub(1)), y));
    }
}

fn draw_lines<'a>(buffer: &mut Buffer, area: Rect, lines: impl Iterator<Item = &'a Line<'static>>) {
    for (y, line) in (area.y..area.bottom()).zip(lines) {
        draw_line(buffer, area.x, y, line, area.width);
    }
}

/// Draws the cluster and its status, or the time since it became unreachable.
fn draw_header(model: &Model, buffer: &mut Buffer, area: Rect) {
    if area.height == 0 {
        return;
    }

    let name = if model.cluster.is_empty() { "orca" } else { &model.cluster };
    if let Some(connection_loss) = &model.connection_loss {
        let since = (model.options.format_date)(connection_loss.since);
        let clock = since.split_once(' ').map_or(since.as_str(), |(_, clock)| clock);
        let text = format!(
            "  no connection since {clock} ({}): {}; reconnecting",
            age(model.now.since(connection_loss.since)),
            connection_loss.reason
        );
        let line = Line::from(vec![Span::styled(name, BOLD), Span::styled(text, YELLOW)]);
        draw_line(buffer, area.x, area.y, &line, area.width);
        return;
    }

    let mut spans = vec![Span::styled(name, BOLD)];
    if let Some(context) = model.context.as_ref().filter(|context| *context != name) {
        spans.push(Span::styled(format!(" ({context})"), BOLD));
    }

    if model.has_status {
        let nodes = count(model.nodes.len() as u64, "node");
        spans.push(Span::styled(format!("  {nodes}, {}", count(model.services.len() as u64, "service")), DIM));
        match model.unhealthy_count() {
            0 => {}
            unhealthy => spans.push(Span::styled(format!("  {unhealthy} unhealthy"), RED)),
        }
    } else {
        spans.push(Span::styled("  connecting", DIM));
    }

    let left = Line::from(spans);
    let used = u16::try_from(left.width()).unwrap_or(area.width).min(area.width);
    draw_line(buffer, area.x, area.y, &left, area.width);

    let Some(user) = &model.user else { return };
    let role = format!("{:?}", user.role).to_lowercase();
    let right = Line::from(Span::styled(sanitize(&format!("{}, {role}", user.name)), DIM));
    let width = u16::try_from(right.width()).unwrap_or(u16::MAX);

    if used.saturating_add(width).saturating_add(2) <= area.width {
        draw_line(buffer, area.right() - width, area.y, &right, width);
    }
}

fn banner(model: &Model, rows_max: usize) -> Vec<Line<'static>> {
    match model.current_view().view {
        View::Services | View::Findings if rows_max > 0 => findings(model, rows_max),
        View::Backups | View::Snapshots(_) => backup_status(model, rows_max),
        _ => Vec::new(),
    }
}

/// The problems that belong to no single row of the backups view, and the progress of an operation.
fn backup_status(model: &Model, rows_max: usize) -> Vec<Line<'static>> {
    let errors = model.backup_listing.errors.iter();
    let errors = errors.map(|reason| text(RED, format!("the repository cannot be read: {}", sanitize(reason))));
    let findings = model.health.iter().flat_map(|health| &health.findings);
    let overdue =
        findings.filter(|finding| finding.code == BACKUP_OVERDUE).map(|finding| text(YELLOW, sanitize(&finding.cause)));

    // Rows are reserved for the operation's heading and its latest step.
    let reserved = model.operation.as_ref().map_or(0, |operation| operation.lines(model.now, 2).len());
    let mut rows: Vec<Line<'static>> = errors.chain(overdue).take(rows_max.saturating_sub(reserved)).collect();
    if let Some(operation) = &model.operation {
        rows.extend(operation.lines(model.now, rows_max - rows.len()));
    }
    rows
}

/// The current findings, unless the view lists them, and the checks that could not run.
fn findings(model: &Model, rows_max: usize) -> Vec<Line<'static>> {
    let Some(health) = &model.health else { return Vec::new() };

    let mut rows = Vec::new();
    for finding in health.findings.iter().filter(|_| model.current_view().view != View::Findings) {
        rows.push(match finding.severity {
            HealthSeverity::Critical => finding_row("critical  ", RED, &finding.cause),
            HealthSeverity::Warning => finding_row("warning   ", YELLOW, &finding.cause),
        });
    }

    let unknown = health.checks.iter().filter(|check| check.outcome == CheckOutcome::Unknown);
    let unknown: Vec<&str> = unknown.map(|check| check.name.as_str()).collect();
    if !unknown.is_empty() {
        rows.push(finding_row("unknown   ", DIM, &unknown.join(", ")));
    }

    if rows.len() > rows_max {
        let hidden = rows.len() - rows_max + 1;
        rows.truncate(rows_max - 1);
        rows.push(Line::from(Span::styled(format!("{hidden} more; type :findings"), DIM)));
    }
    rows
}

fn finding_row(label: &'static str, style: Style, text: &str) -> Line<'static> {
    Line::from(vec![Span::styled(label, style), Span::raw(sanitize(text))])
}

fn draw_title(model: &Model, buffer: &mut Buffer, area: Rect) {
    if area.height == 0 {
        return;
    }
    if let Mode::Form(form) = &model.mode {
        return draw_line(buffer, area.x, area.y, &text(CYAN, form.title()), area.width);
    }

    let view_state = model.current_view();
    let name = match &view_state.view {
        View::Services => "Services".to_owned(),
        View::Replicas(ReplicaScope::All) => "Replicas".to_owned(),
        View::Replicas(ReplicaScope::Service(service)) => format!("Replicas of {service}"),
        View::Replicas(ReplicaScope::Node(id)) => {
            let node = model.nodes.iter().find(|node| node.id == *id).map(|node| sanitize(&node.name));
            format!("Replicas on {}", node.unwrap_or_else(|| id.to_string()))
        }
        View::Rollouts => "Rollouts".to_owned(),
        View::Nodes => "Nodes".to_owned(),
        View::Events => "Events".to_owned(),
        View::Secrets => "Secrets".to_owned(),
        View::Certificates => "Certificates".to_owned(),
        View::Webhooks => "Webhooks".to_owned(),
        View::Deliveries(webhook) => format!("Deliveries of {}", sanitize(webhook)),
        View::Findings => "Findings".to_owned(),
        View::Jobs => "Jobs".to_owned(),
        View::Volumes => "Volumes".to_owned(),
        View::Backups => "Backups".to_owned(),
        View::Snapshots(volume) => format!("Backups of {volume}"),
        View::Operations => "Operations".to_owned(),
        View::Contexts => "Contexts".to_owned(),
        View::Charts(subject) => chart::title(subject, model.chart_period),
        View::Report(report) => sanitize(&report.title),
        View::Logs(selector) => {
            let replica = selector.replica.map(|replica| format!("/{replica}")).unwrap_or_default();
            let past_note = if selector.includes_past_replicas { ", including past replicas" } else { "" };
            format!("Logs of {}{replica}{past_note}", selector.service)
        }
        // The first line of these pages names the service.
        View::Page(Page::Service(_)) => "Service".to_owned(),
        View::Page(Page::Why(_)) => "Why".to_owned(),
        View::Page(Page::Spec(service)) => format!("service.toml of {service}"),
        View::Page(Page::Runs(job)) => format!("Runs of {job}"),
        View::Help => "Keys and commands".to_owned(),
    };

    let mut spans = vec![Span::styled(name, CYAN)];
    let suffix = match &view_state.view {
        View::Logs(_) if model.log.end_reason.is_some() => "  ended".to_owned(),
        View::Logs(_) if model.log.is_followed() => "  following".to_owned(),
        View::Logs(_) => "  paused; press G to follow".to_owned(),
        View::Backups => {
            model.backup_listing.repository.iter().map(|repository| format!("  {}", sanitize(repository))).collect()
        }
        view if view.is_table() => format!("  {}", format_thousands(model.items().len() as u64)),
        _ => String::new(),
    };

    spans.push(Span::styled(suffix, DIM));
    if !view_state.filter.is_empty() {
        spans.push(Span::styled(format!("  /{}", view_state.filter), YELLOW));
    }

    draw_line(buffer, area.x, area.y, &Line::from(spans), area.width);
}

fn draw_table(model: &Model, buffer: &mut Buffer, areas: &Areas) {
    let Areas { headings, body, detail, .. } = *areas;
    let items = model.items();
    let view_state = model.current_view();
    let columns = view_state.view.columns();

    if items.is_empty() {
        let text = Line::from(Span::styled(model.placeholder(), DIM));
        let rows = wrap(&text, usize::from(body.width));
        return draw_lines(buffer, body, rows.iter());
    }

    let longest = items.iter().map(|item| item.name_column_width()).max().unwrap_or(0);
    let spans = lay_out_columns(columns, u16::try_from(longest).unwrap_or(u16::MAX), body.width);

    if headings.height > 0 {
        for (column, span) in columns.iter().zip(&spans) {
            let Some(span) = *span else { continue };
            let sorted = view_state.sort.filter(|(sort, _)| column.sort == Some(*sort));
            let style = if sorted.is_some() { DIM.add_modifier(Modifier::UNDERLINED) } else { DIM };
            draw_cell(buffer, &Line::from(Span::styled(column.heading, style)), column.align, body.x, span, headings.y);
        }
    }

    let cursor = view_state.cursor(&items);
    let height = usize::from(body.height);

    // The frame size may differ from the last size given to the model.
    let top = view_state.top.min(cursor).max((cursor + 1).saturating_sub(height));
    for (y, item) in (body.y..body.bottom()).zip(items.iter().skip(top)) {
        for ((line, column), span) in item.cells(model.now).iter().zip(columns).zip(&spans) {
            if let Some(span) = *span {
                draw_cell(buffer, line, column.align, body.x, span, y);
            }
        }
    }

    if (top..top + height).contains(&cursor) {
        let y = body.y + u16::try_from(cursor - top).unwrap_or(0);
        // The cells' colours are reset, so that the selection is one uniform bar.
        buffer.set_style(Rect::new(body.x, y, body.width, 1), Style::reset().patch(SELECTED));
    }

    let last_column_width = spans.last().copied().flatten().map_or(0, |(_, width)| usize::from(width));
    let rows: Vec<Line<'static>> = items[cursor]
        .detail(model.now, last_column_width)
        .iter()
        .flat_map(|line| wrap(line, detail.width.into()))
        .collect();
    draw_lines(buffer, detail, rows.iter());
}

/// Draws one cell. The column's offset is relative to `table_x`.
fn draw_cell(buffer: &mut Buffer, line: &Line<'_>, align: Align, table_x: u16, (offset, width): (u16, u16), y: u16) {
    let line_width = u16::try_from(line.width()).unwrap_or(u16::MAX).min(width);
    let padding = if align == Align::Right { width - line_width } else { 0 };
    draw_line(buffer, table_x + offset + padding, y, line, width - padding);
}

/// Returns the cursor position.
fn draw_form(form: &WebhookForm, buffer: &mut Buffer, area: Rect) -> Option<(u16, u16)> {
    let (rows, (x, y)) = form.lines(area.width.into(), area.height.into());
    draw_lines(buffer, area, rows.iter());
    let position = (area.x.checked_add(u16::try_from(x).ok()?)?, area.y + u16::try_from(y).ok()?);
    (area.height > 0).then_some(position)
}

fn draw_charts(model: &Model, buffer: &mut Buffer, area: Rect) {
    let width = usize::from(area.width);
    let height = usize::from(area.height);
    let rows = match &model.metrics {
        None => vec![text(DIM, "loading")],
        Some(Err(reason)) => wrap(&text(DIM, reason.as_str()), width),
        Some(Ok(history)) => chart::lines(history, model.now, width, height),
    };
    draw_lines(buffer, area, rows.iter());
}

fn draw_logs(model: &Model, buffer: &mut Buffer, area: Rect) {
    let width = usize::from(area.width);
    let height = usize::from(area.height);
    let rows = model.log.visible_rows(&model.current_view().filter, width, height, model.options.format_date);
    if rows.is_empty() {
        let text = match &model.log.end_reason {
            Some(reason) => reason.clone(),
            None if model.log.len() > 0 => format!("no lines match `{}`", model.current_view().filter),
            None => "no lines yet".to_owned(),
        };
        return draw_lines(buffer, area, wrap(&Line::from(Span::styled(text, DIM)), width).iter());
    }

    draw_lines(buffer, area, rows.iter());
}

/// A prompt or the result of an operation.
fn notice(model: &Model, width: usize) -> Vec<Line<'static>> {
    let line = match (&model.mode, &model.notice) {
        (Mode::Confirm(question, ..), _) => Line::from(vec![
            Span::styled(sanitize(question), BOLD),
            Span::styled(" y/n", YELLOW.add_modifier(Modifier::BOLD)),
        ]),
        (Mode::Connecting(context), _) => Line::raw(format!("connecting to context {}", sanitize(context))),
        (_, Some(notice)) => Line::from(Span::styled(notice.text.clone(), if notice.failed { RED } else { PLAIN })),
        (_, None) => return Vec::new(),
    };

    let mut rows = wrap(&line, width);
    rows.truncate(NOTICE_ROWS_MAX);
    rows
}

/// Draws the input line or the key hints. Returns the cursor position.
fn draw_footer(model: &Model, buffer: &mut Buffer, area: Rect) -> Option<u16> {
    if area.height == 0 {
        return None;
    }

    let typed = match &model.mode {
        Mode::Command(line) => {
            let rest = model.completion(line).unwrap_or_default();
            Some((format!(":{line}"), rest))
        }
        Mode::Filter(_) => Some((format!("/{}", model.current_view().filter), String::new())),
        Mode::Browse | Mode::Confirm(..) | Mode::Form(_) | Mode::Connecting(_) => None,
    };

    if let Some((typed, rest)) = typed {
        let line = Line::from(vec![Span::raw(typed), Span::styled(rest, DIM)]);
        let width = u16::try_from(line.spans[0].width()).unwrap_or(u16::MAX);
        draw_line(buffer, area.x, area.y, &line, area.width);
        return Some(area.x.saturating_add(width));
    }

    let keys = keys(model);
    let total_width = keys.iter().map(|(key, effect)| key.len() + effect.len() + 3).sum::<usize>();

    // Hints that do not fit are dropped from the end, except for the last one, which opens the help.
    let mut excess = total_width.saturating_sub(usize::from(area.width) + 2);
    let mut spans = Vec::new();
    let last = keys.len().saturating_sub(1);

    let mut dropped = vec![false; keys.len()];
    for index in (0..last).rev() {
        if excess == 0 {
            break;
        }
        dropped[index] = true;
        excess = excess.saturating_sub(keys[index].0.len() + keys[index].1.len() + 3);
    }

    for ((key, effect), _) in keys.iter().zip(&dropped).filter(|(_, dropped)| !**dropped) {
        spans.push(Span::styled(*key, PLAIN));
        spans.push(Span::styled(format!(" {effect}  "), DIM));
    }

    draw_line(buffer, area.x, area.y, &Line::from(spans), area.width);
    None
}
