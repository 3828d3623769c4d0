//! The expiry times of certificates. A proxy issues the certificates of the edge CA on demand, so only that CA can
//! expire. The certificate of the HTTP API is renewed with that of its node.

use orca_cluster::view::View;

use super::api::visible_certificates;
use super::custom_certificate_expiry;
use crate::auth::Caller;
use crate::core::Core;
use crate::metrics::writer::{MetricsWriter, epoch_seconds, service_labels};
use crate::metrics::{catalog, current_report};
use crate::pki::chain::Chain;

pub fn write_certificates(page: &mut MetricsWriter, core: &Core, caller: &Caller, view: View<'_>) {
    let state = view.state;

    let metric = catalog::CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS;
    page.header(metric);
    for status in visible_certificates(state, caller) {
        if let Some(expiry) = status.not_after {
            page.authorized_sample(metric, &[("host", status.host)], epoch_seconds(expiry));
        }
    }

    let metric = catalog::SERVICE_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS;
    page.header(metric);
    for (name, deployed) in state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
        if let Some(expiry) = custom_certificate_expiry(core, state, &name.project, deployed.spec()) {
            page.sample(metric, &service_labels(name), epoch_seconds(expiry));
        }
    }

    let metric = catalog::NODE_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS;
    page.header(metric);
    for (id, node) in &state.nodes {
        if let Some(certificate) = current_report(view, *id).and_then(|report| report.symptoms.as_ref()?.certificate) {
            page.sample(metric, &[("node", node.name.clone())], epoch_seconds(certificate.not_after));
        }
    }

    let metric = catalog::CA_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS;
    page.header(metric);
    let cluster_ca = state.cluster.as_ref().map(|cluster| &cluster.ca_certificate);
    let edge_ca = state.certificates.internal_credentials.as_ref().map(|credentials| &credentials.authority);
    for (name, pem) in [("cluster", cluster_ca), ("edge", edge_ca)] {
        if let Some(Ok(chain)) = pem.map(|pem| Chain::parse(pem)) {
            page.sample(metric, &[("ca", name.to_owned())], epoch_seconds(chain.not_after));
        }
    }
}
