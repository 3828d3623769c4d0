//! The arguments of the commands that run or manage a node on this machine.

use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;

use super::server_arguments::{ServerArgs, parse_network};

#[derive(Debug, Clone, Args)]
pub struct JoinArgs {
    /// Address of any server in the cluster
    #[arg(value_name = "HOST[:PORT]")]
    pub leader: String,
    /// Join token from `orca token create --join` [default: ORCA_TOKEN, otherwise a prompt]
    #[arg(long)]
    pub token: Option<String>,
    /// Join as a server, which stores the cluster state [default: the first three machines become servers]
    #[arg(long = "server", conflicts_with = "agent")]
    pub as_server: bool,
    /// Join as an agent, which only runs services
    #[arg(long)]
    pub agent: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct WitnessArgs {
    /// Address of any server in the cluster
    #[arg(value_name = "HOST[:PORT]")]
    pub leader: String,
    /// Join token from `orca token create --join` [default: ORCA_TOKEN, otherwise a prompt]
    #[arg(long)]
    pub token: Option<String>,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct UpArgs {
    /// Project directory
    #[arg(default_value = ".", value_name = "DIR")]
    pub dir: PathBuf,
    #[command(flatten)]
    pub server: ServerArgs,
    /// Generate a random value for each secret that the project needs and that is not set
    #[arg(long)]
    pub generate_secrets: bool,
    /// Do not follow the status after the deploy (implied by --json)
    #[arg(long)]
    pub no_follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct RecoverArgs {
    /// Data directory of the server on this machine, if it is not the default
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
pub struct SnapshotRestoreArgs {
    /// Snapshot file from `orca snapshot save` or from a backup
    pub file: PathBuf,
    /// Use the key in this file from `orca backup key --recovery-file` instead of the unseal key
    #[arg(long, value_name = "FILE")]
    pub recovery_file: Option<PathBuf>,
    /// Create an isolated copy that runs no schedules and only reads the backups. It blocks the outgoing connections of
    /// the whole machine
    #[arg(long)]
    pub rehearsal: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct InstallArgs {
    /// Join the cluster of this server before installing the service
    #[arg(long, value_name = "HOST[:PORT]")]
    pub leader: Option<String>,
    /// Join token from `orca token create --join` [default: ORCA_TOKEN, otherwise a prompt]
    #[arg(long, requires = "leader")]
    pub token: Option<String>,
    /// With --leader: join as a server, which stores the cluster state [default: the first three machines become
    /// servers]
    #[arg(long = "server", requires = "leader", conflicts_with = "agent")]
    pub as_server: bool,
    /// With --leader: join as an agent, which only runs services
    #[arg(long, requires = "leader")]
    pub agent: bool,
    /// With --leader: join as a witness, which votes but runs no services
    #[arg(long, requires = "leader", conflicts_with_all = ["as_server", "agent"])]
    pub witness: bool,
    /// Remove a label from the installed unit; can be repeated
    #[arg(long = "remove-label", value_name = "KEY")]
    pub remove_labels: Vec<String>,
    /// Remove a trusted proxy from the installed unit; can be repeated
    #[arg(long = "remove-trusted-proxy", value_name = "CIDR", value_parser = parse_network)]
    pub remove_trusted_proxies: Vec<IpNet>,
    /// Discard the settings of the installed unit, except --data-dir and --unseal-key [default: keep them]
    #[arg(long)]
    pub reset: bool,
    /// Add the ufw or firewalld rules that this node needs [default: print them]
    #[arg(long)]
    pub open_firewall: bool,
    /// Enable Docker's live-restore, which keeps containers running while Docker restarts [default: prompt for it]
    #[arg(long)]
    pub live_restore: bool,
    /// Under sudo, do not start a new service and do not save a context for the invoking user
    #[arg(long)]
    pub no_context: bool,
    /// Under sudo, the contexts file of the invoking user [default: ~/.config/orca/contexts.toml]
    #[arg(long, value_name = "FILE")]
    pub context_file: Option<PathBuf>,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct UninstallArgs {
    /// Also delete the data directory, after confirmation
    #[arg(long)]
    pub purge: bool,
    /// Data directory to use if no unit is installed [default: the unit's directory, otherwise /var/lib/orca]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}
