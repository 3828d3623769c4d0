//! The TLS certificates, with the failure of each host's last ACME order.

use orca_model::certificate::status::CertificateStatus;

use super::{Block, Row, Section};
use crate::commands::security::certs;
use crate::output::Screen;
use crate::output::text::Text;

const COLUMNS: &[&str] = &["Host", "Issuer", "Validity", "Services", "Next step"];

pub fn page(screen: &Screen, certificates: &[CertificateStatus]) -> Vec<Section> {
    let rows = certificates.iter().map(|certificate| certificate_row(screen, certificate)).collect();
    let table = Block::table_or(COLUMNS, rows, "No service has a domain.");
    vec![Section { title: "Hosts", blocks: vec![table] }]
}

fn certificate_row(screen: &Screen, certificate: &CertificateStatus) -> Row {
    let services: Vec<String> = certificate.services.iter().map(ToString::to_string).collect();
    let cells = vec![
        Text::plain(&certificate.host),
        certs::issuer_text(certificate),
        certs::expiry_text(screen, certificate),
        Text::plain(services.join(", ")),
        certs::next_order_text(screen, certificate),
    ];
    Row { cells, notes: certs::last_failure_text(screen, certificate).into_iter().collect(), ..Row::default() }
}
