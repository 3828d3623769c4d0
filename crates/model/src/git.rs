//! The types of deploys from Git: a [repository](repo), the [webhooks](webhook) through which a Git host reports pushes
//! and pull requests, and the [settings](gitops) of a repository that Orca polls instead.

pub mod gitops;
pub mod repo;
pub mod webhook;
