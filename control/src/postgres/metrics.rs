//! The replication of each database that has a standby.

use orca_cluster::view::View;
use orca_diagnose::postgres::status;

use crate::metrics::catalog;
use crate::metrics::writer::{MetricsWriter, service_labels, with_label};

pub fn write_standbys(page: &mut MetricsWriter, view: View<'_>) {
    let services = view.state.services.keys();
    let databases = Vec::from_iter(
        services.filter_map(|name| status::status(view, name).map(|status| (service_labels(name), status))),
    );

    page.gauges(catalog::STANDBY_PROTECTED, &databases, |status| Some(u8::from(status.protected)));
    page.gauges(catalog::STANDBY_LAG_BYTES, &databases, |status| status.lag_bytes);

    let metric = catalog::STANDBY_PRIMARY;
    page.header(metric);
    for (labels, status) in &databases {
        page.sample(metric, &with_label(labels, "node", &status.primary_node), 1);
        if let Some(node) = &status.standby_node {
            page.sample(metric, &with_label(labels, "node", node), 0);
        }
    }
}
