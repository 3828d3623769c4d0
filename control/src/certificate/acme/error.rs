//! Errors of the credentials and DNS providers that certificate orders and `[public_dns]` use. They are shown to the
//! operator, and contain no credential.

use std::io;

use hickory_proto::ProtoError;
use hickory_proto::op::ResponseCode;
use hickory_proto::serialize::txt::ParseError;
use hyper::StatusCode;
use orca_outbound::RequestError;

use crate::pki::vault::VaultError;
use crate::program::ProgramError;

/// The reason that a credential in the settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("secret {name} is not set; run `orca secrets set {name} --settings`")]
    NotSet { name: String },
    #[error("cannot decrypt secret {name}")]
    Decrypt {
        name: String,
        #[source]
        source: Box<VaultError>,
    },
    #[error("secret {name} is not text")]
    NotText { name: String },
    #[error("`eab_hmac_key` is not valid base64")]
    InvalidEabKey,
    #[error("the TSIG key is not valid base64")]
    InvalidTsigKey,
    #[error("the Cloudflare token contains invalid characters")]
    InvalidCloudflareToken,
}

/// The reason that a DNS record cannot be read or changed, or does not appear.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error(transparent)]
    Credential(#[from] CredentialError),
    #[error("`{name}` is not a valid DNS name: {error}")]
    InvalidName { name: String, error: ProtoError },
    #[error("cannot create the TXT record {name}")]
    CreateRecord {
        name: String,
        #[source]
        source: Box<DnsError>,
    },

    #[error(transparent)]
    CloudflareRequest(#[from] RequestError),
    #[error("Cloudflare responded with {status}: {reason}{hint}")]
    CloudflareRefused {
        status: StatusCode,
        /// Cloudflare's error code, if the response has one.
        code: Option<u64>,
        reason: String,
        hint: &'static str,
    },
    #[error("Cloudflare has no zone {zone} that the token can read; `zone` must be the name in its dashboard")]
    CloudflareZoneNotFound { zone: String },
    #[error("cannot decode the response of Cloudflare: {0}")]
    CloudflareResponse(serde_json::Error),

    #[error("{0}")]
    InvalidText(Box<ParseError>),
    #[error("{0}")]
    EncodeUpdate(ProtoError),
    #[error("no response from {server}: {error}")]
    UpdateExchange { server: String, error: io::Error },
    #[error("{server} refused the update ({code}); {hint}")]
    UpdateRefused { server: String, code: ResponseCode, hint: &'static str },
    #[error("{server} is not authoritative for {name} ({code}); check `server` and `zone`")]
    NotAuthoritative { server: String, name: String, code: ResponseCode },

    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("{program} printed `{line}` for get-addresses; expected an address of that type and an optional TTL")]
    ProgramOutput { program: String, line: String },

    #[error("{name} has a CNAME record, which excludes address records; delete it, or list its target instead")]
    Alias { name: String },
    #[error("{name} has more than {max} records; delete those that are not needed")]
    TooManyRecords { name: String, max: usize },

    #[error("{server} did not return the TXT record within {seconds} s")]
    NotPropagated { server: String, seconds: u64 },
    #[error("no name servers were found for zone {zone}")]
    NoNameServers { zone: String },
}
