//! The interface through which the proxy calls Wasm replicas. They run in the same process, so no connection is involved.

use std::future::Future;
use std::pin::Pin;

use orca_cluster::id::ReplicaId;

use super::body::Body;

/// Wasm replicas, which are called in this process.
pub trait Modules: Send + Sync + 'static {
    fn call(&self, replica: ReplicaId, request: http::Request<Body>, when_busy: WhenBusy) -> Offered;
}

/// What becomes of a request for a module that serves as many as it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenBusy {
    /// It waits for a moment, then fails with [`ModuleError::Busy`].
    Wait,
    GiveBack,
}

/// What becomes of a request that is offered to a replica. It comes back as it was if that is not loaded, or is busy and
/// told not to let it wait: another can have it. Boxed, since it is large and this is rare.
pub type Offered = Result<ModuleResponse, Box<http::Request<Body>>>;

pub type ModuleResponse = Pin<Box<dyn Future<Output = Result<http::Response<Body>, ModuleError>> + Send>>;

/// Why a module gave no response. Details are the module runtime's to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ModuleError {
    #[error("the module trapped")]
    Trapped,
    #[error("the module did not finish within its time limit")]
    TimedOut,
    #[error("the module already serves its maximum number of requests")]
    Busy,
    #[error("the module needed more memory than it may use")]
    TooMuchMemory,
    /// What all modules of the node share of its memory is used.
    #[error("the modules of the node have no memory left")]
    NodeMemory,
    #[error("the module is not loaded")]
    Unavailable,
}

/// For a node without modules.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoModules;

impl Modules for NoModules {
    fn call(&self, _: ReplicaId, request: http::Request<Body>, _: WhenBusy) -> Offered {
        Err(Box::new(request))
    }
}
