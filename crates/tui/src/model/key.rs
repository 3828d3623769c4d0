//! Key bindings. They follow k9s where it has an equivalent.

use orca_model::diagnosis::health::HealthFinding;
use orca_model::status::metrics::MetricSubject;
use orca_presentation::Change;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use super::draw::areas;
use crate::Intent;
use crate::backups::BackupSubject;
use crate::form::WebhookForm;
use crate::log::LogSelector;
use crate::model::{Mode, Model, ViewState};
use crate::operation::Operation;
use crate::page::{Page, Report};
use crate::view::{Item, ReplicaScope, Sort, View};

/// The maximum length of a command or a filter, in bytes.
const INPUT_BYTES_MAX: usize = 200;

impl Model {
    pub fn press(&mut self, key: KeyEvent) -> Vec<Intent> {
        if key.kind == KeyEventKind::Release {
            return Vec::new();
        }

        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        if control && key.code == KeyCode::Char('c') {
            return vec![Intent::Quit];
        }

        self.sync_selection();
        self.notice = None;
        let intents = match std::mem::replace(&mut self.mode, Mode::Browse) {
            Mode::Browse => self.handle_browse_key(key.code, control),
            Mode::Command(line) => self.handle_command_key(line, key.code, control),
            Mode::Filter(previous) => self.handle_filter_key(previous, key.code, control),
            Mode::Form(form) => self.handle_form_key(form, key.code, control),
            connecting @ Mode::Connecting(_) => {
                self.mode = connecting;
                Vec::new()
            }
            Mode::Confirm(_, intent) if matches!(key.code, KeyCode::Char('y' | 'Y')) && !control => {
                self.confirm(intent)
            }
            Mode::Confirm(..) => {
                self.show_info("cancelled");
                Vec::new()
            }
        };

        self.sync_selection();
        intents
    }

    fn confirm(&mut self, intent: Intent) -> Vec<Intent> {
        let Intent::Backup(action) = &intent else { return vec![intent] };
        self.operation = Some(Operation::new(action, self.now));
        let shows_progress = matches!(self.current_view().view, View::Backups | View::Snapshots(_));
        let opened = if shows_progress { Vec::new() } else { self.open(View::Backups) };
        std::iter::once(intent).chain(opened).collect()
    }

    fn handle_form_key(&mut self, mut form: Box<WebhookForm>, code: KeyCode, control: bool) -> Vec<Intent> {
        let mut intents = Vec::new();
        match code {
            KeyCode::Esc => return intents,
            _ if form.is_sending => {}
            KeyCode::Enter => match form.submit() {
                Ok((name, action)) => intents.push(Intent::Webhook(name, action)),
                Err(error) => self.show_error(error.0),
            },
            _ => form.press(code, control),
        }

        self.mode = Mode::Form(form);
        intents
    }

    fn handle_command_key(&mut self, mut line: String, code: KeyCode, control: bool) -> Vec<Intent> {
        match code {
            KeyCode::Enter => return self.execute_command(&line),
            KeyCode::Esc => return Vec::new(),
            KeyCode::Tab | KeyCode::Right => line.push_str(&self.completion(&line).unwrap_or_default()),
            KeyCode::Backspace if line.pop().is_none() => return Vec::new(),
            KeyCode::Char('u') if control => line.clear(),
            KeyCode::Char(c) if !control && line.len() < INPUT_BYTES_MAX && !c.is_control() => line.push(c),
            _ => {}
        }

        self.mode = Mode::Command(line);
        Vec::new()
    }

    fn execute_command(&mut self, line: &str) -> Vec<Intent> {
        use super::command::Command;
        match self.parse(line) {
            Command::Nothing => Vec::new(),
            Command::Quit => vec![Intent::Quit],
            Command::Open(view) if view.is_table() => self.go_to(view),
            Command::Open(view) => self.open(view),
            Command::Prompt(prompt) => {
                self.mode = prompt;
                Vec::new()
            }
            Command::Export(service, directory) => vec![Intent::Export(service, directory)],
            Command::SwitchContext(name) => self.switch_context(name),
            Command::Invalid(error) => {
                self.show_error(error.0);
                Vec::new()
            }
        }
    }

    fn handle_filter_key(&mut self, previous: String, code: KeyCode, control: bool) -> Vec<Intent> {
        let filter = &mut self.current_view_mut().filter;
        match code {
            KeyCode::Enter => return Vec::new(),
            KeyCode::Esc => {
                *filter = previous;
                return Vec::new();
            }
            KeyCode::Backspace if filter.pop().is_none() => return Vec::new(),
            KeyCode::Char('u') if control => filter.clear(),
            KeyCode::Char(c) if !control && filter.len() < INPUT_BYTES_MAX && !c.is_control() => filter.push(c),
            _ => {}
        }

        self.mode = Mode::Filter(previous);
        Vec::new()
    }

    fn handle_browse_key(&mut self, code: KeyCode, control: bool) -> Vec<Intent> {
        let page =
            isize::try_from(areas(self, self.size.0, self.size.1).body.height.saturating_sub(1).max(1)).unwrap_or(1);
        match (code, control) {
            (KeyCode::Char(':'), false) => self.mode = Mode::Command(String::new()),
            (KeyCode::Char('/'), false) => self.mode = Mode::Filter(self.current_view().filter.clone()),
            (KeyCode::Char('?') | KeyCode::F(1), false) => return self.open(View::Help),
            (KeyCode::Esc, _) if !self.current_view().filter.is_empty() => self.current_view_mut().filter.clear(),
            (KeyCode::Esc, _) => return self.back(),
            (KeyCode::Char('q'), false) if self.view_stack.len() == 1 => return vec![Intent::Quit],
            (KeyCode::Char('q'), false) => return self.back(),
            (KeyCode::Char('j') | KeyCode::Down, false) => self.move_by(1),
            (KeyCode::Char('k') | KeyCode::Up, false) => self.move_by(-1),
            (KeyCode::PageDown | KeyCode::Char(' '), false) | (KeyCode::Char('f'), true) => self.move_by(page),
            (KeyCode::PageUp, false) | (KeyCode::Char('b'), true) => self.move_by(-page),
            (KeyCode::Char('g') | KeyCode::Home, false) => self.move_by(isize::MIN),
            (KeyCode::Char('G') | KeyCode::End, false) => self.move_by(isize::MAX),
            (KeyCode::Enter, _) => return self.open_selection(),
            (KeyCode::Char('d'), true) => self.enter_mode(self.removal_prompt()),
            (KeyCode::Char(c), false) => return self.handle_letter(c),
            _ => {}
        }

        Vec::new()
    }

    fn handle_letter(&mut self, c: char) -> Vec<Intent> {
        if let View::Logs(selector) = &self.current_view().view {
            match c {
                't' => self.log.shows_times = !self.log.shows_times,
                'w' => self.log.wraps_lines = !self.log.wraps_lines,
                'l' | 'p' => {
                    let selector = LogSelector { includes_past_replicas: c == 'p', ..selector.clone() };
                    if self.current_view().view != View::Logs(selector.clone()) {
                        // Replaces the current view, so Escape leaves both.
                        *self.current_view_mut() = ViewState::new(View::Logs(selector.clone()));
                        self.log = crate::log::Log::new(&self.log);
                        return vec![Intent::StreamLogs(selector)];
                    }
                }
                _ => return self.handle_service_key(c),
            }
            return Vec::new();
        }

        if c == 't' && matches!(self.current_view().view, View::Charts(_)) {
            return self.cycle_chart_period();
        }

        if let Some(sort) = self.current_view().view.sorts().iter().copied().find(|sort| sort.letter() == c) {
            let view_state = self.current_view_mut();
            view_state.sort = match view_state.sort {
                Some((current, is_reversed)) if current == sort => Some((sort, !is_reversed)),
                None if sort == Sort::Name => Some((sort, true)),
                Some(_) | None => Some((sort, false)),
            };
            return Vec::new();
        }

        self.handle_view_key(c).unwrap_or_else(|| self.handle_service_key(c))
    }

    /// Handles the letter keys that act on the selected service.
    fn handle_service_key(&mut self, c: char) -> Vec<Intent> {
        if c == 'c' {
            let subject = match (self.selected(), self.selected_target()) {
                (Some(Item::Node(node)), _) => MetricSubject::Node(node.name.clone()),
                (_, Some((service, _))) => MetricSubject::Service(service),
                (_, None) => MetricSubject::Cluster,
            };
            return self.open(View::Charts(subject));
        }

        if !matches!(c, 'l' | 'p' | 's' | 'd' | 'y' | 'r') {
            return Vec::new();
        }

        let Some((service, replica)) = self.selected_target() else {
            self.show_error("no service is selected");
            return Vec::new();
        };

        match c {
            'l' | 'p' => self.open(View::Logs(LogSelector { service, replica, includes_past_replicas: c == 'p' })),
            's' => vec![Intent::Shell(service, replica)],
            'd' => self.open(View::Page(Page::Why(service))),
            'y' => self.open(View::Page(Page::Spec(service))),
            _ => {
                self.mode = self.change_prompt(service, Change::Restart);
                Vec::new()
            }
        }
    }

    fn open_selection(&mut self) -> Vec<Intent> {
        if let View::Page(page) = &self.current_view().view {
            let service = page.service().clone();
            return self.open(View::Replicas(ReplicaScope::Service(service)));
        }

        let Some(item) = self.selected() else { return Vec::new() };
        let view = match item {
            Item::Replica(service, replica) => View::Logs(LogSelector {
                service: service.name.clone(),
                replica: Some(replica.id),
                includes_past_replicas: false,
            }),
            Item::Node(node) => View::Replicas(ReplicaScope::Node(node.id)),
            Item::Webhook(webhook) => View::Deliveries(webhook.name.clone()),
            Item::Job(job) => View::Page(Page::Runs(job.service.clone())),
            Item::Volume(volume) => View::Snapshots(volume.name.clone()),
            Item::Backup(row) => match &row.subject {
                BackupSubject::Volume(volume) => View::Snapshots(volume.clone()),
                BackupSubject::Node(_) | BackupSubject::State => return Vec::new(),
            },
            Item::Finding(finding) => View::Report(finding_report(finding)),
            Item::Context(context) => {
                let name = context.name.clone();
                return self.switch_context(name);
            }
            _ => match item.service() {
                Some(service) => View::Page(Page::Service(service.clone())),
                None => return Vec::new(),
            },
        };

        self.open(view)
    }

    /// Moves up or down by `delta` rows.
    fn move_by(&mut self, delta: isize) {
        match &self.current_view().view {
            View::Logs(_) => {
                let filter = self.current_view().filter.clone();
                match delta {
                    isize::MIN => self.log.show_first(),
                    isize::MAX => self.log.follow(),
                    delta => self.log.scroll(delta, &filter),
                }
            }
            View::Page(_) | View::Report(_) | View::Help => {
                self.page_text.top = self.page_text.top.saturating_add_signed(delta)
            }
            _ => self.select(|index, _| index.saturating_add_signed(delta)),
        }
    }
}

fn finding_report(finding: &HealthFinding) -> Report {
    let mut lines = vec![format!("why   {}", finding.cause)];
    lines.extend(finding.evidence.iter().map(|evidence| format!("seen  {evidence}")));
    lines.extend(finding.fix.iter().map(|fix| format!("fix   {fix}")));
    Report { title: format!("Finding {}", finding.code), lines }
}
