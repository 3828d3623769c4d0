//! Renders one frame. From top to bottom: cluster header, banner, view title, rows, notice and key hints.

use orca_model::diagnosis::health::{BACKUP_OVERDUE, CheckOutcome, HealthSeverity};
use orca_model::human::{age, count, grouped};
use orca_model::status::metrics::MetricSubject;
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
use crate::paint::{BOLD, CYAN, DIM, PLAIN, RED, SELECTED, YELLOW, clean, put, secure, text, wrap};
use crate::view::{Align, ReplicaScope, View, share};

/// Rows that a message may have.
const NOTICE_MAX: usize = 4;
/// Minimum screen width for margins.
const MARGINS_FROM: u16 = 60;
/// Minimum screen height for the title.
const TITLE_FROM: u16 = 8;
/// Minimum screen height for the details of the selected row.
const DETAIL_FROM: u16 = 16;
const DETAIL: u16 = 2;
/// The banner takes at most one in this many rows of the screen.
const BANNER_SHARE: u16 = 4;

/// The layout of a frame. An area is empty if it does not fit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Areas {
    header: Rect,
    /// The findings, or the progress of a backup.
    banner: Rect,
    title: Rect,
    /// The names of the columns.
    head: Rect,
    pub body: Rect,
    /// The selected row in full.
    detail: Rect,
    notice: Rect,
    footer: Rect,
}

pub fn areas(model: &Model, width: u16, height: u16) -> Areas {
    let margin = u16::from(width >= MARGINS_FROM);
    let row = |y: u16, rows: u16| Rect::new(margin, y, width - 2 * margin, rows);
    let notice = u16::try_from(notice(model, usize::from(width - 2 * margin)).len()).unwrap_or(0).min(height / 3);
    let title = u16::from(height >= TITLE_FROM);
    let head = u16::from(height >= 4 && model.place().view.is_table() && !matches!(model.mode, Mode::Form(_)));
    let header = u16::from(height >= 2);
    let footer = u16::from(height >= 3 || (height == 2 && model.mode != Mode::Browse));
    let banner = u16::try_from(banner(model, usize::from(height / BANNER_SHARE)).len()).unwrap_or(0);
    let above = header + banner + title + head;
    // Always reserved, so that the layout does not shift when the selection moves.
    let detail = if height >= DETAIL_FROM && head > 0 { DETAIL } else { 0 };
    let body = height.saturating_sub(above + detail + notice + footer);
    Areas {
        header: row(0, header),
        banner: row(header, banner),
        title: row(header + banner, title),
        head: row(header + banner + title, head),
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
    header(model, buffer, areas.header);
    lines(buffer, areas.banner, banner(model, usize::from(areas.banner.height)).iter());
    title(model, buffer, areas.title);
    let mut field = None;
    match (&model.mode, &model.place().view) {
        (Mode::Form(open), _) => field = form(open, buffer, areas.body),
        (_, View::Logs(_)) => logs(model, buffer, areas.body),
        (_, View::Charts(_)) => charts(model, buffer, areas.body),
        (_, View::Page(_) | View::Report(_) | View::Help) => {
            let rows = model.text.visible(&model.place().filter, usize::from(areas.body.height));
            lines(buffer, areas.body, rows);
        }
        _ => table(model, buffer, &areas),
    }
    let width = usize::from(areas.notice.width);
    lines(buffer, areas.notice, notice(model, width).iter());
    let cursor = footer(model, buffer, areas.footer).map(|x| (x, areas.footer.y)).or(field);
    secure(buffer, model.setup.colour);
    if let Some((x, y)) = cursor {
        frame.set_cursor_position((x.min(area.width.saturating_sub(1)), y));
    }
}

fn lines<'a>(buffer: &mut Buffer, area: Rect, lines: impl Iterator<Item = &'a Line<'static>>) {
    for (y, line) in (area.y..area.bottom()).zip(lines) {
        put(buffer, area.x, y, line, area.width);
    }
}

/// Draws the cluster and its status, or the time since it became unreachable.
fn header(model: &Model, buffer: &mut Buffer, area: Rect) {
    if area.height == 0 {
        return;
    }
    let name = if model.cluster.is_empty() { "orca" } else { &model.cluster };
    if let Some(lost) = &model.lost {
        let since = (model.setup.date)(lost.since);
        let clock = since.split_once(' ').map_or(since.as_str(), |(_, clock)| clock);
        let text =
            format!("  no connection since {clock} ({}): {}; reconnecting", age(model.now.since(lost.since)), lost.why);
        let line = Line::from(vec![Span::styled(name, BOLD), Span::styled(text, YELLOW)]);
        put(buffer, area.x, area.y, &line, area.width);
        return;
    }
    let mut spans = vec![Span::styled(name, BOLD)];
    if let Some(context) = model.context.as_ref().filter(|context| *context != name) {
        spans.push(Span::styled(format!(" ({context})"), BOLD));
    }
    if model.is_known {
        let nodes = count(model.nodes.len() as u64, "node");
        spans.push(Span::styled(format!("  {nodes}, {}", count(model.services.len() as u64, "service")), DIM));
        match model.troubled() {
            0 => {}
            troubled => spans.push(Span::styled(format!("  {troubled} unhealthy"), RED)),
        }
    } else {
        spans.push(Span::styled("  connecting", DIM));
    }
    let left = Line::from(spans);
    let used = u16::try_from(left.width()).unwrap_or(area.width).min(area.width);
    put(buffer, area.x, area.y, &left, area.width);
    let Some(me) = &model.me else { return };
    let role = format!("{:?}", me.role).to_lowercase();
    let right = Line::from(Span::styled(clean(&format!("{}, {role}", me.name)), DIM));
    let width = u16::try_from(right.width()).unwrap_or(u16::MAX);
    if used.saturating_add(width).saturating_add(2) <= area.width {
        put(buffer, area.right() - width, area.y, &right, width);
    }
}

fn banner(model: &Model, rows_max: usize) -> Vec<Line<'static>> {
    match model.place().view {
        View::Services | View::Findings if rows_max > 0 => findings(model, rows_max),
        View::Backups | View::Snapshots(_) => backup_status(model, rows_max),
        _ => Vec::new(),
    }
}

/// The problems that belong to no single row of the backups view, and the progress of an operation.
fn backup_status(model: &Model, rows_max: usize) -> Vec<Line<'static>> {
    let errors = model.backup_listing.errors.iter();
    let errors = errors.map(|why| text(RED, format!("the repository cannot be read: {}", clean(why))));
    let findings = model.health.iter().flat_map(|health| &health.findings);
    let overdue = findings.filter(|it| it.code == BACKUP_OVERDUE).map(|it| text(YELLOW, clean(&it.cause)));
    // An operation keeps room for its heading and its latest step.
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
    let row = |label: &'static str, style: Style, text: &str| {
        Line::from(vec![Span::styled(label, style), Span::raw(clean(text))])
    };
    let mut rows = Vec::new();
    for finding in health.findings.iter().filter(|_| model.place().view != View::Findings) {
        rows.push(match finding.severity {
            HealthSeverity::Critical => row("critical  ", RED, &finding.cause),
            HealthSeverity::Warning => row("warning   ", YELLOW, &finding.cause),
        });
    }
    let unknown = health.checks.iter().filter(|check| check.outcome == CheckOutcome::Unknown);
    let unknown: Vec<&str> = unknown.map(|check| check.name.as_str()).collect();
    if !unknown.is_empty() {
        rows.push(row("unknown   ", DIM, &unknown.join(", ")));
    }
    if rows.len() > rows_max {
        let more = rows.len() - rows_max + 1;
        rows.truncate(rows_max - 1);
        rows.push(Line::from(Span::styled(format!("{more} more; type :findings"), DIM)));
    }
    rows
}

fn title(model: &Model, buffer: &mut Buffer, area: Rect) {
    if area.height == 0 {
        return;
    }
    if let Mode::Form(form) = &model.mode {
        return put(buffer, area.x, area.y, &text(CYAN, form.title()), area.width);
    }
    let place = model.place();
    let name = match &place.view {
        View::Services => "Services".to_owned(),
        View::Replicas(ReplicaScope::All) => "Replicas".to_owned(),
        View::Replicas(ReplicaScope::Service(service)) => format!("Replicas of {service}"),
        View::Replicas(ReplicaScope::Node(id)) => {
            let node = model.nodes.iter().find(|node| node.id == *id).map(|node| clean(&node.name));
            format!("Replicas on {}", node.unwrap_or_else(|| id.to_string()))
        }
        View::Rollouts => "Rollouts".to_owned(),
        View::Nodes => "Nodes".to_owned(),
        View::Events => "Events".to_owned(),
        View::Secrets => "Secrets".to_owned(),
        View::Certificates => "Certificates".to_owned(),
        View::Webhooks => "Webhooks".to_owned(),
        View::Deliveries(webhook) => format!("Deliveries of {}", clean(webhook)),
        View::Findings => "Findings".to_owned(),
        View::Jobs => "Jobs".to_owned(),
        View::Volumes => "Volumes".to_owned(),
        View::Backups => "Backups".to_owned(),
        View::Snapshots(volume) => format!("Backups of {volume}"),
        View::Contexts => "Contexts".to_owned(),
        View::Charts(MetricSubject::Cluster) => "Last hour of the cluster".to_owned(),
        View::Charts(MetricSubject::Service(service)) => format!("Last hour of {service}"),
        View::Charts(MetricSubject::Node(node)) => format!("Last hour of {}", clean(node)),
        View::Report(report) => clean(&report.title),
        View::Logs(of) => {
            let replica = of.replica.map(|replica| format!("/{replica}")).unwrap_or_default();
            let past = if of.past { ", including past replicas" } else { "" };
            format!("Logs of {}{replica}{past}", of.service)
        }
        // Their first line names the service.
        View::Page(Page::Service(_)) => "Service".to_owned(),
        View::Page(Page::Why(_)) => "Why".to_owned(),
        View::Page(Page::Spec(service)) => format!("service.toml of {service}"),
        View::Page(Page::Runs(job)) => format!("Runs of {job}"),
        View::Help => "Keys and commands".to_owned(),
    };
    let mut spans = vec![Span::styled(name, CYAN)];
    let more = match &place.view {
        View::Logs(_) if model.log.ended.is_some() => "  ended".to_owned(),
        View::Logs(_) if model.log.is_followed() => "  following".to_owned(),
        View::Logs(_) => "  paused; press G to follow".to_owned(),
        View::Backups => model.backup_listing.repository.iter().map(|it| format!("  {}", clean(it))).collect(),
        view if view.is_table() => format!("  {}", grouped(model.items().len() as u64)),
        _ => String::new(),
    };
    spans.push(Span::styled(more, DIM));
    if !place.filter.is_empty() {
        spans.push(Span::styled(format!("  /{}", place.filter), YELLOW));
    }
    put(buffer, area.x, area.y, &Line::from(spans), area.width);
}

fn table(model: &Model, buffer: &mut Buffer, areas: &Areas) {
    let Areas { head, body, detail, .. } = *areas;
    let (items, place) = (model.items(), model.place());
    let columns = place.view.columns();
    if items.is_empty() {
        let text = Line::from(Span::styled(model.instead(), DIM));
        let rows = wrap(&text, usize::from(body.width));
        return lines(buffer, body, rows.iter());
    }
    let longest = items.iter().map(|item| item.lead_width()).max().unwrap_or(0);
    let rooms = share(columns, u16::try_from(longest).unwrap_or(u16::MAX), body.width);
    let mut cell = |line: &Line<'_>, side: Align, (x, width): (u16, u16), y: u16| {
        let own = u16::try_from(line.width()).unwrap_or(u16::MAX).min(width);
        let shift = if side == Align::Right { width - own } else { 0 };
        put(buffer, body.x + x + shift, y, line, width - shift);
    };
    if head.height > 0 {
        for (column, room) in columns.iter().zip(&rooms) {
            let Some(room) = *room else { continue };
            let sorted = place.sort.filter(|(sort, _)| column.sort == Some(*sort));
            let style = if sorted.is_some() { DIM.add_modifier(Modifier::UNDERLINED) } else { DIM };
            cell(&Line::from(Span::styled(column.head, style)), column.side, room, head.y);
        }
    }
    let cursor = place.cursor(&items);
    let height = usize::from(body.height);
    // The frame size may differ from the last size given to the model.
    let top = place.top.min(cursor).max((cursor + 1).saturating_sub(height));
    for (y, item) in (body.y..body.bottom()).zip(items.iter().skip(top)) {
        for ((line, column), room) in item.cells(model.now).iter().zip(columns).zip(&rooms) {
            if let Some(room) = *room {
                cell(line, column.side, room, y);
            }
        }
    }
    if (top..top + height).contains(&cursor) {
        let y = body.y + u16::try_from(cursor - top).unwrap_or(0);
        // One bar, without the colours of its cells.
        buffer.set_style(Rect::new(body.x, y, body.width, 1), Style::reset().patch(SELECTED));
    }
    let room = rooms.last().copied().flatten().map_or(0, |(_, width)| usize::from(width));
    let rows: Vec<Line<'static>> =
        items[cursor].detail(model.now, room).iter().flat_map(|line| wrap(line, detail.width.into())).collect();
    lines(buffer, detail, rows.iter());
}

/// Returns the cursor position.
fn form(form: &WebhookForm, buffer: &mut Buffer, area: Rect) -> Option<(u16, u16)> {
    let (rows, (x, y)) = form.lines(area.width.into(), area.height.into());
    lines(buffer, area, rows.iter());
    let position = (area.x.checked_add(u16::try_from(x).ok()?)?, area.y + u16::try_from(y).ok()?);
    (area.height > 0).then_some(position)
}

fn charts(model: &Model, buffer: &mut Buffer, area: Rect) {
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let rows = match &model.metrics {
        None => vec![text(DIM, "loading")],
        Some(Err(why)) => wrap(&text(DIM, why.as_str()), width),
        Some(Ok(history)) => chart::lines(history, model.now, width, height),
    };
    lines(buffer, area, rows.iter());
}

fn logs(model: &Model, buffer: &mut Buffer, area: Rect) {
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let rows = model.log.visible(&model.place().filter, width, height, model.setup.date);
    if rows.is_empty() {
        let text = match &model.log.ended {
            Some(why) => why.clone(),
            None if model.log.len() > 0 => format!("no lines match `{}`", model.place().filter),
            None => "no lines yet".to_owned(),
        };
        return lines(buffer, area, wrap(&Line::from(Span::styled(text, DIM)), width).iter());
    }
    lines(buffer, area, rows.iter());
}

/// A prompt or the result of an operation.
fn notice(model: &Model, width: usize) -> Vec<Line<'static>> {
    let line = match (&model.mode, &model.notice) {
        (Mode::Ask(question, ..), _) => Line::from(vec![
            Span::styled(clean(question), BOLD),
            Span::styled(" y/n", YELLOW.add_modifier(Modifier::BOLD)),
        ]),
        (Mode::Connecting(context), _) => Line::raw(format!("connecting to context {}", clean(context))),
        (_, Some(notice)) => Line::from(Span::styled(notice.text.clone(), if notice.failed { RED } else { PLAIN })),
        (_, None) => return Vec::new(),
    };
    let mut rows = wrap(&line, width);
    rows.truncate(NOTICE_MAX);
    rows
}

/// Draws the input line or the key hints. Returns the cursor position.
fn footer(model: &Model, buffer: &mut Buffer, area: Rect) -> Option<u16> {
    if area.height == 0 {
        return None;
    }
    let typed = match &model.mode {
        Mode::Command(line) => {
            let rest = model.completion(line).unwrap_or_default();
            Some((format!(":{line}"), rest))
        }
        Mode::Filter(_) => Some((format!("/{}", model.place().filter), String::new())),
        Mode::Browse | Mode::Ask(..) | Mode::Form(_) | Mode::Connecting(_) => None,
    };
    if let Some((typed, rest)) = typed {
        let line = Line::from(vec![Span::raw(typed), Span::styled(rest, DIM)]);
        let width = u16::try_from(line.spans[0].width()).unwrap_or(u16::MAX);
        put(buffer, area.x, area.y, &line, area.width);
        return Some(area.x.saturating_add(width));
    }
    let keys = keys(model);
    let all = keys.iter().map(|(key, does)| key.len() + does.len() + 3).sum::<usize>();
    // The last hints are the most important.
    let mut over = all.saturating_sub(usize::from(area.width) + 2);
    let (mut spans, last) = (Vec::new(), keys.len().saturating_sub(1));
    let mut dropped = vec![false; keys.len()];
    for at in (0..last).rev() {
        if over == 0 {
            break;
        }
        dropped[at] = true;
        over = over.saturating_sub(keys[at].0.len() + keys[at].1.len() + 3);
    }
    for ((key, does), _) in keys.iter().zip(&dropped).filter(|(_, dropped)| !**dropped) {
        spans.push(Span::styled(*key, PLAIN));
        spans.push(Span::styled(format!(" {does}  "), DIM));
    }
    put(buffer, area.x, area.y, &Line::from(spans), area.width);
    None
}
