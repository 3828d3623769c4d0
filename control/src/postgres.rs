//! PostgreSQL: standbys, archives of the write-ahead log (WAL), and major upgrades. The `cluster` crate makes the
//! decisions, and the agent runs the procedures on the database.
//!
//! A database can have a *standby* on another node. The planner and the agents handle a failover without this module.
//! [`standby`] has the requests with which a user changes the roles, and [`metrics`] exports the replication status.
//!
//! Nodes upload the WAL of their databases to the backup repository. [`wal`] supervises the uploads on the leader, and
//! takes the *base* backups that an archive continues. Replaying an archive is a step of a restore or a drill, and is
//! therefore in [`backup::recovery`](crate::backup::recovery).
//!
//! An [`upgrade`] loads a dump into a new copy of the volume. A dump is slower than `pg_upgrade`, but needs no image
//! with both versions, and rebuilds the indexes for the new image's collations. The switch clears the settled revision,
//! so that a failed rollout cannot return to the old image.

pub mod metrics;
pub mod standby;
pub mod upgrade;
pub mod wal;
