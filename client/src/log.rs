//! Logging to standard error. `ORCA_LOG` sets the level for each target, for example `debug` or
//! `info,orca_control=trace,quinn=debug`.

use std::io::{self, IsTerminal as _};

use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, fmt};

use crate::options::LogFormat;

/// Sets up logging of library and connection messages for a CLI command.
pub fn init_for_command(verbose: u8) {
    let level = match verbose {
        0 => LevelFilter::ERROR,
        1 => LevelFilter::INFO,
        2 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };
    let default_filter = Targets::new().with_default(level);
    init(fmt::layer().with_writer(io::stderr).with_target(false).boxed(), default_filter, |requested| requested);
}

pub fn init_for_server(format: LogFormat, level: Level) {
    let formatter = fmt::layer().with_ansi(io::stderr().is_terminal()).with_writer(io::stderr);
    let layer = match format {
        LogFormat::Text => formatter.with_target(false).boxed(),
        LogFormat::Json => formatter.json().boxed(),
    };

    // These limits apply at any requested level: bollard logs its requests to the engine, including secrets.
    let library_limits =
        ["bollard", "hyper", "wasmtime", "cranelift", "openraft"].map(|library| (library, LevelFilter::WARN));
    // By default, libraries log only errors. Their warnings concern Orca's developers, not operators.
    let default_filter = Targets::new().with_default(LevelFilter::ERROR).with_target("orca", level);
    init(layer, default_filter, |requested| requested.with_targets(library_limits));
}

fn init(
    layer: Box<dyn Layer<Registry> + Send + Sync>,
    default_filter: Targets,
    apply_limits: impl FnOnce(Targets) -> Targets,
) {
    let requested = std::env::var("ORCA_LOG").ok().map(|requested| requested.parse::<Targets>());
    let (filter, problem) = match requested {
        None => (default_filter, None),
        Some(Ok(filter)) => (apply_limits(filter), None),
        Some(Err(problem)) => (default_filter, Some(problem)),
    };

    tracing_subscriber::registry().with(layer.with_filter(filter)).init();
    if let Some(problem) = problem {
        tracing::error!(%problem, "ORCA_LOG is invalid; use a filter such as `debug` or `info,orca_control=trace`");
    }
}
