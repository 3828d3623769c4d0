//! The decisions about volumes. The state has a record of each volume, which names the node and the location of its
//! current copy. A replica is placed only there, and never starts without the data.
//!
//! [`plan`] keeps the records in line with what the nodes report, and [`copies`] does so for the labels with which each
//! copy identifies itself after a restore of the state. [`moving`], [`seed`] and [`copy_selection`] prepare the operations
//! that create or choose a copy, and [`apply`] executes their log entries. The [guard](crate::guard) refuses a deploy that
//! would abandon data.

pub mod apply;
pub mod copies;
pub mod copy_selection;
pub mod moving;
pub mod plan;
pub mod seed;
pub(crate) mod versions;
