//! Accepts the files of mighty840/orca, another orchestrator with a service.toml and a cluster.toml.
//!
//! Its keys are rewritten to Orca's before the file is read, so one reader validates both forms, and errors point to the
//! original text. A key that cannot be rewritten without loss stays in the tree, and is refused with a [`hint`].

mod cluster;
pub(super) mod hint;
mod service;

use ::toml::de::DeValue;

use super::tree;

pub(super) fn translate(root: &mut DeValue<'_>) {
    let DeValue::Table(root) = root else { return };
    if let Some(DeValue::Array(services)) = root.get_mut("service").map(::toml::Spanned::get_mut) {
        services.iter_mut().filter_map(tree::as_table_mut).for_each(service::translate);
    }
    cluster::translate(root);
}
