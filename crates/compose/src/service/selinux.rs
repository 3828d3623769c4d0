//! Converts the options `z` and `Z` of the mounts of host paths.

use super::Converter;
use crate::overrides;
use crate::reader::NoteSeverity;
use crate::write::{Item, Table};
use crate::yaml::Node;

const KEY: &str = "selinux_labels";

impl Converter<'_> {
    /// It must follow the conversion of the volumes, which turns some mounts into other keys.
    pub(super) fn convert_selinux_labels(&mut self, name: &str, node: &Node, table: &mut Table) {
        let mut labels = self.mounts.selinux_labels(node);
        labels.retain(|(target, _)| super::runtime::has_host_mount(table, target));
        if labels.is_empty() || overrides::get(node, KEY).is_some() {
            return;
        }

        let entries = Vec::from_iter(labels.into_iter().map(|(target, label)| (target, Item::text(label.as_str()))));
        let deployed = &self.request.deployed;
        let is_unlabelled = deployed.service(name).is_some_and(|spec| spec.container.selinux_labels.is_empty());
        if deployed.cluster_version >= orca_model::version::ClusterVersion::V5
            && !(is_unlabelled && deployed.has_earlier_conversion(name))
        {
            return table.set_table(KEY, entries);
        }

        self.service_record(name).runtime.is_converted_as_new = false;
        let text = format!(
            "the deployed service has no SELinux labels; on a node with SELinux, list its mounts in `x-orca`, as in \
             `{KEY}: {{/data: shared}}`"
        );
        self.report.note(NoteSeverity::Changed, &format!("services.{name}.volumes"), node.span, text);
    }
}
