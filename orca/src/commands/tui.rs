//! `tui`: the event loop of the dashboard. It sends updates to the model, executes the model's intents, and redraws
//! after a change. The logic is in `orca-tui`.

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
use super::{chosen, session, terminal};
use crate::context::{ClientEnvironment, Origin};
use crate::exit::{Exit, Failure};
use crate::moment;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::session::Session;

/// The capacity of the update queue. Senders wait when it is full.
const NEWS_MAX: usize = 1_024;
/// The frame interval for updates from the cluster. Keys are handled immediately.
const FRAME: Duration = Duration::from_millis(100);

pub async fn run(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    if !terminal::is_interactive() {
        return Err(Failure::input("the dashboard needs a terminal")
            .why("standard input or standard output is not a terminal")
            .fix("use `orca status`, or `orca status --json` in a script"));
    }
    // An initial connection error is reported as in any other command.
    let session = session(global).await?;
    let context = match chosen(global, &ClientEnvironment::read())?.origin {
        Origin::Context(name) => Some(name),
        Origin::Variable(_) | Origin::Data(_) => None,
    };
    let dashboard = Dashboard::start(session, context, global.clone(), output);
    Box::pin(dashboard.run()).await
}

fn date(at: Timestamp) -> String {
    moment::date(at, &jiff::tz::TimeZone::system())
}

/// The state for one cluster. A context switch replaces all of it, so that no task, queued update or prompt of the
/// previous cluster remains.
struct Dashboard<'a> {
    link: Arc<FeedConnection>,
    global: GlobalOptions,
    output: &'a Output,
    model: Model,
    pages: Pages,
    news: mpsc::Sender<FeedMessage>,
    coming: mpsc::Receiver<FeedMessage>,
    feeds: JoinSet<()>,
    loads: RunningLoads,
    /// The task that fetches the displayed log lines.
    logs: Option<tokio::task::AbortHandle>,
}

impl<'a> Dashboard<'a> {
    fn start(session: Session, context: Option<String>, global: GlobalOptions, output: &'a Output) -> Dashboard<'a> {
        let colour = output.screen(moment::now()).colour;
        let mut model = Model::new(DisplayOptions { colour, date }, moment::now());
        if let Some(name) = &context {
            model.set_context(name);
        }
        let link = Arc::new(FeedConnection::new(session, context));
        let (news, coming) = mpsc::channel(NEWS_MAX);
        let mut feeds = JoinSet::new();
        feeds.spawn(feed::cluster(link.clone(), news.clone()));
        feeds.spawn(feed::events(link.clone(), news.clone()));
        feeds.spawn(feed::nodes(link.clone(), news.clone()));
        feeds.spawn(feed::health(link.clone(), news.clone()));
        let (pages, loads) = (Pages::default(), RunningLoads::default());
        Dashboard { link, global, output, model, pages, news, coming, feeds, loads, logs: None }
    }

    async fn run(mut self) -> Result<ExitCode, Failure> {
        let unable = |error: std::io::Error| Failure::general("the terminal cannot be used").why(error.to_string());
        let listen = |kind| signal(kind).map_err(unable);
        // These signals would otherwise exit without restoring the terminal.
        let (mut terminated, mut hung_up) = (listen(SignalKind::terminate())?, listen(SignalKind::hangup())?);
        let mut interrupted = listen(SignalKind::interrupt())?;
        let mut screen = Screen::open().map_err(unable)?;
        let mut keyboard = Keyboard::start();
        let (width, height) = screen.size().map_err(unable)?;
        self.model.resize(width, height);
        // Displayed ages change every second.
        let mut second = interval(Duration::from_secs(1));
        second.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut is_stale, mut next_frame) = (true, Instant::now());
        loop {
            if is_stale && next_frame <= Instant::now() {
                self.model.settle();
                self.write_page();
                screen.draw(&self.model).map_err(unable)?;
                (is_stale, next_frame) = (false, Instant::now() + FRAME);
            }
            let intents = tokio::select! {
                input = keyboard.next() => {
                    next_frame = Instant::now();
                    self.model.tick(moment::now());
                    match input.map_err(unable)? {
                        Input::Key(key) => self.model.press(key),
                        Input::Resize(width, height) => {
                            self.model.resize(width, height);
                            Vec::new()
                        }
                        _ => Vec::new(),
                    }
                }
                Some(news) = self.coming.recv() => self.learn(news)?,
                _ = second.tick() => {
                    self.model.tick(moment::now());
                    self.model.refresh().into_iter().collect()
                }
                () = sleep_until(next_frame), if is_stale => continue,
                Some(ended) = self.feeds.join_next() => {
                    // A feed that panicked has overwritten the screen, and its data is no longer updated.
                    match ended {
                        Err(error) if error.is_panic() => return Err(Failure::from_error(Exit::General, &error)),
                        Ok(()) | Err(_) => continue,
                    }
                }
                _ = terminated.recv() => return Ok(Exit::Interrupted.into()),
                _ = hung_up.recv() => return Ok(Exit::Interrupted.into()),
                _ = interrupted.recv() => return Ok(Exit::Interrupted.into()),
            };
            is_stale = true;
            for intent in intents {
                match intent {
                    Intent::Quit => return Ok(Exit::Done.into()),
                    Intent::Shell(service, replica) => {
                        let name =
                            replica.map_or_else(|| service.to_string(), |replica| format!("{service}/{replica}"));
                        screen.leave().map_err(unable)?;
                        let ended = self.shell(&name).await?;
                        screen.come_back().map_err(unable)?;
                        if let Some(complaint) = ended {
                            self.model.learn(ModelUpdate::Failed(complaint));
                        }
                    }
                    intent => self.carry_out(intent),
                }
            }
        }
    }

    /// Keeps processing updates while the shell runs, so that no connection is dropped.
    async fn shell(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let context = self.global.context.clone();
        let shell = screen::shell(context.as_deref(), name);
        tokio::pin!(shell);
        loop {
            tokio::select! {
                complaint = &mut shell => return Ok(complaint),
                Some(news) = self.coming.recv() => {
                    for intent in self.learn(news)? {
                        self.carry_out(intent);
                    }
                }
            }
        }
    }

    fn learn(&mut self, news: FeedMessage) -> Result<Vec<Intent>, Failure> {
        self.model.tick(moment::now());
        Ok(match news {
            FeedMessage::Fact(fact) => self.model.learn(fact),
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
            FeedMessage::NoPage(why) => {
                self.pages.trouble = Some(why);
                Vec::new()
            }
            // Reconnecting would not fix this failure.
            FeedMessage::Over(failure) => return Err(failure),
        })
    }

    /// Text pages are regenerated for each frame that shows one, because the ages in them change.
    fn write_page(&mut self) {
        let Some(page) = self.model.page().cloned() else { return };
        let mut screen = self.output.screen(moment::now());
        screen.width = self.model.width();
        let lines = self.pages.write(&screen, &self.model, &page);
        self.model.write_page(lines);
    }

    fn carry_out(&mut self, intent: Intent) {
        let (link, news) = (self.link.clone(), self.news.clone());
        match intent {
            Intent::Load(what) => {
                if matches!(what, Load::History(_) | Load::Spec(_)) {
                    self.pages.trouble = None;
                }
                // An earlier revision must be neither shown nor written while the current one is loading.
                self.pages.export.take_if(|(service, _)| what == Load::Spec(service.clone()));
                if self.loads.request(&what) {
                    self.feeds.spawn(load::load(link, news, what));
                }
            }
            Intent::Change(service, change) => drop(self.feeds.spawn(action::change(link, news, service, change))),
            Intent::Node(change) => drop(self.feeds.spawn(action::node(link, news, change))),
            Intent::Backup(operation) => drop(self.feeds.spawn(action::backup(link, news, operation))),
            Intent::Webhook(name, change) => drop(self.feeds.spawn(action::webhook(link, news, name, change))),
            Intent::SwitchContext(name) => drop(self.feeds.spawn(action::connect(news, name, self.global.timeout))),
            Intent::Export(service, directory) => {
                let export = self.pages.export_of(&service).ok_or_else(|| format!("{service} has not been loaded"));
                let result = export.and_then(|export| action::write_export(export, Path::new(&directory)));
                self.model.learn(action::notice(result));
            }
            Intent::Read(of) => {
                self.stop_reading();
                self.logs = Some(self.feeds.spawn(feed::logs(link, news, of)));
            }
            Intent::StopReading => self.stop_reading(),
            Intent::Quit | Intent::Shell(..) => {}
        }
    }

    fn stop_reading(&mut self) {
        if let Some(logs) = self.logs.take() {
            logs.abort();
        }
    }
}
