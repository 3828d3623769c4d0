//! The arguments of `orca server`. Every other command that starts or configures a server accepts them too.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{Args, FromArgMatches as _};
use ipnet::IpNet;
use orca_cluster::module_memory::MODULE_MEMORY_MIN;
use orca_cluster::resource::{Memory, MemoryError};
use orca_cluster::spec::check::node_label;

use crate::options::{Global, LogFormat};

#[derive(Debug, Clone, Args)]
pub struct ServerArgs {
    /// The data directory [default: /var/lib/orca as root, else ~/.local/share/orca]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// This node's name, set when the cluster is founded [default: the host's name]
    #[arg(long)]
    pub name: Option<String>,
    /// A label of this node for `labels` in [service.placement], such as zone=eu-1; may be given several times
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = node_label)]
    pub labels: Vec<(String, String)>,
    /// The address the proxy listens on [default: port 80 if that is allowed, else 8080]
    #[arg(long, value_name = "ADDR:PORT")]
    pub http: Option<SocketAddr>,
    /// The address the proxy serves HTTPS on [default: port 443 beside port 80, 8443 beside 8080, else none]
    #[arg(long, value_name = "ADDR:PORT")]
    pub https: Option<SocketAddr>,
    /// A load balancer or TLS proxy in front of Orca; may be given several times. Its X-Forwarded-For, -Proto and -Host are
    /// passed on; those of other clients are replaced
    #[arg(long = "trusted-proxy", value_name = "CIDR", value_parser = network)]
    pub trusted_proxies: Vec<IpNet>,
    /// The address for the CLI and other nodes (QUIC, over UDP). The HTTP API uses the TCP port of the same number: plain
    /// HTTP on loopback, HTTPS for other machines
    /// [default: 127.0.0.1:6880; after `orca join`, port 6880 of the address that the other servers see]
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// The address others reach this node at [default: that of --listen]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// The file with the key that opens this cluster's secrets; created on the first start, never inside the data directory
    #[arg(long, value_name = "FILE")]
    pub unseal_key: Option<PathBuf>,
    /// Memory that all instances of modules on this machine share; requests that find none left wait, then get 503
    /// [default: half of what is available when the server starts]
    #[arg(long, value_name = "SIZE", value_parser = module_memory)]
    pub module_memory: Option<Memory>,
    /// Take over from the server that runs on the same data directory, without refusing a connection
    #[arg(long)]
    pub take_over: bool,
    /// Write a line for each request to this file. To rotate it, rename it; no signal is needed (logrotate: `delaycompress`)
    #[arg(long, value_name = "FILE")]
    pub access_log: Option<PathBuf>,
    /// The format of the log
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

impl ServerArgs {
    /// Parses the complete command line of a process. Returns `None` unless it is a valid `orca server` command.
    pub fn from_command_line(words: &[OsString]) -> Option<ServerArgs> {
        let server = ServerArgs::augment_args(clap::Command::new("server"));
        let tree = Global::augment_args(clap::Command::new("orca")).subcommand(server);
        let matches = tree.try_get_matches_from(words).ok()?;
        ServerArgs::from_arg_matches(matches.subcommand_matches("server")?).ok()
    }
}

/// An amount that some instances fit into.
fn module_memory(text: &str) -> Result<Memory, String> {
    let memory: Memory = text.parse().map_err(|error: MemoryError| error.to_string())?;
    if memory < MODULE_MEMORY_MIN {
        return Err(format!("this is too little for any module; set at least {MODULE_MEMORY_MIN}"));
    }
    Ok(memory)
}

/// A network, or one address.
pub fn network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| format!("`{text}` is not a network; write one such as 10.0.0.0/8 or 10.0.0.5"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_command_line_may_contain_global_options() {
        let name = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            ServerArgs::from_command_line(&words).and_then(|args| args.name)
        };
        assert_eq!(name("orca -v server --name a --quiet").as_deref(), Some("a"));
        assert_eq!(name("orca up --name a"), None);
    }
}
