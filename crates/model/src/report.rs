//! The observations that nodes report to the leader, and the reasons for which a service waits.

pub mod disk;
pub mod error_lines;
pub mod host_network;
pub mod load;
pub mod log_export;
pub mod login;
pub mod module_memory;
pub mod network;
pub mod peers;
pub mod port_traffic;
pub mod reason;
pub mod replica;
pub mod requests;
pub mod symptoms;
pub mod traffic;
pub mod waiting;
