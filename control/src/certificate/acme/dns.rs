//! Publishes and removes the TXT records of DNS-01 challenges (RFC 8555, section 8.4), and reads and replaces
//! the address records of `[public_dns]`.

mod cloudflare;
mod exec;
pub mod propagation;
mod rfc2136;
mod transport;

use std::net::IpAddr;

use orca_cluster::public_dns::{RecordSet, Target};
use orca_model::certificate::acme::{DnsProvider, DnsZone};
use orca_model::collections::SortedSet;
use orca_model::template::Template;
use orca_outbound::Client;
use orca_wire::cause::error_chain;
use tracing::warn;
use zeroize::Zeroizing;

use self::cloudflare::Cloudflare;
use self::rfc2136::Rfc2136;
use super::error::{CredentialError, DnsError};

/// The TTL for dynamic updates. It is short because a domain and its wildcard are validated in sequence under one record
/// name, and the CA must not use a cached value.
const TTL: u32 = 1;
/// The addresses of a name are stored in the cluster state.
const ADDRESSES_MAX: usize = 256;

/// A provider with its credentials.
pub enum Provider {
    Cloudflare(Cloudflare),
    Rfc2136(Box<Rfc2136>),
    Exec(String),
}

impl Provider {
    pub fn new(
        zone: &DnsZone,
        client: Client,
        secret: impl Fn(&Template) -> Result<Zeroizing<String>, CredentialError>,
    ) -> Result<Provider, DnsError> {
        Ok(match &zone.provider {
            DnsProvider::Cloudflare { token } => {
                Provider::Cloudflare(Cloudflare::new(client, &zone.zone, secret(token)?))
            }
            DnsProvider::Rfc2136 { server, key_name, key_algorithm, key } => {
                let key = secret(key)?;
                Provider::Rfc2136(Box::new(Rfc2136::new(server, &zone.zone, key_name, *key_algorithm, &key)?))
            }
            DnsProvider::Exec { program } => Provider::Exec(program.clone()),
        })
    }

    pub async fn read_addresses(&self, target: &Target) -> Result<RecordSet, DnsError> {
        let records = match self {
            Provider::Cloudflare(api) => Box::pin(api.read_addresses(target)).await?,
            Provider::Rfc2136(server) => Box::pin(server.read_addresses(target)).await?,
            Provider::Exec(program) => Box::pin(exec::read_addresses(program, target)).await?,
        };
        if records.addresses.len() > ADDRESSES_MAX {
            return Err(DnsError::TooManyRecords { name: target.name.clone(), max: ADDRESSES_MAX });
        }
        Ok(records)
    }

    /// Replaces the records that were read as `current`. The name has at least one of them at any time.
    pub async fn replace_addresses(
        &self,
        target: &Target,
        current: &RecordSet,
        desired: &SortedSet<IpAddr>,
    ) -> Result<(), DnsError> {
        match self {
            Provider::Cloudflare(api) => Box::pin(api.replace_addresses(target, desired)).await,
            Provider::Rfc2136(server) => Box::pin(server.replace_addresses(target, current, desired)).await,
            Provider::Exec(program) => Box::pin(exec::replace_addresses(program, target, desired)).await,
        }
    }

    async fn add(&self, name: &str, value: &str) -> Result<(), DnsError> {
        match self {
            Provider::Cloudflare(api) => Box::pin(api.add(name, value)).await,
            Provider::Rfc2136(server) => Box::pin(server.add(name, value, TTL)).await,
            Provider::Exec(program) => Box::pin(exec::run(program, "present", name, value)).await,
        }
    }

    async fn remove(&self, name: &str, value: &str) {
        let removed = match self {
            Provider::Cloudflare(api) => Box::pin(api.remove(name, value)).await,
            Provider::Rfc2136(server) => Box::pin(server.remove(name, value)).await,
            Provider::Exec(program) => Box::pin(exec::run(program, "cleanup", name, value)).await,
        };
        if let Err(error) = removed {
            warn!(name, error = error_chain(&error), "cannot remove the TXT record of a DNS-01 challenge");
        }
    }
}

/// The record of one challenge. It stays in the zone if its order is cancelled: the CA usually gives the next leader
/// the same pending challenge, and a late removal would delete the record that the new order depends on.
pub struct TxtRecord {
    provider: Provider,
    /// The record's name, without a final dot.
    pub name: String,
    pub value: String,
}

impl TxtRecord {
    pub async fn add(provider: Provider, host: &str, value: String) -> Result<TxtRecord, DnsError> {
        let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
        let record = TxtRecord { provider, name, value };
        let added = record.provider.add(&record.name, &record.value).await;
        match added {
            Ok(()) => Ok(record),
            Err(error) => {
                let error = DnsError::CreateRecord { name: record.name.clone(), source: Box::new(error) };
                // A request that fails or times out may still have created the record.
                record.remove().await;
                Err(error)
            }
        }
    }

    pub async fn remove(self) {
        self.provider.remove(&self.name, &self.value).await;
    }
}
