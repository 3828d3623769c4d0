//! The cost of a dashboard frame for the largest cluster: 500 services, 2,000 replicas. Each frame applies a change,
//! lays out the view, and writes the difference as terminal output.
//!
//! `cargo bench -p orca-bench --bench tui`. It fails if the 99th percentile of any view's frames exceeds 16 ms.

#![expect(clippy::unwrap_used, reason = "a bench that cannot go on fails")]

#[path = "../../crates/tui/tests/world/mod.rs"]
mod world;

use std::io::{self, Sink};
use std::time::{Duration, Instant};

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use orca_model::diagnosis::health::{BACKUP_FAILED, Health};
use orca_model::id::Generation;
use orca_model::status::ServiceStatus;
use orca_model::status::metrics::{MetricPeriod, MetricSubject};
use orca_tui::{DisplayOptions, Model, ModelUpdate};
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent};
use ratatui::layout::Rect;
use ratatui::{Terminal, TerminalOptions, Viewport};
use world::{NOW, date, large, resources};

const SERVICES: u64 = 500;
const REPLICAS: u64 = 4;
const NODES: usize = 20;
const BACKUPS_PER_VOLUME: u64 = 30;
const WIDTH: u16 = 200;
const HEIGHT: u16 = 60;
/// One frame at 60 Hz.
const FRAME_MAX: Duration = Duration::from_millis(16);
/// The number of frames from which the percentile is taken.
const FRAMES: usize = 500;

/// Each view, with the keys that open it.
const VIEWS: [(&str, &str); 11] = [
    ("services", ""),
    ("services by memory", "M"),
    ("services, filtered", "/service-4\n"),
    ("replicas", ":replicas\n"),
    ("replicas by memory, filtered", ":replicas\nM/n7\n"),
    ("findings", ":findings\n"),
    ("jobs", ":jobs\n"),
    ("volumes", ":volumes\n"),
    ("backups", ":backups\n"),
    ("backups, filtered", ":backups\n/service-4\n"),
    ("charts", ":charts\n"),
];

struct Dashboard {
    model: Model,
    terminal: Terminal<CrosstermBackend<Sink>>,
}

impl Dashboard {
    /// Every service also has a job, a volume with backups, and a failed health check.
    fn open(keys: &str) -> Dashboard {
        // `large` and `resources` are the fixtures of the dashboard's tests.
        let status = large(SERVICES, REPLICAS);
        let names: Vec<String> = status.services.iter().map(|service| service.name.to_string()).collect();
        let placed = || names.iter().enumerate().map(|(index, name)| (name, format!("n{}", index % NODES + 1)));
        let findings = names.iter().map(|name| resources::finding(BACKUP_FAILED, name)).collect();
        let backups = placed().map(|(name, node)| resources::backups(name, &node, name, BACKUPS_PER_VOLUME));

        let mut model = Model::new(DisplayOptions { colour: true, format_date: date }, NOW);
        model.resize(WIDTH, HEIGHT);
        for update in [
            ModelUpdate::Status(status),
            ModelUpdate::Health(Some(Health { findings, checks: Vec::new() })),
            ModelUpdate::Jobs(names.iter().map(|name| resources::job(name, Some(0))).collect()),
            ModelUpdate::Volumes(placed().map(|(name, node)| resources::volume(name, &node, name)).collect()),
            ModelUpdate::Backups(resources::listing(backups.collect())),
        ] {
            model.apply_update(update);
        }
        for key in keys.chars() {
            model.press(KeyEvent::from(if key == '\n' { KeyCode::Enter } else { KeyCode::Char(key) }));
        }
        model.apply_update(ModelUpdate::Metrics(MetricSubject::Cluster, MetricPeriod::Hour, resources::history(360)));

        let viewport = Viewport::Fixed(Rect::new(0, 0, WIDTH, HEIGHT));
        let terminal = Terminal::with_options(CrosstermBackend::new(io::sink()), TerminalOptions { viewport }).unwrap();
        Dashboard { model, terminal }
    }

    fn frame(&mut self, services: Vec<ServiceStatus>) {
        self.model.apply_update(ModelUpdate::Changed { generation: Generation(1), services, removed: Vec::new() });
        self.model.sync_selection();
        self.terminal.draw(|frame| orca_tui::draw(&self.model, frame)).map(drop).unwrap();
    }

    /// The worst case: every service has changed, and every cell is written again.
    fn percentile_99(&mut self, services: &[ServiceStatus]) -> Duration {
        let mut times = Vec::with_capacity(FRAMES);
        for _ in 0..FRAMES {
            let services = services.to_vec();
            // The previous frame becomes an empty one.
            self.terminal.swap_buffers();
            let started = Instant::now();
            self.frame(services);
            times.push(started.elapsed());
        }
        times.sort_unstable();
        times[FRAMES * 99 / 100 - 1]
    }
}

fn frames(criterion: &mut Criterion) {
    let services: Vec<ServiceStatus> = large(SERVICES, REPLICAS).services;
    for (view, keys) in VIEWS {
        let mut dashboard = Dashboard::open(keys);
        let mut number = 0;
        criterion.bench_function(&format!("a frame of {view}, one service changed"), |bencher| {
            bencher.iter(|| {
                number += 1;
                let mut changed = services[number % services.len()].clone();
                changed.recent_traffic.requests = number as u64;
                dashboard.frame(vec![changed]);
            });
        });

        criterion.bench_function(&format!("a frame of {view}, all changed"), |bencher| {
            bencher.iter_batched(|| services.clone(), |services| dashboard.frame(services), BatchSize::LargeInput);
        });

        // The limit does not apply to an unoptimized build.
        if !cfg!(debug_assertions) {
            let p99 = dashboard.percentile_99(&services);
            eprintln!("a full redraw of {view}, all changed: p99 {p99:.2?}");
            assert!(p99 <= FRAME_MAX, "a frame of {view} exceeds {FRAME_MAX:?}");
        }
    }
}

criterion_group!(benches, frames);
criterion_main!(benches);
