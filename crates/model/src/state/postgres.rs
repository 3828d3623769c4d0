//! Queries on the services that run [PostgreSQL](crate::postgres).

pub mod standby;
pub(crate) mod wal;
