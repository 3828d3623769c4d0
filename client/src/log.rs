//! Logging to standard error. `ORCA_LOG` sets the level for each target, for example `debug` or
//! `info,orca_control=trace,quinn=debug`.

use std::io::{self, IsTerminal as _};

use tracing::Level;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, fmt};

use crate::options::LogFormat;

type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Receives one whole line per write.
struct CopyWriter(fn(&[u8]));

/// Layers with the same field formatter share the text of a span, so each would append a recorded field to it.
struct CopyFields;

impl io::Write for CopyWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        (self.0)(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'writer> FormatFields<'writer> for CopyFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        DefaultFields::new().format_fields(writer, fields)
    }
}

/// Sets up logging of library and connection messages for a CLI command.
pub fn init_for_command(verbose: u8) {
    let level = match verbose {
        0 => LevelFilter::ERROR,
        1 => LevelFilter::INFO,
        2 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };
    let default_filter = Targets::new().with_default(level);
    init([(fmt::layer().with_writer(io::stderr).with_target(false).boxed(), default_filter)], |requested| requested);
}

pub fn init_for_server(format: LogFormat, level: Level) {
    init([(server_layer(format), server_filter(level))], limit_libraries);
}

/// Also passes each line from the level INFO to `copy`, as text without a time.
pub fn init_for_node(format: LogFormat, level: Level, copy: fn(&[u8])) {
    let copies = fmt::layer().fmt_fields(CopyFields).with_ansi(false).with_target(false).without_time();
    let copies = copies.with_writer(move || CopyWriter(copy)).boxed();
    init([(server_layer(format), server_filter(level)), (copies, server_filter(Level::INFO))], limit_libraries);
}

fn server_layer(format: LogFormat) -> BoxedLayer {
    let formatter = fmt::layer().with_ansi(io::stderr().is_terminal()).with_writer(io::stderr);
    match format {
        LogFormat::Text => formatter.with_target(false).boxed(),
        LogFormat::Json => formatter.json().boxed(),
    }
}

/// By default, libraries log only errors. Their warnings concern Orca's developers, not operators.
fn server_filter(level: Level) -> Targets {
    Targets::new().with_default(LevelFilter::ERROR).with_target("orca", level)
}

/// These limits apply at any requested level: bollard logs its requests to the engine, including secrets.
fn limit_libraries(requested: Targets) -> Targets {
    let libraries = ["bollard", "hyper", "wasmtime", "cranelift", "openraft"];
    requested.with_targets(libraries.map(|library| (library, LevelFilter::WARN)))
}

/// Each layer comes with the filter that applies unless `ORCA_LOG` is set.
fn init(layers: impl IntoIterator<Item = (BoxedLayer, Targets)>, apply_limits: impl FnOnce(Targets) -> Targets) {
    let (requested, problem) = match std::env::var("ORCA_LOG").ok().map(|requested| requested.parse::<Targets>()) {
        None => (None, None),
        Some(Ok(filter)) => (Some(apply_limits(filter)), None),
        Some(Err(problem)) => (None, Some(problem)),
    };

    let layers = layers.into_iter().map(|(layer, default)| layer.with_filter(requested.clone().unwrap_or(default)));
    tracing_subscriber::registry().with(layers.collect::<Vec<_>>()).init();
    if let Some(problem) = problem {
        tracing::error!(%problem, "ORCA_LOG is invalid; use a filter such as `debug` or `info,orca_control=trace`");
    }
}
