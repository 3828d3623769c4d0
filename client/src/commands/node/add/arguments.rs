//! The arguments of `orca node add`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;
use orca_rules::check::node_label;

use crate::host::parse_network;
use crate::ssh::{Destination, SshOptions};

#[derive(Debug, Clone, Default, Args)]
pub struct NodeAddArgs {
    /// Machines, each as [NAME=][USER@]HOST[:PORT]. HOST can be an alias from the SSH configuration, and NAME replaces
    /// the host name as the node name
    #[arg(required = true, value_name = "HOST")]
    pub hosts: Vec<Destination>,
    /// Create a cluster instead of joining the one of the current context; --context names its context
    #[arg(long)]
    pub new_cluster: bool,
    /// Enable HTTPS certificates with this contact address, and accept the terms of the CA [default: prompt for it when
    /// creating a cluster]
    #[arg(long, value_name = "ADDRESS")]
    pub acme_email: Option<String>,
    /// Directory URL of the ACME server [default: Let's Encrypt]
    #[arg(long, value_name = "URL", requires = "acme_email")]
    pub acme_directory: Option<String>,
    /// Join as servers, which store the cluster state [default: the first three machines become servers]
    #[arg(long = "server", conflicts_with = "agent")]
    pub as_server: bool,
    /// Join as agents, which only run services
    #[arg(long)]
    pub agent: bool,
    /// Join as witnesses, which vote but run no services
    #[arg(long, conflicts_with_all = ["as_server", "agent", "http", "https"])]
    pub witness: bool,
    /// Label for the new nodes, such as zone=eu-1; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = node_label)]
    pub labels: Vec<(String, String)>,
    #[command(flatten)]
    pub setup: SetupArgs,
    /// Check the machines and print the plan, without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

// How machines are reached and set up. No doc comment: clap would use it as the description of the command.
#[derive(Debug, Clone, Default, Args)]
pub struct SetupArgs {
    /// Network for the traffic between nodes, such as 10.0.0.0/24 [default: the network of the first server's default
    /// route]
    #[arg(long, value_name = "CIDR", value_parser = parse_network)]
    pub network: Option<IpNet>,
    /// Address at which other nodes reach a machine behind NAT. With several machines, repeat it with the name of each
    /// [default: the machine's own address]
    #[arg(long, value_name = "[NAME=]HOST[:PORT]")]
    pub advertise: Vec<Destination>,
    /// Host name or IP address at which clients reach a machine, for URLs and DNS hints. With several machines, repeat it
    /// with the name of each [default: detected]
    #[arg(long = "public-address", value_name = "[NAME=]HOST")]
    pub public_addresses: Vec<Destination>,
    /// HTTP listen address of the proxy on the new nodes [default: port 80]
    #[arg(long, value_name = "ADDR:PORT")]
    pub http: Option<SocketAddr>,
    /// HTTPS listen address of the proxy on the new nodes [default: port 443 if HTTP uses 80, 8443 if HTTP uses 8080,
    /// otherwise disabled]
    #[arg(long, value_name = "ADDR:PORT")]
    pub https: Option<SocketAddr>,
    /// Do not install or start Docker, and do not install buildx
    #[arg(long)]
    pub no_docker: bool,
    /// Do not enable Docker's live-restore, which keeps containers running while Docker restarts
    #[arg(long)]
    pub no_live_restore: bool,
    /// Do not add ufw or firewalld rules
    #[arg(long)]
    pub no_firewall: bool,
    /// Orca binary to install on the machines of its architecture; can be repeated [default: this binary, or a signed
    /// release for another architecture or version]
    #[arg(long = "binary", value_name = "FILE")]
    pub binaries: Vec<PathBuf>,
    /// Install from this release directory, releases.txt or archive, given as a URL or a path
    #[arg(long, value_name = "URL")]
    pub from: Option<String>,
    /// Minisign public key that verifies the release list, or a file that contains it [default: `key` under [update] in
    /// cluster.toml]
    #[arg(long, value_name = "KEY")]
    pub key: Option<String>,
    #[command(flatten)]
    pub ssh: SshOptions,
}
