//! The arguments of `orca server`. Every other command that starts or configures a server accepts them too.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;
use orca_model::report::module_memory::MODULE_MEMORY_MIN;
use orca_model::resource::{Memory, MemoryError};
use orca_rules::check::node_label;

use crate::options::LogFormat;

#[derive(Debug, Clone, Args)]
pub struct ServerArgs {
    /// Data directory [default: /var/lib/orca for root, otherwise ~/.local/share/orca]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Name of this node, set when it creates or joins a cluster [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Node label for `labels` in [service.placement], such as zone=eu-1; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = node_label)]
    pub labels: Vec<(String, String)>,
    /// HTTP listen address of the proxy [default: port 80 if permitted, otherwise 8080]
    #[arg(long, value_name = "ADDR:PORT")]
    pub http: Option<SocketAddr>,
    /// HTTPS listen address of the proxy [default: port 443 if HTTP uses 80, 8443 if HTTP uses 8080, otherwise
    /// disabled]
    #[arg(long, value_name = "ADDR:PORT")]
    pub https: Option<SocketAddr>,
    /// Address or network of a load balancer or TLS proxy in front of Orca; can be repeated. Its X-Forwarded-For,
    /// -Proto and -Host headers are forwarded; these headers are replaced for all other clients
    #[arg(long = "trusted-proxy", value_name = "CIDR", value_parser = parse_network)]
    pub trusted_proxies: Vec<IpNet>,
    /// Listen address for the CLI and other nodes (QUIC over UDP). The HTTP API uses the same port number on TCP, with
    /// plain HTTP on loopback and HTTPS for other machines [default: 127.0.0.1:6880; after `orca join`, port 6880 on
    /// the local address used to reach the cluster]
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address that other nodes use to connect to this node [default: the --listen address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Host name or IP address at which clients reach this node, for URLs and DNS hints [default: a public address of
    /// this machine, otherwise the address that other nodes see]
    #[arg(long, value_name = "HOST", value_parser = parse_host)]
    pub public_address: Option<String>,
    /// File with the key that decrypts the cluster's secrets. It is created on the first start and must be outside the
    /// data directory
    #[arg(long, value_name = "FILE")]
    pub unseal_key: Option<PathBuf>,
    /// Memory limit for all Wasm instances on this machine. When it is reached, requests wait and then fail with 503
    /// [default: half of the memory available at startup]
    #[arg(long, value_name = "SIZE", value_parser = parse_module_memory)]
    pub module_memory: Option<Memory>,
    /// Replace the server that is running on the same data directory, without refusing connections
    #[arg(long)]
    pub take_over: bool,
    /// Log each request to this file. To rotate the file, rename it; no signal is needed (logrotate: `delaycompress`)
    #[arg(long, value_name = "FILE")]
    pub access_log: Option<PathBuf>,
    /// Store each request on this node, for `orca logs --requests` [default: true]
    #[arg(long, value_name = "BOOL")]
    pub request_log: Option<bool>,
    /// Disk space for the logs that this node stores [default: 5% of the disk, between 256Mi and 4Gi]
    #[arg(long, value_name = "SIZE", value_parser = parse_log_budget)]
    pub log_budget: Option<Memory>,
    /// Log format
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

/// A smaller budget would be used up by the uncompressed blocks of a few services.
const LOG_BUDGET_MIN: Memory = Memory(16 << 20);

#[derive(Debug, thiserror::Error)]
enum LogBudgetError {
    #[error(transparent)]
    Invalid(#[from] MemoryError),
    #[error("the budget is too low to store logs; set at least {}", LOG_BUDGET_MIN)]
    TooLow,
}

#[derive(Debug, thiserror::Error)]
enum ModuleMemoryError {
    #[error(transparent)]
    Invalid(#[from] MemoryError),
    #[error("the limit is too low to run a module; set at least {}", MODULE_MEMORY_MIN)]
    TooLow,
}

#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not a network; expected a CIDR range or an address, such as 10.0.0.0/8 or 10.0.0.5")]
pub struct InvalidNetwork(String);

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a host; expected a name or an IP address without a port, such as node1.example.com")]
struct InvalidHost(String);

fn parse_host(text: &str) -> Result<String, InvalidHost> {
    let is_name = text.split('.').all(|label| {
        !label.is_empty()
            && label.chars().all(|character| character.is_ascii_alphanumeric() || "-_".contains(character))
    });
    if is_name || text.parse::<IpAddr>().is_ok() { Ok(text.to_owned()) } else { Err(InvalidHost(text.to_owned())) }
}

/// Parses a memory limit that is large enough to run a module.
fn parse_module_memory(text: &str) -> Result<Memory, ModuleMemoryError> {
    let memory: Memory = text.parse()?;
    if memory < MODULE_MEMORY_MIN {
        return Err(ModuleMemoryError::TooLow);
    }
    Ok(memory)
}

fn parse_log_budget(text: &str) -> Result<Memory, LogBudgetError> {
    let budget: Memory = text.parse()?;
    if budget < LOG_BUDGET_MIN {
        return Err(LogBudgetError::TooLow);
    }
    Ok(budget)
}

/// Parses a network in CIDR notation, or a single address.
pub fn parse_network(text: &str) -> Result<IpNet, InvalidNetwork> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| InvalidNetwork(text.to_owned()))
}
