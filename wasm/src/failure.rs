//! The errors of a module call. Each variant is handled differently: the proxy selects a status code, and the log shows
//! the message.

use std::time::Duration;

use orca_model::resource::Memory;
use wasmtime::component::ResourceTableError;
use wasmtime::{Trap, WasmBacktrace};
use wasmtime_wasi::I32Exit;

/// Maximum open files and sockets of an instance. They count towards the limit of the whole process.
pub(super) const DESCRIPTORS_MAX: usize = 256;
/// Maximum stack frames of the module in an error message.
const FRAMES_MAX: usize = 3;
/// Maximum displayed length of a function name. The names of generic Rust functions can be kilobytes long.
const FUNCTION_NAME_MAX: usize = 120;

#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    #[error("all {concurrency} instances of the module are busy; raise `max_concurrent` or `replicas`")]
    Busy { concurrency: u32 },
    #[error("the node has reached its limit of module instances")]
    NodeBusy,
    /// The budget was exhausted before the instance started.
    #[error(
        "not enough memory for an instance, which needs {needed} to start: the modules on this node share {total}, \
         of which one service can use at most {service_limit}"
    )]
    NoMemory { needed: Memory, service_limit: Memory, total: Memory },
    /// The budget was exhausted while the instance was running.
    #[error(
        "the module requested more memory than is available: the modules on this node share {total}, of which one \
         service can use at most {service_limit}{}", location_suffix(.location)
    )]
    BudgetExhausted { service_limit: Memory, total: Memory, location: Option<String> },
    #[error("the replica is stopping")]
    Stopped,
    #[error("the module took longer than {limit:?}{}", location_suffix(.location))]
    TimedOut { limit: Duration, location: Option<String> },
    #[error("the module used more than {limit:?} of CPU time, which is twice its `timeout_secs`")]
    CpuTimeExceeded { limit: Duration },
    #[error("the module has more than {DESCRIPTORS_MAX} open files and sockets; close those that it no longer needs")]
    TooManyDescriptors,
    #[error("the module needed more than {limit} of memory{}", location_suffix(.location))]
    OutOfMemory { limit: Memory, location: Option<String> },
    #[error("trap: {trap}{}", location_suffix(.location))]
    Trapped { trap: String, location: Option<String> },
    #[error("the module exited without a response")]
    NoResponse,
    #[error("the module responded with an error: {code}")]
    Refused { code: String },
    #[error("the module exited with code {code}")]
    Exited { code: i32 },
    #[error("the module does not export {interface}")]
    NotExported { interface: &'static str },
    #[error("the runtime failed: {problem}")]
    Runtime { problem: String },
}

/// Formats the stack location of a failure for the end of an error message.
fn location_suffix(location: &Option<String>) -> String {
    location.as_ref().map(|location| format!(" at {location}")).unwrap_or_default()
}

/// The error that the epoch callback raises in a module that has passed its deadline.
#[derive(Debug, thiserror::Error)]
#[error("deadline exceeded")]
pub(super) struct DeadlineExceeded;

/// The context needed to classify a call's error.
pub(super) struct CallContext {
    pub(super) timeout: Duration,
    pub(super) memory: Memory,
    /// Whether an allocation was ever denied because it exceeded the service's limit.
    pub(super) memory_denied: bool,
    /// Set if an allocation was denied because the node's budget was exhausted: the per-service and total limits.
    pub(super) exhausted_budget: Option<(Memory, Memory)>,
}

impl CallError {
    pub(super) fn classify(error: &wasmtime::Error, context: &CallContext) -> CallError {
        let location = stack_location(error);
        if error.downcast_ref::<DeadlineExceeded>().is_some() {
            return CallError::TimedOut { limit: context.timeout, location };
        }

        if let Some(error) = error.downcast_ref::<CallError>() {
            return error.clone();
        }

        if let Some(exit) = error.downcast_ref::<I32Exit>() {
            return CallError::Exited { code: exit.0 };
        }

        if error.downcast_ref::<wasmtime::PoolConcurrencyLimitError>().is_some() {
            return CallError::NodeBusy;
        }

        // After a denied allocation, a module usually fails in a language-specific way: abort, panic or null.
        if context.memory_denied {
            return CallError::OutOfMemory { limit: context.memory, location };
        }

        if let Some((service_limit, total)) = context.exhausted_budget {
            return CallError::BudgetExhausted { service_limit, total, location };
        }

        let trap = match error.downcast_ref::<Trap>() {
            Some(trap) => trap.to_string(),
            None => match exceeded_limit(error) {
                Some(key) => format!("{}; raise `{key}` in [service.module]", error.root_cause()),
                None => error.root_cause().to_string(),
            },
        };
        CallError::Trapped { trap, location }
    }

    pub(super) fn refused(code: &wasmtime_wasi_http::Error) -> CallError {
        CallError::Refused { code: format!("{code:?}") }
    }
}

/// The key of the host limit that caused an error. Wasmtime exports an error type for only one of them.
fn exceeded_limit(error: &wasmtime::Error) -> Option<&'static str> {
    if matches!(error.downcast_ref::<ResourceTableError>(), Some(ResourceTableError::Full)) {
        return Some("max_resources");
    }
    let cause = error.root_cause().to_string();
    let keys = [("too much data is being copied", "max_call_size"), ("requested len", "max_random_size")];
    keys.into_iter().find(|(text, _)| cause.contains(text)).map(|(_, key)| key)
}

/// The module's own innermost functions, innermost first. The frames above them are its language's panic handling.
fn stack_location(error: &wasmtime::Error) -> Option<String> {
    let backtrace = error.downcast_ref::<WasmBacktrace>()?;
    let names: Vec<String> = backtrace
        .frames()
        .iter()
        .map(|frame| match frame.func_name() {
            Some(name) => function_name(name),
            None => format!("function {}", frame.func_index()),
        })
        .collect();

    let first_module_frame = names.iter().position(|name| !is_runtime_frame(name)).unwrap_or(0);
    let shown: Vec<&str> = names[first_module_frame..].iter().take(FRAMES_MAX).map(String::as_str).collect();
    (!shown.is_empty()).then(|| shown.join(" < "))
}

fn function_name(mangled: &str) -> String {
    let name = format!("{:#}", rustc_demangle::demangle(mangled));
    match name.char_indices().nth(FUNCTION_NAME_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name,
    }
}

/// Whether the function belongs to the standard library or the panic handling of the module's language.
fn is_runtime_frame(name: &str) -> bool {
    let name = name.trim_start_matches(['<', '&']);
    ["std::", "core::", "alloc::", "__rust", "rust_", "__rdl", "__rg", "abort"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

impl CallError {
    /// Whether it is certain that no code of the module has run.
    pub fn is_rejected_before_start(&self) -> bool {
        matches!(self, CallError::Busy { .. } | CallError::NodeBusy | CallError::NoMemory { .. })
    }

    /// Whether Orca ended a running instance, instead of the module itself.
    pub(super) fn is_termination(&self) -> bool {
        matches!(
            self,
            CallError::Stopped
                | CallError::TimedOut { .. }
                | CallError::CpuTimeExceeded { .. }
                | CallError::TooManyDescriptors
                | CallError::OutOfMemory { .. }
                | CallError::BudgetExhausted { .. }
        )
    }
}

impl From<&CallError> for orca_dataplane::ModuleError {
    fn from(error: &CallError) -> orca_dataplane::ModuleError {
        use orca_dataplane::ModuleError;

        match error {
            CallError::Busy { .. } | CallError::NodeBusy => ModuleError::Busy,
            CallError::NoMemory { .. } | CallError::BudgetExhausted { .. } => ModuleError::NodeMemory,
            CallError::Stopped | CallError::NotExported { .. } => ModuleError::Unavailable,
            CallError::TimedOut { .. } | CallError::CpuTimeExceeded { .. } => ModuleError::TimedOut,
            CallError::OutOfMemory { .. } => ModuleError::TooMuchMemory,
            CallError::Trapped { .. }
            | CallError::TooManyDescriptors
            | CallError::NoResponse
            | CallError::Refused { .. }
            | CallError::Exited { .. }
            | CallError::Runtime { .. } => ModuleError::Trapped,
        }
    }
}
