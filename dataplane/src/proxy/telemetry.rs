//! Traffic metrics and the access log.

pub mod access_log;
pub mod demand;
pub mod metrics;
pub mod trace;
