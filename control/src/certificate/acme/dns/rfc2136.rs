//! Dynamic DNS updates (RFC 2136), signed with TSIG (RFC 8945). The signature of a response is not verified: a forged
//! success changes no record.

use std::net::IpAddr;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError, make_tsig_record, message_tbs};
use hickory_proto::rr::rdata::{TSIG, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use orca_cluster::public_dns::{RecordSet, Target};
use orca_model::certificate::acme::KeyAlgorithm;
use orca_model::collections::SortedSet;
use orca_model::spec::public_dns;
use zeroize::Zeroizing;

use super::transport::{exchange, fully_qualified_name, with_port};
use crate::certificate::acme::error::{CredentialError, DnsError};
use crate::clock::now;

/// The permitted clock difference in seconds, as RFC 8945 recommends.
const FUDGE: u16 = 300;

pub struct Rfc2136 {
    server: String,
    zone: Name,
    key_name: Name,
    algorithm: TsigAlgorithm,
    key: hmac::Key,
}

impl Rfc2136 {
    pub fn new(
        server: &str,
        zone: &str,
        key_name: &str,
        algorithm: KeyAlgorithm,
        key: &str,
    ) -> Result<Rfc2136, DnsError> {
        let key = STANDARD.decode(key).map_err(|_| CredentialError::InvalidTsigKey)?;
        let key = Zeroizing::new(key);
        let (algorithm, digest) = match algorithm {
            KeyAlgorithm::HmacSha256 => (TsigAlgorithm::HmacSha256, hmac::HMAC_SHA256),
            KeyAlgorithm::HmacSha384 => (TsigAlgorithm::HmacSha384, hmac::HMAC_SHA384),
            KeyAlgorithm::HmacSha512 => (TsigAlgorithm::HmacSha512, hmac::HMAC_SHA512),
        };
        let key = hmac::Key::new(digest, &key);
        Ok(Rfc2136 {
            server: with_port(server),
            zone: fully_qualified_name(zone)?,
            key_name: fully_qualified_name(key_name)?,
            algorithm,
            key,
        })
    }

    pub async fn add(&self, name: &str, value: &str, ttl: u32) -> Result<(), DnsError> {
        self.update(Vec::new(), vec![record(name, value, ttl)?]).await
    }

    /// Removes one value and keeps the others (RFC 2136, section 2.5.4).
    pub async fn remove(&self, name: &str, value: &str) -> Result<(), DnsError> {
        let mut record = record(name, value, 0)?;
        record.dns_class = DNSClass::NONE;
        self.update(Vec::new(), vec![record]).await
    }

    /// Also verifies the key, so that an invalid one is reported before a node fails. It sends the prerequisite that is
    /// likely to hold, because servers log a warning for each one that fails.
    pub async fn read_addresses(&self, target: &Target) -> Result<RecordSet, DnsError> {
        let name = fully_qualified_name(&target.name)?;
        let record_type = address_type(target);

        let mut request = Message::query();
        request.add_query(Query::query(name.clone(), record_type));
        let response = self.exchange(&request).await?;
        if !response.metadata.authoritative {
            let code = response.metadata.response_code;
            return Err(DnsError::NotAuthoritative { server: self.server.clone(), name: target.name.clone(), code });
        }

        let is_alias = response.answers.iter().any(|record| matches!(record.data, RData::CNAME(_)));
        if is_alias && self.has_records(&name, RecordType::CNAME).await? {
            return Err(DnsError::Alias { name: target.name.clone() });
        }

        let mut records = RecordSet::default();
        if response.answers.is_empty() {
            self.update(vec![record_without_data(&name, record_type, DNSClass::NONE)], Vec::new()).await?;
        } else if self.has_records(&name, record_type).await? {
            for record in response.answers.iter().filter(|record| record.name == name) {
                records.addresses.extend(record.data.ip_addr());
                records.ttl_secs = records.ttl_secs.max(Some(record.ttl));
            }
        }
        Ok(records)
    }

    /// Replaces the records atomically, if they still equal `current` (RFC 2136, sections 2.4.2 and 2.4.3).
    pub async fn replace_addresses(
        &self,
        target: &Target,
        current: &RecordSet,
        desired: &SortedSet<IpAddr>,
    ) -> Result<(), DnsError> {
        let name = fully_qualified_name(&target.name)?;
        let record_type = address_type(target);

        let mut prerequisites = address_records(&name, &current.addresses, 0);
        if prerequisites.is_empty() {
            prerequisites.push(record_without_data(&name, record_type, DNSClass::NONE));
        }

        let mut changes = vec![record_without_data(&name, record_type, DNSClass::ANY)];
        changes.extend(address_records(&name, desired, target.ttl_secs));
        self.update(prerequisites, changes).await
    }

    /// A query cannot show this, because its response may come from a wildcard. An update with only a prerequisite can.
    async fn has_records(&self, name: &Name, record_type: RecordType) -> Result<bool, DnsError> {
        match self.update(vec![record_without_data(name, record_type, DNSClass::ANY)], Vec::new()).await {
            Ok(()) => Ok(true),
            Err(DnsError::UpdateRefused { code: ResponseCode::NXRRSet, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn exchange(&self, request: &Message) -> Result<Message, DnsError> {
        let response = exchange(&self.server, request).await;
        response.map_err(|error| DnsError::UpdateExchange { server: self.server.clone(), error })
    }

    async fn update(&self, prerequisites: Vec<Record>, changes: Vec<Record>) -> Result<(), DnsError> {
        let request = self.signed_update(prerequisites, changes)?;
        let response = self.exchange(&request).await?;
        let code = response.metadata.response_code;
        if code == ResponseCode::NoError {
            return Ok(());
        }

        let signature_error = response.additionals.iter().find_map(|record| match &record.data {
            RData::TSIG(signature) => signature.error,
            _ => None,
        });
        let hint = match signature_error {
            Some(TsigError::BadTime) => "check the clocks of both servers",
            Some(_) => "check `key`, `key_name` and `key_algorithm`",
            None if matches!(code, ResponseCode::NXRRSet | ResponseCode::YXRRSet) => {
                "the records have changed since they were read"
            }
            None => {
                "check that it is the zone's primary server and that the key may update records of this name and type"
            }
        };
        Err(DnsError::UpdateRefused { server: self.server.clone(), code, hint })
    }

    fn signed_update(&self, prerequisites: Vec<Record>, changes: Vec<Record>) -> Result<Message, DnsError> {
        let id: u16 = rand::random();
        let mut message = Message::new(id, MessageType::Query, OpCode::Update);
        // In an update, these sections hold the zone, the prerequisites and the changes.
        message.add_query(Query::query(self.zone.clone(), RecordType::SOA));
        message.add_answers(prerequisites);
        message.add_authorities(changes);

        let unsigned = TSIG::new(self.algorithm.clone(), now().0 / 1000, FUDGE, Vec::new(), id, None, Vec::new());
        let data = message_tbs(&message, &unsigned, &self.key_name).map_err(DnsError::EncodeUpdate)?;
        let signature = unsigned.set_mac(hmac::sign(&self.key, &data).as_ref().to_vec());
        message.add_additional(make_tsig_record(self.key_name.clone(), signature).into_record_of_rdata());
        Ok(message)
    }
}

fn record(name: &str, value: &str, ttl: u32) -> Result<Record, DnsError> {
    let text = TXT::try_new([value.as_bytes()].into_iter()).map_err(|error| DnsError::InvalidText(Box::new(error)))?;
    Ok(Record::from_rdata(fully_qualified_name(name)?, ttl, RData::TXT(text)))
}

fn address_type(target: &Target) -> RecordType {
    match target.record_type {
        public_dns::RecordType::A => RecordType::A,
        public_dns::RecordType::Aaaa => RecordType::AAAA,
    }
}

fn address_records(name: &Name, addresses: &SortedSet<IpAddr>, ttl: u32) -> Vec<Record> {
    addresses.iter().map(|address| Record::from_rdata(name.clone(), ttl, RData::from(*address))).collect()
}

/// As a prerequisite of class NONE, it requires that no such records exist, and of class ANY, that some do. As a change of
/// class ANY, it deletes them.
fn record_without_data(name: &Name, record_type: RecordType, class: DNSClass) -> Record {
    let mut record = Record::update0(name.clone(), 0, record_type);
    record.dns_class = class;
    record
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use orca_tests::knot::{KEY, KEY_NAME, Knot};

    use super::*;

    fn target(name: &str, record_type: public_dns::RecordType) -> Target {
        Target { name: name.to_owned(), record_type, ttl_secs: 30 }
    }

    fn records(addresses: &[&str], ttl_secs: u32) -> RecordSet {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        RecordSet { addresses, ttl_secs: Some(ttl_secs) }
    }

    #[tokio::test]
    async fn addresses_are_replaced_only_if_they_are_unchanged() {
        let knot = Knot::start("example.test", Ipv4Addr::LOCALHOST);
        let address = knot.address().to_string();
        let server = Rfc2136::new(&address, "example.test", KEY_NAME, KeyAlgorithm::HmacSha256, KEY).unwrap();
        let original = records(&["127.0.0.1"], 60);

        // The wildcard of the zone also responds for `shop`, which has no records.
        for (target, before, after) in [
            (target("shop.example.test", public_dns::RecordType::A), RecordSet::default(), records(&["192.0.2.1"], 30)),
            (target("example.test", public_dns::RecordType::Aaaa), RecordSet::default(), records(&["2001:db8::1"], 30)),
            (
                target("example.test", public_dns::RecordType::A),
                original.clone(),
                records(&["127.0.0.1", "192.0.2.2"], 30),
            ),
            (target("*.example.test", public_dns::RecordType::A), original.clone(), records(&["192.0.2.3"], 30)),
        ] {
            assert_eq!(server.read_addresses(&target).await.unwrap(), before, "{target:?}");
            server.replace_addresses(&target, &before, &after.addresses).await.unwrap();

            let outdated = server.replace_addresses(&target, &before, &after.addresses).await.unwrap_err().to_string();
            assert!(outdated.ends_with("the records have changed since they were read"), "{outdated}");
            assert_eq!(server.read_addresses(&target).await.unwrap(), after, "{target:?}");
        }

        let alias = RData::CNAME(hickory_proto::rr::rdata::CNAME(fully_qualified_name("example.test").unwrap()));
        let alias = Record::from_rdata(fully_qualified_name("www.example.test").unwrap(), 60, alias);
        server.update(Vec::new(), vec![alias]).await.unwrap();
        let www = target("www.example.test", public_dns::RecordType::A);
        assert!(matches!(server.read_addresses(&www).await, Err(DnsError::Alias { .. })));

        let other_zone = target("other.test", public_dns::RecordType::A);
        assert!(matches!(server.read_addresses(&other_zone).await, Err(DnsError::NotAuthoritative { .. })));
    }
}
