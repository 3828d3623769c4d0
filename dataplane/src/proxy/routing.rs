//! Selects the service and the replica for a request.

pub mod backend;
pub mod balance;
pub mod retry;
pub mod route;
pub mod table;
