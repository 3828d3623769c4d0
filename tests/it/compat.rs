//! Compatibility with released versions. `fixtures/compat` holds data that each release wrote and a record of its public
//! interfaces; its README explains how they were produced. These tests fail when this build loses any part of that
//! data or those interfaces. Additions are allowed.

mod additions;
mod cluster;
mod compare;
mod formats;
mod interfaces;
mod release;
mod sampler;
mod stores;
