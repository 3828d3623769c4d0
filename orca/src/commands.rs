//! The commands that run or manage a node on this machine. The client defines their arguments.

pub mod doctor;
pub mod ebpf;
pub mod install;
pub mod join;
pub mod recover;
pub mod recovery_step;
pub mod restore;
pub mod up;
