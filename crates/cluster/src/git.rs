//! Deploys from Git. A webhook stores a push or a pull request as pending work ([`apply`]), so that a new leader can
//! continue it. A server then reads the checkout and deploys it like any other project, and [`plan`] decides what a push
//! may remove. [`projects`] decides which projects of a repository wait for others, and which are not deployed again.
//! [`record`] keeps the record of each push.

pub(crate) mod apply;
pub mod plan;
pub mod projects;
pub mod record;
