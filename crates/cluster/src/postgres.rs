//! The decisions about PostgreSQL databases.
//!
//! - [`standby`] assigns the roles of a primary and its standby, and decides failovers. The roles are stored in the record
//!   of the volume. The rollout of such a service is in `plan::rollout::standby`, because it extends the planner's private
//!   state, and a node's handling of its replica is in `reconciler::replica::postgres`.
//! - [`wal`] watches the archive of the write-ahead log, and requests its base backups.
//! - [`upgrade`] decides whether a change of the image needs a conversion of the data.
//!
//! Each has a module `apply` for its log entries. The agent's module `postgres` talks to the database.
//!
//! The [inventory](crate::inventory) tracks when a standby last came closer to its primary.

pub mod standby;
pub mod upgrade;
pub mod wal;
