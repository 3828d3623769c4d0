//! Diagnoses the backups of volumes, local images and the cluster's state.
//!
//! A backup that has failed or is overdue is a [`health`] finding, which is notified. Data that has no usable backup
//! although nothing fails is only a note of [`protection`]. [`status`] lists the backups of each volume, image and
//! cluster.

pub(crate) mod health;
pub mod protection;
pub mod status;
