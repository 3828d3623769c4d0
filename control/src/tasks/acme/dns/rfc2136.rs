//! Dynamic DNS updates (RFC 2136), signed with TSIG (RFC 8945). The signature of a response is not verified: a forged
//! success only makes the order fail.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError, make_tsig_record, message_tbs};
use hickory_proto::rr::rdata::{TSIG, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use orca_model::spec::acme::KeyAlgorithm;
use zeroize::Zeroizing;

use super::transport::{exchange, fully_qualified_name, with_port};
use crate::clock::now;
use crate::tasks::acme::error::{CredentialError, DnsError};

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
        self.update(record(name, value, ttl)?).await
    }

    /// Removes one value and keeps the others (RFC 2136, section 2.5.4).
    pub async fn remove(&self, name: &str, value: &str) -> Result<(), DnsError> {
        let mut record = record(name, value, 0)?;
        record.dns_class = DNSClass::NONE;
        self.update(record).await
    }

    async fn update(&self, record: Record) -> Result<(), DnsError> {
        let server = &self.server;
        let request = self.signed_update(record)?;
        let response = exchange(server, &request)
            .await
            .map_err(|error| DnsError::UpdateExchange { server: server.clone(), error })?;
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
            None => "check that it is the zone's primary server and that the key may update TXT records",
        };
        Err(DnsError::UpdateRefused { server: server.clone(), code, hint })
    }

    fn signed_update(&self, record: Record) -> Result<Message, DnsError> {
        let id: u16 = rand::random();
        let mut message = Message::new(id, MessageType::Query, OpCode::Update);
        // In an update, these sections hold the zone and the changes.
        message.add_query(Query::query(self.zone.clone(), RecordType::SOA));
        message.add_authority(record);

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
