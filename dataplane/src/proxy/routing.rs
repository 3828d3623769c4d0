//! Selects the service and the replica for a request.

pub mod backend;
pub mod balance;
mod port;
pub mod retry;
pub mod route;
pub mod table;
