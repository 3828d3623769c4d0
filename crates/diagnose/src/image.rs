//! Diagnoses images that a node cannot get.
//!
//! An image from a registry may need a [`login`], or its [`pull`] may fail. A [`local`] image is in no registry, so it
//! must come from another node, a backup or a new build. [`registries`] reports the registries that keep failing the
//! checks of automatic updates.

pub mod local;
pub mod login;
pub mod pull;
pub mod registries;
