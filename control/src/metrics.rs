//! The copies of the [metric history](orca_cluster::metrics): in this server's files, and on the other servers. Both
//! receive the same records, outside Raft. A record that is lost leaves a gap in a chart and affects nothing else.

mod codec;
pub mod files;
pub mod peers;
