//! Diagnoses volumes.
//!
//! A service does not start while one of its volumes is [`unavailable`], and the fix names the backup or the other
//! copy that can replace it. [`copies`] explains volumes whose copies have diverged or are on different nodes, and
//! [`health`] reports diverged copies for the whole cluster. [`list`] and [`status`] have what `orca volume ls` and
//! `orca status` show.

pub(crate) mod copies;
pub(crate) mod health;
pub mod list;
pub(crate) mod status;
pub(crate) mod unavailable;
