//! The decisions about [attached domains](orca_model::domain): when the DNS of a host is checked ([`checks`]), and
//! which state its owner sees ([`status`]). [`ownership`](crate::apply::ownership::attached) decides who may attach it.
//!
//! A host is routed as soon as it is attached. Its certificate is ordered only after a check has found that the host
//! reaches the cluster, and each later order, including a renewal, needs a new check. A customer who has not created the
//! record yet, or who has left, therefore costs no request to the CA.

mod apply;
pub mod checks;
pub mod status;
#[cfg(test)]
mod tests;
