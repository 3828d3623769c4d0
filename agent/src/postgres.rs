//! The node's work for PostgreSQL. Orca uses the service's own image, and reaches a [`server`] through `psql` in its
//! container.
//!
//! - [`standby`] gives a server its role as a primary or a standby, and reports its state. The leader assigns the roles.
//! - [`backup_mode`] makes the backup of a running server consistent, without pausing it.
//! - [`wal`] archives the write-ahead log (WAL) through a spool on the node. A full spool discards segments, because
//!   PostgreSQL would otherwise keep them until its disk is full. [`replay`] applies the archive to a restored backup.
//! - [`version`], [`collation`] and [`moved_data`] refuse an image that cannot use or find the existing data, before the
//!   old replica stops.
//! - [`upgrade`] converts a database for such an image, in [`temporary`] containers. It loads a dump, which is slower than
//!   `pg_upgrade`, but needs no image with both versions, and rebuilds the indexes for the new image's collations.
//!
//! This module uses [volumes](crate::volume) and [images](crate::image), and [backups](crate::backup) use it.

pub mod backup_mode;
mod collation;
mod moved_data;
pub mod replay;
pub mod server;
pub mod standby;
pub mod temporary;
mod upgrade;
mod version;
pub mod wal;

/// Starts `psql` as a superuser in a container of PostgreSQL.
const CONNECT_SCRIPT: &str = include_str!("postgres/connect.sh");
