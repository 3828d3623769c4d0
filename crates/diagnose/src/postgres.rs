//! Diagnoses PostgreSQL databases.
//!
//! A database that serves is checked for the data that it could lose or return wrongly: a [`standby`] that lacks
//! commits, a [`wal`] archive that is stalled or incomplete, [`settings`] that are not in effect, and indexes that were
//! built with other [`collations`]. For a database that is down, [`promotion`] explains why its standby does not take
//! over. [`status`] has the roles and the lag that `orca status` shows.

pub(crate) mod collations;
pub(crate) mod promotion;
pub(crate) mod settings;
pub(crate) mod standby;
pub mod status;
pub(crate) mod wal;
