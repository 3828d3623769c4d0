//! `tui`: the event loop of the dashboard. It sends updates to the model, executes the actions that the model requests
//! (its intents), and redraws after a change. The logic is in `orca-tui`.

mod action;
mod feed;
mod load;
mod page;
mod screen;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use orca_model::time::Timestamp;
use orca_task::SpawnBoxed as _;
use orca_tui::{DisplayOptions, Intent, Load, Model, ModelUpdate};
use ratatui::crossterm::event::Event as Input;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use self::feed::{FeedConnection, FeedMessage};
use self::load::RunningLoads;
use self::page::Pages;
use self::screen::{Keyboard, Screen};
use super::service::export::{ExportError, write_export};
use super::{connect_session, selected_cluster, terminal};
use crate::context::{ClientEnvironment, Origin};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::Session;
use crate::time;

/// The capacity of the update queue. Senders wait when it is full.
const UPDATE_QUEUE_MAX: usize = 1_024;
/// The frame interval for updates from the cluster. Keys are handled immediately.
const FRAME_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    if !terminal::is_interactive() {
        return Err(Failure::invalid_input("the dashboard needs a terminal")
            .with_cause("standard input or standard output is not a terminal")
            .with_fix("use `orca status`, or `orca status --json` in a script"));
    }

    // An initial connection error is reported as in any other command.
    let session = connect_session(global).await?;
    let context = match selected_cluster(global, &ClientEnvironment::read())?.origin {
        Origin::Context(name) => Some(name),
        Origin::Variable(_) | Origin::Data(_) => None,
    };

    let dashboard = Dashboard::start(session, context, global.clone(), output);
    Box::pin(dashboard.run()).await
}

fn terminal_failure(error: std::io::Error) -> Failure {
    Failure::general("the terminal cannot be used").with_cause(error.to_string())
}

fn format_date(at: Timestamp) -> String {
    time::format_date_time(at, &time::local_zone())
}

/// The state for one cluster. A context switch replaces all of it, so that no task, queued update or prompt of the
/// previous cluster remains.
struct Dashboard<'a> {
    connection: Arc<FeedConnection>,
    global: GlobalOptions,
    output: &'a Output,
    model: Model,
    pages: Pages,
    sender: mpsc::Sender<FeedMessage>,
    receiver: mpsc::Receiver<FeedMessage>,
    feeds: JoinSet<()>,
    loads: RunningLoads,
    /// The task that fetches the displayed log lines.
    log_task: Option<tokio::task::AbortHandle>,
}

impl<'a> Dashboard<'a> {
    fn start(session: Session, context: Option<String>, global: GlobalOptions, output: &'a Output) -> Dashboard<'a> {
        let colour = output.screen(time::now()).colour;
        let mut model = Model::new(DisplayOptions { colour, format_date }, time::now());
        if let Some(name) = &context {
            model.set_context(name);
        }

        let connection = Arc::new(FeedConnection::new(session, context));
        let (sender, receiver) = mpsc::channel(UPDATE_QUEUE_MAX);
        let mut feeds = JoinSet::new();
        feeds.spawn_boxed(feed::stream_cluster_changes(connection.clone(), sender.clone()));
        feeds.spawn_boxed(feed::stream_events(connection.clone(), sender.clone()));
        feeds.spawn_boxed(feed::poll_nodes(connection.clone(), sender.clone()));
        feeds.spawn_boxed(feed::poll_health(connection.clone(), sender.clone()));

        let pages = Pages::default();
        let loads = RunningLoads::default();
        Dashboard { connection, global, output, model, pages, sender, receiver, feeds, loads, log_task: None }
    }

    async fn run(mut self) -> Result<ExitCode, Failure> {
        // These signals would otherwise exit without restoring the terminal.
        let mut terminated = signal(SignalKind::terminate()).map_err(terminal_failure)?;
        let mut hung_up = signal(SignalKind::hangup()).map_err(terminal_failure)?;
        let mut interrupted = signal(SignalKind::interrupt()).map_err(terminal_failure)?;

        let mut screen = Screen::open().map_err(terminal_failure)?;
        let mut keyboard = Keyboard::start();
        let (width, height) = screen.size().map_err(terminal_failure)?;
        self.model.resize(width, height);

        // Displayed ages change every second.
        let mut every_second = interval(Duration::from_secs(1));
        every_second.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut needs_redraw = true;
        let mut next_frame = Instant::now();

        loop {
            if needs_redraw && next_frame <= Instant::now() {
                self.model.sync_selection();
                self.update_page_text();
                screen.draw(&self.model).map_err(terminal_failure)?;
                needs_redraw = false;
                next_frame = Instant::now() + FRAME_INTERVAL;
            }

            let intents = tokio::select! {
                input = keyboard.next() => {
                    next_frame = Instant::now();
                    self.model.tick(time::now());
                    match input.map_err(terminal_failure)? {
                        Input::Key(key) => self.model.press(key),
                        Input::Resize(width, height) => {
                            self.model.resize(width, height);
                            Vec::new()
                        }
                        _ => Vec::new(),
                    }
                }
                Some(message) = self.receiver.recv() => self.handle_message(message)?,
                _ = every_second.tick() => {
                    self.model.tick(time::now());
                    self.model.refresh().into_iter().collect()
                }
                () = sleep_until(next_frame), if needs_redraw => continue,
                Some(result) = self.feeds.join_next() => {
                    // A feed that panicked has overwritten the screen, and its data is no longer updated.
                    match result {
                        Err(error) if error.is_panic() => return Err(Failure::from_error(Exit::General, &error)),
                        Ok(()) | Err(_) => continue,
                    }
                }
                _ = terminated.recv() => return Ok(Exit::Interrupted.into()),
                _ = hung_up.recv() => return Ok(Exit::Interrupted.into()),
                _ = interrupted.recv() => return Ok(Exit::Interrupted.into()),
            };

            needs_redraw = true;
            for intent in intents {
                match intent {
                    Intent::Quit => return Ok(Exit::Success.into()),
                    Intent::Shell(service, replica) => {
                        let name =
                            replica.map_or_else(|| service.to_string(), |replica| format!("{service}/{replica}"));
                        screen.leave().map_err(terminal_failure)?;
                        let shell_error = self.shell(&name).await?;
                        screen.reacquire().map_err(terminal_failure)?;
                        if let Some(error_message) = shell_error {
                            self.model.apply_update(ModelUpdate::Failed(error_message));
                        }
                    }
                    intent => self.execute(intent),
                }
            }
        }
    }

    /// Keeps processing updates while the shell runs, so that no connection is dropped.
    async fn shell(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let context = self.global.context.clone();
        let shell = screen::open_shell(context.as_deref(), name);
        tokio::pin!(shell);
        loop {
            tokio::select! {
                error_message = &mut shell => return Ok(error_message),
                Some(message) = self.receiver.recv() => {
                    for intent in self.handle_message(message)? {
                        self.execute(intent);
                    }
                }
            }
        }
    }

    fn handle_message(&mut self, message: FeedMessage) -> Result<Vec<Intent>, Failure> {
        self.model.tick(time::now());
        Ok(match message {
            FeedMessage::Update(update) => self.model.apply_update(update),
            FeedMessage::History(service, revisions, receipts) => {
                self.pages.history = Some((service, revisions, receipts));
                Vec::new()
            }
            FeedMessage::Export(service, export) => {
                // A late response must not replace the text of the open page.
                if self.model.page().is_some_and(|page| *page.service() == service) {
                    self.pages.export = Some((service, export));
                }
                Vec::new()
            }
            FeedMessage::Loaded(load) => self.loads.finish(&load).then_some(Intent::Load(load)).into_iter().collect(),
            FeedMessage::Connected(context, session) => {
                let global = GlobalOptions { context: Some(context.clone()), ..self.global.clone() };
                let (width, height) = self.model.size();
                *self = Dashboard::start(*session, Some(context), global, self.output);
                self.model.resize(width, height);
                Vec::new()
            }
            FeedMessage::PageUnavailable(reason) => {
                self.pages.error = Some(reason);
                Vec::new()
            }
            // Reconnecting would not fix this failure.
            FeedMessage::Fatal(failure) => return Err(failure),
        })
    }

    /// Text pages are regenerated for each frame that shows one, because the ages in them change.
    fn update_page_text(&mut self) {
        let Some(page) = self.model.page().cloned() else { return };
        let mut screen = self.output.screen(time::now());
        screen.width = self.model.width();
        let lines = self.pages.render(&screen, &self.model, &page);
        self.model.set_page_text(lines);
    }

    fn execute(&mut self, intent: Intent) {
        let connection = self.connection.clone();
        let sender = self.sender.clone();
        match intent {
            Intent::Load(load_request) => {
                if matches!(load_request, Load::History(_) | Load::Spec(_)) {
                    self.pages.error = None;
                }
                // An earlier revision must be neither shown nor written while the current one is loading.
                self.pages.export.take_if(|(service, _)| load_request == Load::Spec(service.clone()));
                if self.loads.request(&load_request) {
                    self.feeds.spawn_boxed(load::load(connection, sender, load_request));
                }
            }
            Intent::Change(service, change) => {
                drop(self.feeds.spawn_boxed(action::request_change(connection, sender, service, change)))
            }
            Intent::Node(change) => drop(self.feeds.spawn_boxed(action::change_node(connection, sender, change))),
            Intent::Backup(operation) => {
                drop(self.feeds.spawn_boxed(action::run_backup_action(connection, sender, operation)))
            }
            Intent::CancelOperation(id) => {
                drop(self.feeds.spawn_boxed(action::cancel_operation(connection, sender, id)))
            }
            Intent::Webhook(name, change) => {
                drop(self.feeds.spawn_boxed(action::run_webhook_action(connection, sender, name, change)))
            }
            Intent::SwitchContext(name) => {
                drop(self.feeds.spawn_boxed(action::connect(sender, name, self.global.timeout)))
            }
            Intent::Export(service, directory) => {
                let export = self.pages.export_of(&service).ok_or(ExportError::NotLoaded(service));
                let result = export.and_then(|export| write_export(export, Path::new(&directory)));
                self.model.apply_update(match result {
                    Ok(path) => ModelUpdate::Done(format!("wrote {}", path.display())),
                    Err(error) => ModelUpdate::Failed(error.to_string()),
                });
            }
            Intent::StreamLogs(selector) => {
                self.stop_log_stream();
                self.log_task = Some(self.feeds.spawn_boxed(feed::stream_logs(connection, sender, selector)));
            }
            Intent::StopLogStream => self.stop_log_stream(),
            Intent::Quit | Intent::Shell(..) => {}
        }
    }

    fn stop_log_stream(&mut self) {
        if let Some(log_task) = self.log_task.take() {
            log_task.abort();
        }
    }
}
