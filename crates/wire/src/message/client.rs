//! Messages of the client plane. The HTTP API offers the same requests, and `control/api` implements both.
//!
//! Each request has its own stream. Most receive one [`Response`]. The others receive a stream of their own message
//! type, or [`Response::Refused`]. [`call`](super::call) declares each request with its response type and permissions.
//!
//! An *attempt* is one run of a job or a one-off command. A *receipt* is the record of a finished rollout. A *drill* is
//! a test restore of the newest backup.

// The table of requests uses the types in `parameters` and `response`. Defining them here would be an import cycle.
pub use super::call::Request;
pub use super::parameters::*;
pub use super::refused::{Reason, Refused};
pub use super::response::*;
