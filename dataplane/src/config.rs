//! The inputs of the proxy other than routing tables: start-up settings, limits and decrypted secrets.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use orca_model::certificate::KeyName;
use orca_model::collections::SortedMap;
use orca_model::secret::{Ciphertext, SecretName};
use zeroize::Zeroizing;

use crate::mesh::MeshConnector;
use crate::request_log::RequestSink;

#[derive(Debug, Default)]
pub struct Config {
    /// Where plain HTTP is served. Port 0 lets the system choose; `DataPlane::addresses` returns the port.
    pub http: Vec<SocketAddr>,
    /// The HTTPS addresses, served with the certificates in the tables.
    pub https: Vec<SocketAddr>,
    /// The local address of the cluster's HTTP API. Clients reach it under the host name in the tables.
    pub api: Option<SocketAddr>,
    /// The number of shared-nothing worker threads; one for each usable core.
    pub workers: usize,
    pub access_log: AccessLog,
    /// Receives every request, for the node's log store.
    pub request_log: Option<Arc<dyn RequestSink>>,
    pub limits: Limits,
    /// Upstream proxies whose client headers are trusted: `X-Forwarded-For`, to which their address is appended,
    /// `X-Forwarded-Proto` and `X-Forwarded-Host`. For all other clients, this proxy sets these headers.
    pub trusted_proxies: Vec<IpNet>,
    /// The transport to replicas on other nodes, if there are any.
    pub mesh: Option<Arc<dyn MeshConnector>>,
}

/// The destination of the access log, which has one line of JSON for each request.
#[derive(Debug, Clone, Default)]
pub enum AccessLog {
    #[default]
    Off,
    /// A file that is appended to, and recreated if it was renamed or removed.
    File(PathBuf),
}

/// Limits and timeouts for clients and replicas. Timeouts that are set in the routing tables take precedence.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Timeout for receiving a request head, measured from its first byte or from the accept.
    pub head_time_max: Duration,
    pub head_bytes_max: usize,
    /// Maximum header fields in a request.
    pub fields_max: usize,
    /// Idle timeout of a client connection between requests.
    pub idle_time_max: Duration,
    /// Idle timeout of a replica connection between requests.
    pub replica_idle_time_max: Duration,
    /// The same for a request that cannot be retried, such as a POST: it fails if the replica closes the connection just
    /// as the request is sent.
    pub replica_idle_time_unretried_max: Duration,
    /// Timeout for a client that does not send the rest of a request body.
    pub body_idle_time_max: Duration,
    /// Timeout for a client that does not read the response.
    pub send_idle_time_max: Duration,
    /// Timeout for the start of a response whose client has closed the connection, or only its sending side.
    pub half_close_time_max: Duration,
    /// Maximum client connections. Each additional concurrent request on a connection also counts as one.
    pub connections_max: usize,
    pub connections_per_source_max: u32,
    pub connect_time_max: Duration,
    /// Maximum retries after a replica aborted the connection, if retrying is safe.
    pub retries_max: u32,
    /// How long a request waits for a service that temporarily has no available replica. During a replacement, the
    /// tables specify the time.
    pub hold_time_max: Duration,
    /// Maximum held (waiting) requests per worker, and their total size: heads and received body data. Further requests
    /// are rejected immediately.
    pub held_max: usize,
    pub held_bytes_max: usize,
    /// Maximum held requests that one worker releases concurrently to a service. The next is released when one of them
    /// has its response, or after the pacing timeout.
    pub paced_max: usize,
    pub paced_time_max: Duration,
    /// The memory of all workers for `request_buffering`. Beyond it, bodies are streamed.
    pub buffered_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            head_time_max: Duration::from_secs(10),
            head_bytes_max: 32 << 10,
            fields_max: 100,
            idle_time_max: Duration::from_secs(75),
            // Shorter than the 5 s after which common application servers close an idle connection.
            replica_idle_time_max: Duration::from_secs(4),
            // gunicorn closes an idle connection after 2 s.
            replica_idle_time_unretried_max: Duration::from_millis(750),
            body_idle_time_max: Duration::from_secs(60),
            // Media players and download managers pause for minutes.
            send_idle_time_max: Duration::from_secs(300),
            half_close_time_max: Duration::from_secs(10),
            connections_max: 16_384,
            // A network behind one address, or another proxy, is one source.
            connections_per_source_max: 4096,
            connect_time_max: Duration::from_secs(1),
            retries_max: 1,
            hold_time_max: Duration::from_secs(2),
            held_max: 4096,
            held_bytes_max: 32 << 20,
            paced_max: 16,
            paced_time_max: Duration::from_millis(50),
            buffered_bytes_max: 128 << 20,
        }
    }
}

/// The decrypted keys and secrets that the routing tables refer to. They are zeroed when dropped.
#[derive(Default)]
pub struct DecryptedSecrets {
    /// The PKCS#8 keys of the certificates in the tables, and the proxies' own keys.
    pub keys: SortedMap<KeyName, Zeroizing<Vec<u8>>>,
    pub secrets: SortedMap<SecretName, Zeroizing<String>>,
    /// The keys of attached domains are decrypted only when they are needed.
    pub decrypt_domain_key: Option<DecryptDomainKey>,
}

/// Decrypts the private key of a host, given the key [`KeyName::Edge`] and the host's name.
pub type DecryptDomainKey = fn(&[u8], &str, &Ciphertext) -> Option<Zeroizing<Vec<u8>>>;

impl fmt::Debug for DecryptedSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DecryptedSecrets { keys, secrets, decrypt_domain_key: _ } = self;
        write!(f, "{} keys and {} secrets", keys.len(), secrets.len())
    }
}
