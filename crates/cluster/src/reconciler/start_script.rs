//! The exit codes with which the agent's start script refuses to start a PostgreSQL server that has a role.

/// The volume has no database, and the role permits neither a new one nor a copy.
pub const DATA_MISSING: i64 = 91;
/// The database has another system identifier.
pub const OTHER_DATABASE: i64 = 92;
/// The image does not support a standby, or has another major version. The last line of output has the reason.
pub const UNSUITABLE: i64 = 93;
