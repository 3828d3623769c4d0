//! Measures the progress of a compilation in functions. Wasmtime has no interface for that, but it logs each function that
//! it has compiled, and the compiler process has no other use for a logger.

use std::sync::atomic::{AtomicU64, Ordering};

use log::{LevelFilter, Log, Metadata, Record};
use wasmparser::{Parser, Payload};

/// The module that logs each function twice: after its translation, and after its compilation.
const COMPILER_TARGET: &str = "wasmtime_internal_cranelift::compiler";
/// An interpreter has some tens of thousands of functions.
const FUNCTIONS_PER_REPORT: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompileProgress {
    /// Another large module is being compiled.
    Queued,
    /// `bytes` is the share of the module's size that corresponds to the compiled functions.
    Running { bytes: u64, total: u64 },
}

pub(super) type OnProgress<'a> = &'a (dyn Fn(CompileProgress) + Sync);

/// Converts numbers of compiled functions to the progress of this module.
pub(super) fn reporter<'a>(module: &[u8], on_progress: OnProgress<'a>) -> impl Fn(u64) + Sync + use<'a> {
    let counts = Parser::new(0).parse_all(module).map_while(Result::ok).map(|payload| match payload {
        Payload::FunctionSection(section) => u64::from(section.count()),
        _ => 0,
    });
    let all_functions = counts.sum::<u64>().max(1);
    let total = module.len() as u64;

    // Linking follows, so the share stays below the whole.
    move |functions| {
        let bytes = total.saturating_mul(functions) / all_functions;
        on_progress(CompileProgress::Running { bytes: bytes.min(total * 99 / 100), total });
    }
}

pub(super) struct FunctionCounter {
    functions: AtomicU64,
    report: fn(u64),
}

/// Installs the logger of this process, which periodically passes the number of compiled functions to `report`.
pub(super) fn count_functions(report: fn(u64)) -> &'static FunctionCounter {
    let counter = Box::leak(Box::new(FunctionCounter { functions: AtomicU64::new(0), report }));
    if log::set_logger(counter).is_ok() {
        log::set_max_level(LevelFilter::Debug);
    }
    counter
}

impl FunctionCounter {
    pub(super) fn reset(&self) {
        self.functions.store(0, Ordering::Relaxed);
    }
}

impl Log for FunctionCounter {
    /// Code that asks before it prepares an expensive message skips that work.
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        false
    }

    fn log(&self, record: &Record<'_>) {
        // Trampolines are logged too. They are as many as the functions, and take almost no time.
        let is_function = |message: String| message.contains("::function[") && message.contains("` compiled in ");
        if record.target() == COMPILER_TARGET && is_function(record.args().to_string()) {
            let functions = self.functions.fetch_add(1, Ordering::Relaxed) + 1;
            if functions == 1 || functions.is_multiple_of(FUNCTIONS_PER_REPORT) {
                (self.report)(functions);
            }
        }
    }

    fn flush(&self) {}
}

#[cfg(test)]
mod tests {
    use orca_source::component::interfaces::WasiVersion;
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn this_version_of_wasmtime_logs_each_compiled_function() {
        let module = include_bytes!("../../../examples/hello/hello.wasm");
        let counter = count_functions(|_| {});
        super::super::create_engine(WasiVersion::P2).unwrap().precompile_component(module).unwrap();

        let reported = Mutex::new(Vec::new());
        let record = |progress| reported.lock().push(progress);
        let report = reporter(module, &record);
        report(0);
        report(counter.functions.load(Ordering::Relaxed));

        let total = module.len() as u64;
        assert_eq!(*reported.lock(), [0, total * 99 / 100].map(|bytes| CompileProgress::Running { bytes, total }));
    }
}
