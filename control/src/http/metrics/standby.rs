//! The replication of each database that has a standby.

use orca_cluster::view::View;
use orca_diagnose::status::standby;

use super::writer::{MetricsWriter, service_labels, with_label};

pub(super) fn write_standbys(page: &mut MetricsWriter, view: View<'_>) {
    let services = view.state.services.keys();
    let databases = Vec::from_iter(
        services.filter_map(|name| standby::status(view, name).map(|status| (service_labels(name), status))),
    );

    let help = "1 if the standby of a database has every acknowledged commit and could be promoted, else 0.";
    page.gauges("orca_standby_protected", help, &databases, |status| Some(u8::from(status.protected)));
    let help = "WAL that the connected standby of a database has not stored yet.";
    page.gauges("orca_standby_lag_bytes", help, &databases, |status| status.lag_bytes);

    let metric = "orca_standby_primary";
    page.header(metric, "gauge", "1 for the node with the primary of a database, and 0 for that with its standby.");
    for (labels, status) in &databases {
        page.sample(metric, &with_label(labels, "node", &status.primary_node), 1);
        if let Some(node) = &status.standby_node {
            page.sample(metric, &with_label(labels, "node", node), 0);
        }
    }
}
