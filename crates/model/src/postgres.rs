//! The types of what Orca does for PostgreSQL: a [standby] on a second node, an archive of the [write-ahead log](wal),
//! and the [versions](version) and [collations](collation) that an image and its data must agree on.

pub mod collation;
pub mod standby;
pub mod status;
pub mod version;
pub mod wal;
