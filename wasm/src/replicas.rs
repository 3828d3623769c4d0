//! The registry in which the proxy looks up this node's module replicas.

use std::collections::HashMap;
use std::fmt;

use http::Request;
use orca_dataplane::{Body, CallResult, ModuleError, Modules, WhenBusy};
use orca_model::id::ReplicaId;
use parking_lot::RwLock;

use super::Module;

/// The modules that run on this node, for the proxy.
#[derive(Default)]
pub struct Replicas(RwLock<HashMap<ReplicaId, Module>>);

impl Replicas {
    pub fn insert(&self, module: Module) {
        self.0.write().insert(module.replica(), module);
    }

    pub fn remove(&self, replica: ReplicaId) -> Option<Module> {
        self.0.write().remove(&replica)
    }

    pub fn all(&self) -> Vec<Module> {
        self.0.read().values().cloned().collect()
    }

    pub fn get(&self, replica: ReplicaId) -> Option<Module> {
        self.0.read().get(&replica).cloned()
    }
}

impl Modules for Replicas {
    fn call(&self, replica: ReplicaId, request: Request<Body>, when_busy: WhenBusy) -> CallResult {
        let Some(module) = self.get(replica) else { return Err(Box::new(request)) };
        let permit = module.try_acquire_permit();
        if permit.is_none() && when_busy == WhenBusy::Return {
            return Err(Box::new(request));
        }
        Ok(Box::pin(async move { module.call(request, permit).await.map_err(|error| ModuleError::from(&error)) }))
    }
}

impl fmt::Debug for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.read().keys()).finish()
    }
}
