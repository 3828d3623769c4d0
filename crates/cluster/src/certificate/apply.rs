//! Records the progress of certificate orders.

use orca_model::certificate::{
    CHAIN_BYTES_MAX, CHALLENGE_BYTES_MAX, CertificateFailure, CertificateUpdate, DETAIL_LENGTH_MAX, HostCertificate,
    Order, Problem, STORED_FAILURES_MAX,
};
use orca_model::certificate::{Certificates, IssuedCertificate};
use orca_model::collections::SortedSet;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::event::EventKind;
use orca_model::id::Generation;
use orca_model::secret::SecretName;
use orca_model::spec::Settings;
use orca_model::time::Timestamp;

use orca_model::version::ClusterVersion;

use super::allowance;
use crate::state_change::StateChange;

const PEM_END: &str = "-----END CERTIFICATE-----";

impl StateChange<'_> {
    pub(crate) fn update_certificates(&mut self, update: CertificateUpdate) -> Result<Option<CommandDetail>, Refusal> {
        let now = self.wall_time();
        // The generation that this change produces, which is the first to contain the challenge.
        let generation = Generation(self.state.generation.0 + 1);
        let certificates = &mut self.state.certificates;
        match update {
            CertificateUpdate::SetInternalCredentials(own) => certificates.internal_credentials = Some(own),
            CertificateUpdate::Account(account) => certificates.account = Some(account),
            CertificateUpdate::StartOrder { host } => {
                let record = certificates.hosts.get_or_insert_default(host.clone());
                record.order = Some(Order { started_at: now, challenge: None });
                record.retry_requested = false;

                if self.counts_orders() && !super::is_renewal(self.state, &self.state.certificates.hosts[&host]) {
                    self.state.certificates.allowance_full_at = Some(allowance::after_order(self.state, now));
                }
            }
            CertificateUpdate::PublishChallenge { host, challenge }
                if challenge.token.len() + challenge.authorization.len() > CHALLENGE_BYTES_MAX =>
            {
                self.fail_certificate(host, size_limit_failure(now, "the certificate authority's challenge"));
            }
            CertificateUpdate::PublishChallenge { host, challenge } => {
                let order = certificates.hosts.get_mut(&host).and_then(|record| record.order.as_mut());
                order.ok_or(Refusal::NoOrder { host })?.challenge = Some((challenge, generation));
            }
            CertificateUpdate::Issue { host, issued } if issued.chain.len() > CHAIN_BYTES_MAX => {
                self.fail_certificate(host, size_limit_failure(now, "the certificate"));
            }
            CertificateUpdate::Issue { host, issued } => self.store_certificate(host, issued),
            CertificateUpdate::RenewAt { host, at } => {
                let record = certificates.hosts.get_mut(&host);
                let Some(issued) =
                    record.and_then(|record| record.issued.as_mut()).filter(|issued| issued.renew_at != at)
                else {
                    return Ok(None);
                };
                issued.renew_at = at;
            }
            CertificateUpdate::Fail { host, failure } => self.fail_certificate(host, failure),
            // A host without a record has never failed, so it has no backoff.
            CertificateUpdate::Retry { host } => match certificates.hosts.get_mut(&host) {
                Some(record) if !record.retry_requested => record.retry_requested = true,
                Some(_) | None => return Ok(None),
            },
            CertificateUpdate::Forget { host } => {
                if certificates.hosts.remove(&host).is_none() {
                    return Ok(None);
                }
            }
        }

        Ok(Some(CommandDetail::None))
    }

    fn counts_orders(&self) -> bool {
        self.state.version >= ClusterVersion::V5
    }

    fn store_certificate(&mut self, host: String, mut issued: IssuedCertificate) {
        if self.reports_orders_of(&host) {
            let until = issued.not_after.format_utc_minute();
            let text = format!("certificate for {host} issued by {}, valid until {until}", issued.issuer);
            self.emit(EventKind::CertificateIssued, None, text);
        }

        if issued.proxy_key.is_some() {
            let leaf_length = issued.chain.find(PEM_END).map_or(issued.chain.len(), |start| start + PEM_END.len());
            issued.intermediates = Some(self.store_intermediates(&issued.chain[leaf_length..]));
            issued.chain = issued.chain[..leaf_length].into();
        }

        self.expire_dns_check(&host);
        self.state
            .certificates
            .hosts
            .insert(host, HostCertificate { issued: Some(issued), ..HostCertificate::default() });
    }

    /// Returns the key of these certificates. Adding new ones, which is rare, deletes those that no chain has anymore.
    fn store_intermediates(&mut self, pem: &str) -> u32 {
        let Certificates { hosts, intermediates, .. } = &mut self.state.certificates;
        if let Some((key, _)) = intermediates.iter().find(|(_, stored)| *stored == pem) {
            return *key;
        }

        let key = intermediates.keys().next_back().map_or(0, |last| last + 1);
        let used: SortedSet<u32> = hosts.values().filter_map(|record| record.issued.as_ref()?.intermediates).collect();
        intermediates.retain(|key, _| used.contains(key));
        intermediates.insert(key, pem.to_owned());
        key
    }

    /// The orders of attached domains would fill the history, and notify the operator of their customers' mistakes.
    fn reports_orders_of(&self, host: &str) -> bool {
        !self.state.domains.contains_key(host) || super::desired_hosts(self.state).contains(host)
    }

    fn fail_certificate(&mut self, host: String, mut failure: CertificateFailure) {
        if failure.problem == Problem::RateLimited && self.counts_orders() {
            self.state.certificates.allowance_full_at = Some(allowance::after_refusal(self.wall_time()));
        }
        self.expire_dns_check(&host);
        // The loss of a leader is reported separately, and the order restarts immediately.
        let is_reported = failure.problem != Problem::Interrupted && self.reports_orders_of(&host);

        failure.detail = failure.detail.chars().take(DETAIL_LENGTH_MAX).collect();
        let record = self.state.certificates.hosts.get_or_insert_default(host.clone());
        record.order = None;
        let CertificateFailure { problem, detail, .. } = &failure;
        let text = format!("no certificate for {host}: {problem}: {detail}");

        record.failures.push_back(failure);
        while record.failures.len() > STORED_FAILURES_MAX {
            record.failures.pop_front();
        }

        if is_reported {
            self.emit(EventKind::CertificateFailed, None, text);
        }
    }

    /// New settings may have fixed the cause of a failure, making its backoff unnecessary.
    pub(crate) fn retry_certificates_after_settings_change(&mut self, before: &Settings) {
        let settings = &self.state.settings;
        let has_ca_changed = before.acme_directory() != settings.acme_directory();
        if !super::affects_orders(before, settings) {
            return;
        }

        if has_ca_changed {
            self.state.certificates.allowance_full_at = None;
        }
        for record in self.state.certificates.hosts.values_mut() {
            if has_ca_changed {
                // Each CA has its own rate limits.
                record.failures.clear();
            }
            // This does not trigger an order for a valid certificate.
            record.retry_requested |= !record.failures.is_empty();
        }
    }

    /// Ends the backoff of failed orders when a secret of `[acme]` has been set.
    pub(crate) fn retry_certificates_using_secret(&mut self, secret: &SecretName) {
        if !self.state.settings_using_secret(secret).iter().any(|table| table == "[acme]") {
            return;
        }
        for record in self.state.certificates.hosts.values_mut() {
            let has_failed = record.last_failure().is_some_and(|failure| failure.problem == Problem::Other);
            record.retry_requested |= has_failed;
        }
    }
}

fn size_limit_failure(at: Timestamp, subject: &str) -> CertificateFailure {
    let detail = format!("{subject} exceeds the size limit");
    CertificateFailure { at, problem: Problem::Other, detail, retry_at: None }
}

#[cfg(test)]
mod tests {
    use orca_model::certificate::{Challenge, IssuedCertificate};
    use orca_model::command::{Command, CommandResult, Entry};
    use orca_model::event::Actor;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};
    use orca_model::state::State;

    use super::*;
    use crate::apply::Apply as _;

    const HOST: &str = "shop.example.com";

    #[derive(Default)]
    struct Fixture(State);

    impl Fixture {
        fn apply(&mut self, command: Command) -> CommandResult {
            let index = self.0.generation.0 + 1;
            self.0.apply(index, Entry { at: Timestamp(index), actor: Actor::Orca, source: None, command })
        }

        fn update(&mut self, update: CertificateUpdate) -> CommandResult {
            self.apply(Command::Certificate(Box::new(update)))
        }

        fn fail(&mut self, problem: Problem, detail: &str) {
            let failure = CertificateFailure { at: Timestamp(1), problem, detail: detail.to_owned(), retry_at: None };
            self.update(CertificateUpdate::Fail { host: HOST.to_owned(), failure });
        }

        fn record(&self) -> &HostCertificate {
            &self.0.certificates.hosts[HOST]
        }
    }

    fn issued(chain: &str) -> CertificateUpdate {
        let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
        let issued = IssuedCertificate {
            intermediates: None,
            proxy_key: None,
            chain: chain.into(),
            key: SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value },
            directory: Settings::ACME_DIRECTORY.to_owned(),
            issuer: "R11".to_owned(),
            not_before: Timestamp(1),
            not_after: Timestamp(9),
            renew_at: Timestamp(6),
        };
        CertificateUpdate::Issue { host: HOST.to_owned(), issued }
    }

    #[test]
    fn a_renewal_that_a_wrong_clock_has_scheduled_after_the_expiry_is_moved_before_it() {
        let CertificateUpdate::Issue { issued, .. } = issued("chain") else { unreachable!() };
        let issued = Some(IssuedCertificate { renew_at: Timestamp(500), ..issued });
        let record = HostCertificate { issued, ..HostCertificate::default() };
        assert_eq!(record.order_at(Settings::ACME_DIRECTORY, Timestamp(400)), Some(Timestamp(500)));
        assert_eq!(record.order_at(Settings::ACME_DIRECTORY, Timestamp(2)), Some(Timestamp(6)));
    }

    #[test]
    fn a_challenge_records_the_generation_that_published_it() {
        let mut fixture = Fixture::default();
        let challenge = Challenge { token: "t".to_owned(), authorization: "t.k".to_owned() };
        let publish = CertificateUpdate::PublishChallenge { host: HOST.to_owned(), challenge: challenge.clone() };
        assert!(matches!(fixture.update(publish.clone()), CommandResult::Refused(Refusal::NoOrder { .. })));
        fixture.update(CertificateUpdate::StartOrder { host: HOST.to_owned() });
        let CommandResult::Done { generation, .. } = fixture.update(publish) else { panic!("it is refused") };
        assert_eq!(fixture.record().order.as_ref().unwrap().challenge, Some((challenge, generation)));
        fixture.update(issued("PEM"));
        assert_eq!((fixture.record().order.clone(), fixture.record().failures.len()), (None, 0));
    }

    #[test]
    fn oversized_ca_responses_do_not_grow_a_record() {
        let mut fixture = Fixture::default();
        for _ in 0..2 * STORED_FAILURES_MAX {
            fixture.fail(Problem::Other, &"ü".repeat(100_000));
        }
        assert_eq!(fixture.record().failures.len(), STORED_FAILURES_MAX);
        assert!(fixture.record().failures.iter().all(|failure| failure.detail.chars().count() == DETAIL_LENGTH_MAX));

        fixture.update(CertificateUpdate::StartOrder { host: HOST.to_owned() });
        let challenge = Challenge { token: "t".repeat(CHALLENGE_BYTES_MAX), authorization: "k".to_owned() };
        fixture.update(CertificateUpdate::PublishChallenge { host: HOST.to_owned(), challenge });
        fixture.update(issued(&"x".repeat(CHAIN_BYTES_MAX + 1)));
        assert_eq!((&fixture.record().order, &fixture.record().issued), (&None, &None));
    }

    fn set_acme(email: &str, directory: Option<&str>) -> Command {
        let acme_email = Some(email.to_owned());
        let acme_directory = directory.map(str::to_owned);
        Command::SetSettings(Box::new(Settings { acme_email, acme_directory, ..Settings::default() }))
    }

    #[test]
    fn changed_settings_retry_only_failed_orders() {
        let mut fixture = Fixture::default();
        fixture.apply(set_acme("a@example.com", None));
        fixture.fail(Problem::Rejected, "that address is no good");
        fixture.apply(set_acme("b@example.com", None));
        assert!(fixture.record().retry_requested);
        fixture.apply(set_acme("b@example.com", Some("https://ca.example.com/dir")));
        assert!(fixture.record().failures.is_empty());
        fixture.update(issued("PEM"));
        fixture.apply(set_acme("c@example.com", Some("https://ca.example.com/dir")));
        assert!(!fixture.record().retry_requested);
    }

    #[test]
    fn a_retry_for_an_unknown_host_creates_no_record() {
        let mut fixture = Fixture::default();
        let retry = CertificateUpdate::Retry { host: HOST.to_owned() };
        assert!(matches!(fixture.update(retry.clone()), CommandResult::Unchanged { .. }));
        fixture.fail(Problem::Dns, "");
        assert!(matches!(fixture.update(retry.clone()), CommandResult::Done { .. }));
        assert!(matches!(fixture.update(retry), CommandResult::Unchanged { .. }));
    }
}
