//! The interface through which the proxy calls Wasm replicas. They run in the same process, so no connection is involved.

use std::future::Future;
use std::pin::Pin;

use orca_model::id::ReplicaId;

use crate::proxy::protocol::body::Body;

/// Wasm replicas, which are called in this process.
pub trait Modules: Send + Sync + 'static {
    fn call(&self, replica: ReplicaId, request: http::Request<Body>, when_busy: WhenBusy) -> CallResult;
}

/// How to handle a request for a module that is at its concurrency limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenBusy {
    /// The request waits briefly, then fails with [`ModuleError::Busy`].
    Wait,
    /// The request is returned to the caller, which can try another replica.
    Return,
}

/// The result of offering a request to a module. The request is returned unchanged if the module is not loaded, or is
/// busy and the caller does not wait. It is boxed because it is large and this case is rare.
pub type CallResult = Result<ModuleResponse, Box<http::Request<Body>>>;

pub type ModuleResponse = Pin<Box<dyn Future<Output = Result<http::Response<Body>, ModuleError>> + Send>>;

/// Why a module returned no response. The Wasm runtime logs the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ModuleError {
    #[error("the module trapped")]
    Trapped,
    #[error("the module did not finish within its time limit")]
    TimedOut,
    #[error("the module has reached its limit of concurrent requests")]
    Busy,
    #[error("the module exceeded its memory limit")]
    TooMuchMemory,
    /// The memory budget that all modules on the node share is exhausted.
    #[error("the node's memory limit for modules is reached")]
    NodeMemory,
    #[error("the module is not loaded")]
    Unavailable,
}

/// The implementation for a node without Wasm modules.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoModules;

impl Modules for NoModules {
    fn call(&self, _: ReplicaId, request: http::Request<Body>, _: WhenBusy) -> CallResult {
        Err(Box::new(request))
    }
}
