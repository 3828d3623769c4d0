//! The TLS certificates, with the failure of each host's last order.

use orca_model::status::certificate::CertificateStatus;

use super::{Block, Row, Section};
use crate::commands::security::certs;
use crate::output::Screen;
use crate::output::text::Text;

const COLUMNS: &[&str] = &["Host", "Issuer", "Validity", "Services", "Next step"];

pub fn page(screen: &Screen, certificates: &[CertificateStatus]) -> Vec<Section> {
    let row = |certificate: &CertificateStatus| {
        let services: Vec<String> = certificate.services.iter().map(ToString::to_string).collect();
        let cells = vec![
            Text::plain(&certificate.host),
            certs::issuer(certificate),
            certs::left(screen, certificate),
            Text::plain(services.join(", ")),
            certs::next(screen, certificate),
        ];
        Row { cells, notes: certs::last_failure(screen, certificate).into_iter().collect(), ..Row::default() }
    };
    let table = Block::table_or(COLUMNS, certificates.iter().map(row).collect(), "No service has a domain.");
    vec![Section { title: "Hosts", blocks: vec![table] }]
}
