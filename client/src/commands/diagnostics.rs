//! Commands that diagnose this machine and the cluster.

pub mod ask;
pub mod doctor;
