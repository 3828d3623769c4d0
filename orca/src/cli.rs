//! The command tree. Every leaf has a sentence, examples and its exit codes in `--help`; the examples are data, so a
//! test can parse each of them.

pub mod mistake;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgAction, Args, CommandFactory as _, Parser, Subcommand, ValueEnum};
use ipnet::IpNet;
use orca_cluster::id::{Generation, Label, ReplicaId, Revision, ServiceName};
use orca_cluster::module_memory::MODULE_MEMORY_MIN;
use orca_cluster::resource::{Memory, MemoryError};
use orca_cluster::secret::SecretName;
use orca_cluster::spec::check::node_label;
use orca_cluster::state::{NodeRole, Role};
use orca_cluster::webhook::repo::{Branch, Repo};

use crate::exit::Exit;
use crate::moment;

#[derive(Debug, Parser)]
#[command(
    name = "orca",
    version,
    about = "Runs containers and Wasm services on your own servers",
    arg_required_else_help = true,
    disable_help_subcommand = true,
    max_term_width = 100
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "General options")]
pub struct Global {
    /// The context to use, by name; `orca context list` shows them
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Print JSON, including the version of its schema
    #[arg(long, global = true)]
    pub json: bool,
    /// Print results and errors only
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Print more detail (-vv: also what goes over the network)
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
    /// Answer every question with yes
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Stop waiting after this long: 30s, 10m
    #[arg(long, global = true, value_name = "SPAN", value_parser = moment::parse_span)]
    pub timeout: Option<Duration>,
}

// No doc comment on these three: it would become the first line of `orca --help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Server(ServerCommand),
    #[command(flatten)]
    Client(ClientCommand),
}

// A server runs in the process.
#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Run a server: control plane, agent and proxy of this machine
    Server(ServerArgs),
    /// Make this machine a node of a cluster, and run it
    Join(JoinArgs),
    /// Start a server if none runs, deploy a project, print its URLs and follow its status
    Up(UpArgs),
}

// It asks a server, or nobody.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Write a starter service.toml
    Init(InitArgs),
    /// Write the service.toml for a project of another tool
    Import {
        #[command(subcommand)]
        command: Imports,
    },
    /// Make the cluster run what the files say
    Deploy(DeployArgs),
    /// Show what a deploy would do, without doing it
    Plan(PlanArgs),
    /// Pull the image again and replace all replicas
    Redeploy(ChangeArgs),
    /// Show services, their state, and the reason for it
    Status(StatusArgs),
    /// List replicas
    Ps(PsArgs),
    /// List projects
    Ls,
    /// Show the output of replicas
    Logs(LogsArgs),
    /// Run a command in a running replica
    Exec(ExecArgs),
    /// Open a port of this machine that leads to a service
    Proxy(ProxyArgs),
    /// Run a command once, in a new container with a service's image and settings
    Run(RunArgs),
    /// Run jobs, and see how their runs ended
    Job {
        #[command(subcommand)]
        command: Jobs,
    },
    /// Change the number of replicas
    Scale(ScaleArgs),
    /// Stop a service or a project, and keep its specification
    Stop(ChangeArgs),
    /// Start a stopped service or project
    Start(ChangeArgs),
    /// Replace all replicas, a few at a time
    Restart(ChangeArgs),
    /// Remove a service or a project
    Rm(RmArgs),
    /// Remove a project
    Down(DownArgs),
    /// Let the canary take over
    Promote(PromoteArgs),
    /// Go back to an earlier revision
    Rollback(RollbackArgs),
    /// List a service's revisions and what their rollouts cost
    History(ServiceArgs),
    /// Copy a project for a while, under names of its own: preview environments
    Env {
        #[command(subcommand)]
        command: Envs,
    },
    /// Set and list secrets; their values are never shown
    Secrets {
        #[command(subcommand)]
        command: Secrets,
    },
    /// Create and revoke tokens of people and programs
    Token {
        #[command(subcommand)]
        command: Tokens,
    },
    /// Show certificates, and what stands in the way of missing ones
    Certs {
        #[command(subcommand)]
        command: Option<Certs>,
    },
    /// Deploy when somebody pushes to a Git repository
    Webhooks {
        #[command(subcommand)]
        command: Webhooks,
    },
    /// Check who is told of events outside the cluster
    Notify {
        #[command(subcommand)]
        command: Notifications,
    },
    /// Show what happened and who did it
    Events(EventsArgs),
    /// List nodes: what each is to the cluster, and whether it answers
    Nodes,
    /// Change which nodes the cluster has
    Node {
        #[command(subcommand)]
        command: Nodes,
    },
    /// Move all replicas off a node, for maintenance
    Drain(DrainArgs),
    /// Let a drained node take replicas again
    Undrain(NodeArgs),
    /// Move replicas to less loaded nodes, after showing the plan
    Rebalance(RebalanceArgs),
    /// Show or switch what the kernel of a node does for exposed ports
    Dataplane {
        #[command(subcommand)]
        command: Option<DataPlanes>,
    },
    /// List, move and delete volumes
    Volume {
        #[command(subcommand)]
        command: Volumes,
    },
    /// Back up the volumes of services, and restore them
    Backup {
        #[command(subcommand)]
        command: Backups,
    },
    /// Save the cluster's state
    Snapshot {
        #[command(subcommand)]
        command: Snapshots,
    },
    /// Show usage and traffic as they change
    Top(TopArgs),
    /// Say what is wrong with a service, and what to do about it
    Why(WhyArgs),
    /// Ask what is wrong in your own words; without a question: what is wrong now
    Ask(AskArgs),
    /// Write a service.toml for what you describe
    Generate(GenerateArgs),
    /// Check this machine and the cluster
    Doctor(DoctorArgs),
    /// Choose the cluster that commands go to
    Context {
        #[command(subcommand)]
        command: Contexts,
    },
    /// Run Orca on this machine from now on, as a systemd service
    InstallService(Box<InstallArgs>),
    /// Remove the systemd service, its routes, eBPF programs and firewall rules
    Uninstall(UninstallArgs),
    /// Print completions for a shell
    Completions(CompletionsArgs),
    /// Print versions
    Version,
    /// Open the dashboard: services, logs, events and rollouts as they change
    Tui,
    /// Look for a newer version of Orca
    Update(UpdateArgs),
}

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

#[derive(Debug, Clone, Args)]
pub struct JoinArgs {
    /// Any server of the cluster
    #[arg(value_name = "HOST[:PORT]")]
    pub leader: String,
    /// The token that `orca token create --join` printed [default: ORCA_TOKEN, else a prompt]
    #[arg(long)]
    pub token: Option<String>,
    /// Make it a server, which keeps the cluster's state [default: the first three machines are servers]
    #[arg(long = "server", conflicts_with = "agent")]
    pub as_server: bool,
    /// Make it an agent, which only runs services
    #[arg(long)]
    pub agent: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

impl JoinArgs {
    pub fn role(&self) -> Option<NodeRole> {
        node_role(self.as_server, self.agent)
    }
}

#[derive(Debug, Clone, Args)]
pub struct InstallArgs {
    /// Join the cluster of this server first
    #[arg(long, value_name = "HOST[:PORT]")]
    pub leader: Option<String>,
    /// The token that `orca token create --join` printed [default: ORCA_TOKEN, else a prompt]
    #[arg(long, requires = "leader")]
    pub token: Option<String>,
    /// With --leader: become a server, which keeps the cluster's state [default: the first three machines are servers]
    #[arg(long = "server", requires = "leader", conflicts_with = "agent")]
    pub as_server: bool,
    /// With --leader: become an agent, which only runs services
    #[arg(long, requires = "leader")]
    pub agent: bool,
    /// Remove a label from the installed unit; may be given several times
    #[arg(long = "remove-label", value_name = "KEY")]
    pub remove_labels: Vec<String>,
    /// Remove a trusted proxy from the installed unit; may be given several times
    #[arg(long = "remove-trusted-proxy", value_name = "CIDR", value_parser = network)]
    pub remove_trusted_proxies: Vec<IpNet>,
    /// Discard the settings of the installed unit, except --data-dir and --unseal-key [default: keep them]
    #[arg(long)]
    pub reset: bool,
    /// Add the ufw or firewalld rules that this node needs [default: print them]
    #[arg(long)]
    pub open_firewall: bool,
    /// Under sudo, do not start a new service and do not save a context for the invoking user
    #[arg(long)]
    pub no_context: bool,
    /// Under sudo, the invoking user's file of contexts [default: ~/.config/orca/contexts.toml]
    #[arg(long, value_name = "FILE")]
    pub context_file: Option<PathBuf>,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct UninstallArgs {
    /// Also delete the data directory, after a confirmation
    #[arg(long)]
    pub purge: bool,
    /// The data directory, if no unit is installed [default: that of the unit, else /var/lib/orca]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

impl InstallArgs {
    pub fn role(&self) -> Option<NodeRole> {
        node_role(self.as_server, self.agent)
    }
}

/// What a machine is to become, if a flag said so.
pub fn node_role(server: bool, agent: bool) -> Option<NodeRole> {
    match (server, agent) {
        (true, _) => Some(NodeRole::Server),
        (false, true) => Some(NodeRole::Agent),
        (false, false) => None,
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
fn network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| format!("`{text}` is not a network; write one such as 10.0.0.0/8 or 10.0.0.5"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Clone, Args)]
pub struct UpArgs {
    /// The project's directory
    #[arg(default_value = ".", value_name = "DIR")]
    pub dir: PathBuf,
    #[command(flatten)]
    pub server: ServerArgs,
    /// Set a random value for each secret that the project uses and that is not set yet
    #[arg(long)]
    pub generate_secrets: bool,
    /// Return once the project runs, instead of following its status (implied by --json)
    #[arg(long)]
    pub no_follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct InitArgs {
    /// The template to start from; without it, the templates are listed
    pub template: Option<Template>,
    /// The file to write
    #[arg(short, long, value_name = "FILE", default_value = "service.toml")]
    pub file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Template {
    Web,
    Wasm,
    Static,
    Postgres,
    Redis,
    Worker,
    Wordpress,
    N8n,
}

#[derive(Debug, Subcommand)]
pub enum Imports {
    /// Write the service.toml that means the same as a Compose project, and list everything that differs
    Compose(ImportComposeArgs),
}

#[derive(Debug, Clone, Default, Args)]
pub struct ImportComposeArgs {
    /// A Compose file, or a directory with one [default: the one here]
    #[arg(value_name = "PATH", conflicts_with = "files")]
    pub path: Option<PathBuf>,
    /// A Compose file; of several, the later ones win
    #[arg(short, long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The file to write, or `-` for standard output [default: service.toml beside the Compose file]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Include the services of this profile; `*` is all of them
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// Write nothing; exit with 3 if the file is not what would be written
    #[arg(long, conflicts_with_all = ["force", "secrets"])]
    pub check: bool,
    /// Also write the values of secrets to this new file, for `orca secrets import`
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long)]
    pub force: bool,
}

/// Where the files are.
#[derive(Debug, Clone, Default, Args)]
pub struct Files {
    /// A service.toml, or a directory [default: ./service.toml and ./services/*/service.toml]
    #[arg(short, long = "file", value_name = "PATH")]
    pub files: Vec<PathBuf>,
    /// Remove services of these projects that are not in the files
    #[arg(long)]
    pub prune: bool,
    /// Deploy only if the cluster's state is still at this index, as `orca plan` printed it
    #[arg(long, value_name = "N")]
    pub if_index: Option<Generation>,
    /// Replace a deploy of the same service that is still running
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Wait {
    /// Wait until the change is complete (the default)
    #[arg(long, conflicts_with = "detach")]
    pub wait: bool,
    /// Return at once; the cluster completes the change
    #[arg(long)]
    pub detach: bool,
}

#[derive(Debug, Clone, Default, Args)]
pub struct DeployArgs {
    /// Only these services [default: all in the files]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub files: Files,
    #[command(flatten)]
    pub wait: Wait,
    /// Show the plan and do nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PlanArgs {
    /// Only these services [default: all in the files]
    #[arg(value_name = "SERVICE")]
    pub services: Vec<ServiceArg>,
    #[command(flatten)]
    pub files: Files,
    /// Exit with 3 if anything would change
    #[arg(long)]
    pub exit_code: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ServiceArgs {
    /// `service`, or `project/service`
    pub service: ServiceArg,
}

#[derive(Debug, Clone, Args)]
pub struct WhyArgs {
    /// `service`, `project/service`, or `project/` for all of its services
    pub service: ServiceArg,
}

#[derive(Debug, Clone, Args)]
pub struct AskArgs {
    /// The question; services, nodes and domains may be named
    pub question: Vec<String>,
    /// Show the built-in answer only, also if cluster.toml names a model
    #[arg(long)]
    pub no_model: bool,
}

#[derive(Debug, Clone, Args)]
pub struct GenerateArgs {
    /// What should run
    #[arg(required = true)]
    pub wanted: Vec<String>,
    /// Write it to this file instead of printing it
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long, requires = "file")]
    pub force: bool,
    /// The project it is for [default: the name of the directory]
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Use templates only, also if cluster.toml names a model
    #[arg(long)]
    pub no_model: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PromoteArgs {
    /// `service`, or `project/service`
    pub service: ServiceArg,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct ChangeArgs {
    /// `service`, `project/service`, or `project/` for all of its services
    pub service: ServiceArg,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct ScaleArgs {
    /// `service`, or `project/service`
    pub service: ServiceArg,
    /// The number of replicas
    pub replicas: u32,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct RmArgs {
    /// `service`, `project/service`, or `project/` for all of its services
    pub service: ServiceArg,
    #[command(flatten)]
    pub removal: Removal,
}

/// How to remove something.
#[derive(Debug, Clone, Args)]
pub struct Removal {
    /// Remove its volumes too, with all their data
    #[arg(long)]
    pub volumes: bool,
    #[command(flatten)]
    pub wait: Wait,
    /// Show what would be removed, without removing it
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct DownArgs {
    /// The project; `orca ls` lists them
    pub project: Label,
    #[command(flatten)]
    pub removal: Removal,
}

#[derive(Debug, Clone, Args)]
pub struct ProxyArgs {
    /// `service`, `project/service`, or with a replica: `service/r12`
    pub service: ServiceArg,
    /// The port of the container, and before it the port of this machine, if that is to be another one; 0 is any that is free
    #[arg(value_name = "[LOCAL:]PORT")]
    pub ports: ProxyPorts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyPorts {
    pub local: u16,
    pub port: u16,
}

impl FromStr for ProxyPorts {
    type Err = String;
    fn from_str(text: &str) -> Result<ProxyPorts, String> {
        let number = |text: &str| text.parse::<u16>().map_err(|_| format!("`{text}` is not a port"));
        let (local, port) = text.split_once(':').unwrap_or((text, text));
        match (number(local)?, number(port)?) {
            (_, 0) => Err("port 0 leads nowhere".to_owned()),
            (local, port) => Ok(ProxyPorts { local, port }),
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct RollbackArgs {
    /// `service`, or `project/service`
    pub service: ServiceArg,
    /// The revision to go back to [default: the last different configuration]
    #[arg(long, value_name = "REVISION")]
    pub to: Option<Revision>,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct StatusArgs {
    /// `service`, `project/service`, or `project/` for all of its services
    pub service: Option<ServiceArg>,
    /// Show it again whenever it changes
    #[arg(short, long)]
    pub follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct PsArgs {
    /// Only this service's
    pub service: Option<ServiceArg>,
}

#[derive(Debug, Clone, Args)]
pub struct LogsArgs {
    /// `service`, `project/service`, `project/` for all of its services, or with a replica: `service/r12`
    pub service: ServiceArg,
    /// Keep printing new lines as they come
    #[arg(short, long)]
    pub follow: bool,
    /// Show lines from this time on: 10m, 1w, 2026-01-31 (local time), 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Show only the last lines: a number, or `all` [default: 100 when following, else all]
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<Tail>,
    /// Show only this replica: r12
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
    /// Show only lines that contain this text
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Put the time in front of each line
    #[arg(short, long)]
    pub timestamps: bool,
}

/// How much of the end of a log is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    All,
    Lines(u32),
}

impl FromStr for Tail {
    type Err = String;

    fn from_str(text: &str) -> Result<Tail, String> {
        match text {
            "all" => Ok(Tail::All),
            _ => text.parse().map(Tail::Lines).map_err(|_| "write a number of lines, or `all`".to_owned()),
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// `service`, `project/service`, or with a replica: `service/r12`
    pub service: ServiceArg,
    /// Run it in this replica: r12 [default: one that is ready]
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
    /// Do not give it a terminal
    #[arg(short = 'T', long)]
    pub no_tty: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// `service`, or `project/service`
    pub service: ServiceArg,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum Jobs {
    /// Run a job now, show its output, and end with its exit code
    Run(JobRunArgs),
    /// List jobs: when each runs next, and how its last run ended
    Ls,
    /// Show the output of a job's last run
    Logs(JobLogsArgs),
    /// List the last runs of a job, or the release commands of a service
    History(ServiceArgs),
}

#[derive(Debug, Clone, Args)]
pub struct JobRunArgs {
    /// `job`, or `project/job`
    pub service: ServiceArg,
    /// Return at once; the cluster runs it
    #[arg(long)]
    pub detach: bool,
}

#[derive(Debug, Clone, Args)]
pub struct JobLogsArgs {
    /// `job`, or `project/job`
    pub service: ServiceArg,
    /// Of this attempt, by its number in `orca job history` [default: the last]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u64>,
    /// Keep printing new lines as they come
    #[arg(short, long)]
    pub follow: bool,
    /// Put the time in front of each line
    #[arg(short, long)]
    pub timestamps: bool,
}

#[derive(Debug, Subcommand)]
pub enum Envs {
    /// Create a preview of a project, or update it and renew its time
    Create(EnvCreateArgs),
    /// List previews, and how long each still exists
    List,
    /// Remove a preview with its volumes
    Rm(EnvRmArgs),
}

#[derive(Debug, Clone, Args)]
pub struct EnvCreateArgs {
    /// What it is called: pr-123 makes shop-pr-123 of shop, and pr-123.shop.example.com of shop.example.com
    pub name: Label,
    /// The project to copy
    #[arg(long, value_name = "PROJECT")]
    pub from: Label,
    /// Remove it after this long: 12h, 3d
    #[arg(long, value_name = "SPAN", value_parser = moment::parse_span, default_value = "3d")]
    pub ttl: Duration,
    /// Run another image for a service; may be given several times
    #[arg(long = "image", value_name = "SERVICE=IMAGE", value_parser = service_image)]
    pub images: Vec<(Label, String)>,
    /// Also run jobs and modules by their schedules
    #[arg(long)]
    pub schedules: bool,
    /// Give the preview its own secrets from a .env file, or from standard input with `-`
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
    /// Inherit this secret although it connects the preview to the original's data; may be given several times
    #[arg(long, value_name = "SECRET")]
    pub inherit: Vec<String>,
    #[command(flatten)]
    pub wait: Wait,
}

/// The part before the first `=` is the service: no name has one.
fn service_image(text: &str) -> Result<(Label, String), String> {
    let (service, image) = text.split_once('=').ok_or("write SERVICE=IMAGE, such as api=myorg/api:pr-123")?;
    Ok((Label::new(service).map_err(|error| error.to_string())?, image.to_owned()))
}

#[derive(Debug, Clone, Args)]
pub struct EnvRmArgs {
    /// Its name, or that of its project, as `orca env list` shows them
    pub name: Label,
    /// The project it is a copy of, if several have a preview of this name
    #[arg(long, value_name = "PROJECT")]
    pub from: Option<Label>,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct UpdateArgs {
    /// Only say whether there is a newer version, and how to install it
    #[arg(long, required = true)]
    pub check: bool,
    /// Where releases are: the directory, or its releases.txt [default: `index` under [update] in cluster.toml]
    #[arg(long, value_name = "URL")]
    pub from: Option<String>,
    /// The public key (minisign) that must have signed the index: the key itself, or a file with it
    /// [default: `key` under [update] in cluster.toml]
    #[arg(long, value_name = "KEY")]
    pub key: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Secrets {
    /// Set a secret; its value comes from standard input or a prompt
    Set(SecretSetArgs),
    /// List names, versions and the services that use them, never values
    List(ProjectArgs),
    /// Remove a secret
    Rm(SecretRmArgs),
    /// Set every NAME=value of a file
    Import(SecretImportArgs),
    /// Seal secrets again under new data keys; restarts nothing
    Rotate(ProjectArgs),
}

#[derive(Debug, Clone, Args)]
pub struct ProjectArgs {
    /// Use this project's secrets [default: all]
    #[arg(short, long)]
    pub project: Option<Label>,
}

#[derive(Debug, Clone, Args)]
pub struct SecretScopeArgs {
    /// Use this project's secrets [default: the global secrets, which every project can read]
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Use the secrets that only cluster.toml and webhooks can read
    #[arg(long, conflicts_with = "project")]
    pub settings: bool,
}

#[derive(Debug, Clone, Args)]
pub struct SecretSetArgs {
    /// Letters, digits and underscores
    pub name: String,
    /// Store the exact bytes of this file, or of standard input for `-`
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Restart the services that run with an older value, and wait for them
    #[arg(long, conflicts_with = "settings")]
    pub restart: bool,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretRmArgs {
    pub name: String,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SecretImportArgs {
    /// A .env file, or `-` for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,
    #[command(flatten)]
    pub scope: SecretScopeArgs,
}

#[derive(Debug, Subcommand)]
pub enum Tokens {
    /// Create a token; it is shown once
    Create(TokenCreateArgs),
    /// List tokens, never their secret parts
    List,
    /// Revoke a token
    Revoke(TokenRevokeArgs),
}

#[derive(Debug, Clone, Args)]
pub struct TokenCreateArgs {
    /// The person or program it is for, in a-z, 0-9, dots, hyphens and underscores
    #[arg(required_unless_present = "join", conflicts_with = "join")]
    pub name: Option<String>,
    /// What it may do
    #[arg(long, value_enum, required_unless_present = "join", conflicts_with = "join")]
    pub role: Option<RoleArg>,
    /// Limit it to this project
    #[arg(short, long, conflicts_with = "join")]
    pub project: Option<Label>,
    /// How long it is valid: 24h, 90d [default: until it is revoked]
    #[arg(long, value_name = "SPAN", value_parser = moment::parse_span, conflicts_with = "join")]
    pub expires: Option<Duration>,
    /// Let one machine join the cluster, and print the command for it
    #[arg(long)]
    pub join: bool,
    /// With --join: the machine becomes a server, which keeps the cluster's state [default: the first three are servers]
    #[arg(long = "server", requires = "join", conflicts_with = "agent")]
    pub as_server: bool,
    /// With --join: the machine becomes an agent, which only runs services
    #[arg(long, requires = "join")]
    pub agent: bool,
    /// With --join: how long the machine has time to join
    #[arg(long, value_name = "SPAN", value_parser = moment::parse_span, requires = "join", default_value = "1h")]
    pub ttl: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// May see everything except the values of secrets
    Viewer,
    /// May change services and secrets
    Deployer,
    /// May do everything
    Admin,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Role {
        match role {
            RoleArg::Viewer => Role::Viewer,
            RoleArg::Deployer => Role::Deployer,
            RoleArg::Admin => Role::Admin,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct TokenRevokeArgs {
    /// Its ID or name, as `orca token list` shows them
    pub id: String,
}

#[derive(Debug, Subcommand)]
pub enum Webhooks {
    /// Create a webhook, and print what the Git host needs to know
    Add(WebhookAddArgs),
    /// List webhooks, and what came of the last push
    List,
    /// Remove a webhook
    Rm(WebhookArgs),
    /// Show what a push would do now
    Test(WebhookTestArgs),
}

#[derive(Debug, Clone, Args)]
pub struct WebhookAddArgs {
    /// `owner/name` on GitHub, or an https:// or ssh:// address
    pub repo: Repo,
    /// The service that a push redeploys; with --infra, what the webhook is called
    #[arg(required_unless_present = "infra")]
    pub service: Option<String>,
    /// Deploy the projects that are in the repository
    #[arg(long)]
    pub infra: bool,
    /// Only pushes to this branch count
    #[arg(long, default_value_t)]
    pub branch: Branch,
    /// With --infra: the directory of the repository that the projects are in [default: its root]
    #[arg(long, value_name = "DIR", requires = "infra")]
    pub path: Option<String>,
    /// With --infra: the secret with which a private repository is read, a token or an SSH key
    #[arg(long, value_name = "SECRET", requires = "infra")]
    pub credential: Option<SecretName>,
    /// What pushes may do
    #[arg(long, value_enum, default_value = "deployer")]
    pub role: RoleArg,
    /// Ask for the secret that deliveries are signed with, instead of creating one
    #[arg(long)]
    pub own_secret: bool,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookArgs {
    /// Its name or ID, as `orca webhooks list` shows it
    pub webhook: String,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookTestArgs {
    /// Its name or ID, as `orca webhooks list` shows it
    pub webhook: String,
    /// Do it, even if the branch has nothing new or was rewritten
    #[arg(long)]
    pub deploy: bool,
}

#[derive(Debug, Subcommand)]
pub enum Certs {
    /// Order a certificate now, after you have fixed what was wrong
    Retry(CertsRetryArgs),
    /// Make this machine accept the cluster's certificates for localhost
    Trust(CertsTrustArgs),
}

#[derive(Debug, Subcommand)]
pub enum Notifications {
    /// Send a test message to every receiver in `[[notify]]` and `[observability]`
    Test,
}

#[derive(Debug, Clone, Args)]
pub struct CertsRetryArgs {
    /// The host, as `orca certs` shows it [default: all whose last order failed]
    pub host: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub struct CertsTrustArgs {
    /// Print the authority's certificate (PEM) and change nothing
    #[arg(long)]
    pub print: bool,
    /// Print the authority that certifies the HTTP API, for `curl --cacert`
    #[arg(long, conflicts_with = "print")]
    pub api: bool,
}

#[derive(Debug, Subcommand)]
pub enum Nodes {
    /// Remove a node: its replicas move to other nodes first
    Rm(NodeRmArgs),
}

#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// The node's name or number, as `orca nodes` shows it
    pub node: String,
}

#[derive(Debug, Clone, Args)]
pub struct DrainArgs {
    /// The node's name or number, as `orca nodes` shows it
    pub node: String,
    /// Also move its volumes to other nodes; their services stop for the final copy
    #[arg(long, conflicts_with = "detach")]
    pub move_volumes: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Clone, Args)]
pub struct RebalanceArgs {
    #[command(flatten)]
    pub wait: Wait,
    /// Show the plan without moving anything
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct NodeRmArgs {
    /// The node's name or number, as `orca nodes` shows it
    pub node: String,
    /// Shut it out at once: for a node that is lost, or not to be trusted
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, Subcommand)]
pub enum DataPlanes {
    /// Show for each node whether the kernel or Orca's process serves exposed ports, and why
    Status,
    /// Remove all that Orca has in a node's kernel; its process serves exposed ports then. Connections that the kernel carried
    /// end, and clients have to connect again
    Off(DataPlaneArgs),
    /// Let a node's kernel serve exposed ports again; connections that exist go on
    On(DataPlaneArgs),
}

#[derive(Debug, Clone, Args)]
pub struct DataPlaneArgs {
    /// The node's name or number, as `orca nodes` shows it [default: this machine, which needs neither a running server nor a
    /// leader, but root]
    pub node: Option<String>,
    /// The data directory of this machine's node [default: that of `orca server`]
    #[arg(long, value_name = "DIR", conflicts_with = "node")]
    pub data_dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Volumes {
    /// List volumes with their node, status and retained copies
    #[command(alias = "list")]
    Ls,
    /// Delete an unused volume or retained copies, or let the services of a missing or lost volume start empty
    Rm(VolumeRmArgs),
    /// Move volumes and their services to another node; the services stop only for the final copy
    Move(VolumeMoveArgs),
}

#[derive(Debug, Clone, Args)]
pub struct VolumeRmArgs {
    /// `volume`, or `project/volume`
    pub volume: String,
    /// Delete only retained copies, and keep the current one
    #[arg(long)]
    pub retained: bool,
    /// Only the retained copies on this node
    #[arg(long, requires = "retained")]
    pub node: Option<String>,
    /// Only the retained copies of this generation
    #[arg(long, value_name = "NUMBER", requires = "retained")]
    pub generation: Option<u32>,
}

#[derive(Debug, Clone, Args)]
pub struct VolumeMoveArgs {
    /// A service or a volume; all volumes of a service, and the services that share them, move together
    #[arg(value_name = "SERVICE_OR_VOLUME")]
    pub name: String,
    /// The name or number of the target node
    #[arg(long, alias = "node", value_name = "NODE")]
    pub to: String,
}

#[derive(Debug, Subcommand)]
pub enum Backups {
    /// Back up the volumes of a service, or all that there are and the cluster's own state
    Create(BackupCreateArgs),
    /// Show what is backed up, when, and whether it can be restored
    List(BackupListArgs),
    /// Replace the volumes of a service by a backup, or write the cluster's own state to a file; a service is stopped for it, and
    /// started again
    Restore(BackupRestoreArgs),
    /// Restore the newest backups on trial, and check the whole repository
    Drill(BackupArgs),
    /// Show the key of the repository, without which no backup can be read
    Key(BackupKeyArgs),
}

#[derive(Debug, Clone, Args)]
pub struct BackupCreateArgs {
    /// Only this service [default: all that have volumes, and the cluster's own state]
    pub service: Option<ServiceArg>,
    /// Skip this volume, as VOLUME or PROJECT/VOLUME; can be repeated
    #[arg(long, value_name = "VOLUME")]
    pub exclude: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Only this service [default: all that have volumes, and the cluster's own state]
    pub service: Option<ServiceArg>,
}

#[derive(Debug, Clone, Args)]
pub struct BackupListArgs {
    /// Only this service, with all its backups
    pub service: Option<ServiceArg>,
    /// Show every backup of every volume
    #[arg(short, long)]
    pub all: bool,
}

#[derive(Debug, Clone, Args)]
pub struct BackupRestoreArgs {
    #[arg(required_unless_present = "state")]
    pub service: Option<ServiceArg>,
    /// Write the cluster's own state to this file instead, and change nothing
    #[arg(long, value_name = "FILE", conflicts_with = "service")]
    pub state: Option<PathBuf>,
    /// Restore on this node, and run the service there [default: the node of its volumes]
    #[arg(long, conflicts_with = "state")]
    pub node: Option<String>,
    /// With --node: also if the old node was not removed; its copy is kept as superseded
    #[arg(long, requires = "node")]
    pub force: bool,
    /// The beginning of its ID, as `orca backup list --all` shows it [default: the newest]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub struct BackupKeyArgs {
    /// Use this key from now on, such as that of a repository of another cluster: from standard input, or a prompt
    #[arg(long)]
    pub set: bool,
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "there is one of it in each process")]
pub enum Snapshots {
    /// Write the cluster's state to a file: services, secrets (sealed), tokens, history
    Save(SnapshotSaveArgs),
    /// Make a server from such a file, in an empty data directory; other machines join it again
    Restore(SnapshotRestoreArgs),
}

#[derive(Debug, Clone, Args)]
pub struct SnapshotRestoreArgs {
    /// The file that `orca snapshot save` wrote, or that comes from a backup
    pub file: PathBuf,
    #[command(flatten)]
    pub server: ServerArgs,
}

#[derive(Debug, Clone, Args)]
pub struct SnapshotSaveArgs {
    /// The file to write
    pub file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Args)]
pub struct EventsArgs {
    /// Show only events of this service
    pub service: Option<ServiceArg>,
    /// Show only events of this project
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Show events from this time on: 10m, 1w, 2026-01-31 (local time), 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Show only the last events, this many
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 50)]
    pub last: u32,
    /// Keep printing new events as they happen
    #[arg(short, long)]
    pub follow: bool,
}

#[derive(Debug, Clone, Args)]
pub struct TopArgs {
    /// Show only this service
    pub service: Option<ServiceArg>,
    /// Print once and exit
    #[arg(long)]
    pub once: bool,
}

#[derive(Debug, Clone, Args)]
pub struct DoctorArgs {
    /// Also check this key file, of a server on this machine
    #[arg(long, value_name = "FILE")]
    pub unseal_key: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Contexts {
    /// Add a cluster; its token comes from standard input, a prompt or $ORCA_TOKEN
    Add(ContextAddArgs),
    /// Use this context from now on
    Use(ContextUseArgs),
    /// List contexts
    List,
}

#[derive(Debug, Clone, Args)]
pub struct ContextAddArgs {
    pub name: String,
    /// The address of any of its nodes; may be given several times
    #[arg(short, long = "address", value_name = "HOST:PORT", required = true)]
    pub addresses: Vec<String>,
    /// A directory with an identity, instead of a token
    #[arg(long, value_name = "DIR")]
    pub identity: Option<PathBuf>,
    /// Add it, but keep using the current context
    #[arg(long)]
    pub keep_current: bool,
    /// Overwrite a context of the same name
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ContextUseArgs {
    pub name: String,
}

#[derive(Debug, Clone, Args)]
pub struct CompletionsArgs {
    pub shell: clap_complete::Shell,
}

/// A service as people name it: alone, with its project, or with a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceArg {
    Bare(Label),
    Full(ServiceName),
    /// All of a project: `shop/`.
    Project(Label),
    Replica {
        project: Option<Label>,
        service: Label,
        replica: ReplicaId,
    },
}

impl FromStr for ServiceArg {
    type Err = String;
    fn from_str(text: &str) -> Result<ServiceArg, String> {
        let label = |part: &str| Label::new(part).map_err(|error| error.to_string());
        let replica = |part: &str| {
            let digits = part.strip_prefix('r')?;
            digits.parse().ok().filter(|_| !digits.starts_with('+')).map(ReplicaId)
        };
        let parts: Vec<&str> = text.split('/').collect();
        match parts.as_slice() {
            [service] => Ok(ServiceArg::Bare(label(service)?)),
            [project, ""] => Ok(ServiceArg::Project(label(project)?)),
            [first, second] => match replica(second) {
                Some(replica) => Ok(ServiceArg::Replica { project: None, service: label(first)?, replica }),
                None => Ok(ServiceArg::Full(ServiceName::new(label(first)?, label(second)?))),
            },
            [project, service, last] => match replica(last) {
                Some(replica) => {
                    Ok(ServiceArg::Replica { project: Some(label(project)?), service: label(service)?, replica })
                }
                None => Err(format!("`{last}` is not a replica; write one such as r12")),
            },
            _ => Err("write `service`, `project/service` or `project/service/r12`".to_owned()),
        }
    }
}

impl fmt::Display for ServiceArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServiceArg::Bare(service) => write!(f, "{service}"),
            ServiceArg::Full(name) => write!(f, "{name}"),
            ServiceArg::Project(project) => write!(f, "{project}/"),
            ServiceArg::Replica { project: Some(project), service, replica } => {
                write!(f, "{project}/{service}/{replica}")
            }
            ServiceArg::Replica { project: None, service, replica } => write!(f, "{service}/{replica}"),
        }
    }
}

impl Command {
    /// Whether it prints data, so that `--json` means something.
    pub fn prints_data(&self) -> bool {
        let command = match self {
            Command::Server(ServerCommand::Server(_) | ServerCommand::Join(_)) => return false,
            Command::Server(ServerCommand::Up(_)) => return true,
            Command::Client(command) => command,
        };
        match command {
            ClientCommand::Exec(_) | ClientCommand::Completions(_) | ClientCommand::Tui => false,
            ClientCommand::Init(_)
            | ClientCommand::Import { .. }
            | ClientCommand::Deploy(_)
            | ClientCommand::Plan(_)
            | ClientCommand::Redeploy(_)
            | ClientCommand::Status(_)
            | ClientCommand::Ps(_)
            | ClientCommand::Ls
            | ClientCommand::Down(_)
            | ClientCommand::Proxy(_)
            | ClientCommand::Logs(_)
            | ClientCommand::Run(_)
            | ClientCommand::Job { .. }
            | ClientCommand::Scale(_)
            | ClientCommand::Stop(_)
            | ClientCommand::Start(_)
            | ClientCommand::Restart(_)
            | ClientCommand::Rm(_)
            | ClientCommand::Promote(_)
            | ClientCommand::Rollback(_)
            | ClientCommand::History(_)
            | ClientCommand::Env { .. }
            | ClientCommand::Secrets { .. }
            | ClientCommand::Token { .. }
            | ClientCommand::Certs { .. }
            | ClientCommand::Webhooks { .. }
            | ClientCommand::Notify { .. }
            | ClientCommand::Events(_)
            | ClientCommand::Nodes
            | ClientCommand::Node { .. }
            | ClientCommand::Drain(_)
            | ClientCommand::Undrain(_)
            | ClientCommand::Rebalance(_)
            | ClientCommand::Volume { .. }
            | ClientCommand::Dataplane { .. }
            | ClientCommand::Backup { .. }
            | ClientCommand::Snapshot { .. }
            | ClientCommand::Top(_)
            | ClientCommand::Why(_)
            | ClientCommand::Ask(_)
            | ClientCommand::Generate(_)
            | ClientCommand::Doctor(_)
            | ClientCommand::Context { .. }
            | ClientCommand::InstallService(_)
            | ClientCommand::Uninstall(_)
            | ClientCommand::Version
            | ClientCommand::Update(_) => true,
        }
    }
}

/// Commands that print no data: `--json` is refused, and not in their help.
const WITHOUT_DATA: [&str; 5] = ["server", "join", "exec", "completions", "tui"];

/// What people type, by command.
const EXAMPLES: &[(&str, &[&str])] = &[
    ("server", &["orca server", "orca server --data-dir /srv/orca --http 0.0.0.0:80 --listen 10.0.0.5:6880"]),
    ("join", &["orca join 10.0.0.5:6880", "orca join 10.0.0.5:6880 --agent --label zone=eu-1"]),
    ("up", &["orca up examples/hello", "orca up --no-follow"]),
    ("init", &["orca init", "orca init web", "orca init postgres --file services/db/service.toml"]),
    (
        "import compose",
        &[
            "orca import compose",
            "orca import compose -f compose.yaml -f compose.prod.yaml",
            "orca import compose --check",
        ],
    ),
    ("deploy", &["orca deploy", "orca deploy api -f services/shop", "orca deploy --prune -y --if-index 4182"]),
    ("plan", &["orca plan", "orca plan --exit-code --json"]),
    ("redeploy", &["orca redeploy api"]),
    ("status", &["orca status", "orca status shop/api", "orca status shop/ -f"]),
    ("ps", &["orca ps", "orca ps api --json"]),
    ("ls", &["orca ls", "orca ls --json"]),
    ("logs", &["orca logs api -f", "orca logs shop/ --since 10m --grep timeout", "orca logs api/r12 -n 100"]),
    ("exec", &["orca exec api -- sh", "orca exec shop/db/r3 -- pg_dump shop"]),
    ("proxy", &["orca proxy db 5432", "orca proxy shop/db 15432:5432"]),
    ("run", &["orca run api -- ./manage.py createsuperuser --noinput"]),
    ("job run", &["orca job run backup", "orca job run shop/report --detach"]),
    ("job ls", &["orca job ls", "orca job ls --json"]),
    ("job logs", &["orca job logs backup", "orca job logs backup --attempt 12"]),
    ("job history", &["orca job history backup", "orca job history shop/api"]),
    ("scale", &["orca scale api 5"]),
    ("stop", &["orca stop api", "orca stop shop/"]),
    ("start", &["orca start api", "orca start shop/"]),
    ("restart", &["orca restart api", "orca restart shop/ --detach"]),
    ("rm", &["orca rm api", "orca rm db --volumes -y", "orca rm shop/ --dry-run"]),
    ("down", &["orca down shop", "orca down shop --volumes --dry-run"]),
    ("promote", &["orca promote api"]),
    ("rollback", &["orca rollback api", "orca rollback api --to v3"]),
    ("history", &["orca history api"]),
    (
        "env create",
        &[
            "orca env create pr-123 --from shop",
            "orca env create pr-123 --from shop --image api=myorg/api:pr-123 --ttl 12h",
        ],
    ),
    ("env list", &["orca env list", "orca env list --json"]),
    ("env rm", &["orca env rm pr-123", "orca env rm pr-123 --from shop -y"]),
    (
        "secrets set",
        &[
            "orca secrets set DB_URL --project shop --restart",
            "orca secrets set API_KEY --file api.key",
            "orca secrets set SMTP_PASSWORD --settings",
        ],
    ),
    ("secrets list", &["orca secrets list", "orca secrets list --project shop"]),
    ("secrets rm", &["orca secrets rm DB_URL --project shop"]),
    ("secrets import", &["orca secrets import .env --project shop"]),
    ("secrets rotate", &["orca secrets rotate", "orca secrets rotate --project shop"]),
    (
        "token create",
        &[
            "orca token create ci --role deployer --project shop --expires 90d",
            "orca token create --join",
            "orca token create --join --agent --ttl 10m",
        ],
    ),
    ("token list", &["orca token list"]),
    ("token revoke", &["orca token revoke abcd2345", "orca token revoke ci"]),
    ("certs", &["orca certs", "orca certs --json"]),
    ("certs retry", &["orca certs retry", "orca certs retry shop.example.com"]),
    ("certs trust", &["orca certs trust", "orca certs trust --print", "orca certs trust --api"]),
    (
        "webhooks add",
        &["orca webhooks add myorg/infra --infra", "orca webhooks add https://git.example.com/shop/api.git shop/api"],
    ),
    ("webhooks list", &["orca webhooks list"]),
    ("webhooks rm", &["orca webhooks rm infra"]),
    ("webhooks test", &["orca webhooks test infra", "orca webhooks test infra --deploy"]),
    ("events", &["orca events", "orca events api --since 1h -f"]),
    ("nodes", &["orca nodes", "orca nodes --json"]),
    ("node rm", &["orca node rm n3", "orca node rm n3 --force -y"]),
    ("drain", &["orca drain n3", "orca drain n3 --timeout 10m", "orca drain n3 --move-volumes"]),
    ("volume ls", &["orca volume ls", "orca volume ls --json"]),
    ("volume rm", &["orca volume rm shop/data", "orca volume rm shop/data --retained --node n1"]),
    ("volume move", &["orca volume move shop/db --to n2"]),
    ("undrain", &["orca undrain n3"]),
    ("rebalance", &["orca rebalance --dry-run", "orca rebalance -y --timeout 10m"]),
    ("dataplane", &["orca dataplane", "orca dataplane --json"]),
    ("dataplane status", &["orca dataplane status"]),
    ("dataplane off", &["orca dataplane off n2", "orca dataplane off"]),
    ("dataplane on", &["orca dataplane on n2", "orca dataplane on"]),
    ("backup create", &["orca backup create", "orca backup create shop/db"]),
    ("backup list", &["orca backup list", "orca backup list db --json"]),
    (
        "backup restore",
        &[
            "orca backup restore db",
            "orca backup restore db --node n2",
            "orca backup restore db --snapshot 1a2b3c4d",
            "orca backup restore --state cluster.orca",
        ],
    ),
    ("backup drill", &["orca backup drill", "orca backup drill db"]),
    ("backup key", &["orca backup key", "orca backup key --set"]),
    ("snapshot save", &["orca snapshot save cluster.orca"]),
    ("snapshot restore", &["orca snapshot restore cluster.orca --listen 10.0.0.5:6880"]),
    ("top", &["orca top", "orca top --once --json"]),
    ("why", &["orca why api", "orca why shop/"]),
    ("ask", &["orca ask", "orca ask why is api down", "orca ask \"what changed since yesterday?\" --no-model"]),
    (
        "generate",
        &[
            "orca generate postgres with a 10 GB volume and a web app on example.com",
            "orca generate redis and two workers --file service.toml",
        ],
    ),
    ("doctor", &["orca doctor"]),
    ("context add", &["orca context add prod --address 10.0.0.5:6880 --address 10.0.0.6:6880"]),
    ("context use", &["orca context use prod"]),
    ("context list", &["orca context list"]),
    (
        "install-service",
        &[
            "orca install-service",
            "orca install-service --open-firewall --leader 10.0.0.5:6880",
            "orca install-service --http 0.0.0.0:8080",
        ],
    ),
    ("uninstall", &["orca uninstall", "orca uninstall --purge"]),
    ("completions", &["orca completions bash"]),
    ("notify test", &["orca notify test"]),
    ("version", &["orca version"]),
    ("tui", &["orca tui", "orca tui --context production"]),
    ("update", &["orca update --check", "orca update --check --from https://releases.example.com/orca --key orca.pub"]),
];

/// How a command can end, besides what every command can.
fn exits(path: &str) -> Vec<Exit> {
    let mut exits = vec![Exit::Done, Exit::General, Exit::Input];
    let asks = [Exit::Unauthorised, Exit::Unreachable];
    let names = [Exit::NotFound];
    let changes = [Exit::Conflict, Exit::TimedOut, Exit::NoQuorum];
    let rolls = [Exit::RolledBack, Exit::Degraded];
    match path {
        "init" | "completions" | "version" | "server" | "doctor" => {}
        "generate" => exits.extend(asks),
        "import compose" => exits.push(Exit::Changes),
        "install-service" | "join" | "tui" => exits.extend(asks),
        "uninstall" => exits.extend([Exit::Unauthorised, Exit::NotFound]),
        "context add" => exits.extend(asks.into_iter().chain([Exit::Conflict])),
        "rebalance" => exits.extend(asks.into_iter().chain(changes)),
        "secrets set" => exits.extend(asks.iter().chain(&names).chain(&changes).chain(&rolls).copied()),
        "context use" | "context list" => exits.extend(names),
        "plan" => exits.extend(asks.iter().chain(&names).copied().chain([Exit::Changes, Exit::Conflict])),
        "deploy" | "volume move" | "env create" | "up" | "redeploy" | "restart" | "scale" | "rollback" | "promote"
        | "start" => {
            exits.extend(asks.iter().chain(&names).chain(&changes).chain(&rolls).copied());
        }
        "stop" | "rm" | "env rm" | "down" | "run" | "job run" | "secrets rm" | "secrets import" | "secrets rotate"
        | "token create" | "token revoke" | "webhooks add" | "webhooks rm" | "webhooks test" | "certs retry"
        | "volume rm" | "drain" | "undrain" | "node rm" | "dataplane off" | "dataplane on" | "backup create"
        | "backup restore" | "backup drill" | "backup key" => {
            exits.extend(asks.iter().chain(&names).chain(&changes).copied())
        }
        _ => exits.extend(asks.iter().chain(&names).copied()),
    }
    exits.push(Exit::Interrupted);
    exits.sort();
    exits
}

/// The tree, with examples and exit codes under the help of every leaf.
pub fn command() -> clap::Command {
    complete_help(Cli::command().after_help(ENVIRONMENT), "")
}

const ENVIRONMENT: &str = "Environment:
  ORCA_CONTEXT     the file with the contexts, instead of ~/.config/orca/contexts.toml
  ORCA_ADDRESS     HOST:PORT of a server, instead of a context's
  ORCA_TOKEN       a token, instead of a context's
  ORCA_UNSEAL_KEY  for a server: the unseal key, instead of a file
  ORCA_ACME_ROOT   for a server: a PEM file with the authority that certifies your own ACME server
  ORCA_LOG         what is logged, such as debug or info,orca_control=trace
  DOCKER_HOST      the Docker engine's socket, unix:///var/run/docker.sock unless it is set
  NO_COLOR         no colours";

fn complete_help(command: clap::Command, path: &str) -> clap::Command {
    let names: Vec<String> = command.get_subcommands().map(|leaf| leaf.get_name().to_owned()).collect();
    // One that others are below may do something by itself.
    let command = if examples(path).is_empty() { command } else { command.after_help(after_help(path)) };
    if names.is_empty() {
        return if WITHOUT_DATA.contains(&path) { hide_json(command) } else { command };
    }
    names.into_iter().fold(command, |command, name| {
        let below = if path.is_empty() { name.clone() } else { format!("{path} {name}") };
        command.mut_subcommand(name, |leaf| complete_help(leaf, &below))
    })
}

/// An argument of its own in the place of the one that every command inherits, which cannot be hidden for one of them.
fn hide_json(command: clap::Command) -> clap::Command {
    let refused =
        clap::Arg::new("json").long("json").action(ArgAction::SetTrue).help("Refused: there is no data to print");
    command.arg(refused.hide(true))
}

fn after_help(path: &str) -> String {
    let mut text = String::from("Examples:\n");
    for example in examples(path) {
        text.push_str(&format!("  {example}\n"));
    }
    text.push_str("\nExit codes:\n");
    for exit in exits(path) {
        text.push_str(&format!("  {:>3}  {}\n", exit.code(), exit.meaning()));
    }
    if matches!(path, "exec" | "run" | "job run") {
        text.push_str("  else the command's own\n");
    }
    text
}

fn examples(path: &str) -> &'static [&'static str] {
    EXAMPLES.iter().find(|(command, _)| *command == path).map_or(&[], |(_, examples)| examples)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches as _;

    fn leaves(command: &clap::Command, path: &str, found: &mut Vec<(String, clap::Command)>) {
        if command.get_subcommands().next().is_none() || !examples(path).is_empty() {
            found.push((path.to_owned(), command.clone()));
        }
        for below in command.get_subcommands() {
            let path =
                if path.is_empty() { below.get_name().to_owned() } else { format!("{path} {}", below.get_name()) };
            leaves(below, &path, found);
        }
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        let matches = command().try_get_matches_from(line.split_whitespace())?;
        Cli::from_arg_matches(&matches)
    }

    #[test]
    fn every_leaf_has_a_sentence_examples_that_parse_its_exit_codes_and_json_where_it_prints_data() {
        let mut tree = command();
        tree.build();
        let mut found = Vec::new();
        leaves(&tree, "", &mut found);
        assert!(found.len() >= EXAMPLES.len());
        for (path, mut leaf) in found {
            assert!(leaf.get_about().is_some(), "{path} has no sentence");
            let help = leaf.render_long_help().to_string();
            assert!(help.contains("Exit codes:") && help.contains("    0  done"), "{path} does not say its exit codes");
            assert_eq!(help.contains("--json"), !WITHOUT_DATA.contains(&path.as_str()), "{path}: {help}");
            assert!(!examples(&path).is_empty(), "{path} has no example");
            for example in examples(&path) {
                let parsed = parse(example).unwrap_or_else(|error| panic!("{example}: {error}"));
                let with_json = match example.split_once(" -- ") {
                    Some((before, after)) => format!("{before} --json -- {after}"),
                    None if example.contains("--json") => (*example).to_owned(),
                    None => format!("{example} --json"),
                };
                assert!(parse(&with_json).is_ok_and(|cli| cli.global.json), "{path} does not know --json");
                assert_eq!(parsed.command.prints_data(), !WITHOUT_DATA.contains(&path.as_str()), "{path}");
            }
            for argument in leaf.get_arguments().filter(|argument| !argument.is_positional()) {
                assert!(argument.get_help().is_some(), "{path} {} has no help", argument.get_id());
            }
        }
    }

    #[test]
    fn the_tree_is_sound() {
        command().debug_assert();
    }

    #[test]
    fn services_are_named_alone_with_their_project_or_with_a_replica() {
        let named = |text: &str| text.parse::<ServiceArg>().map(|arg| arg.to_string());
        for text in ["api", "shop/api", "api/r12", "shop/api/r12", "shop/"] {
            assert_eq!(named(text).as_deref(), Ok(text));
        }
        assert!(matches!("api/r12".parse(), Ok(ServiceArg::Replica { project: None, .. })));
        assert!(matches!("shop/rest".parse(), Ok(ServiceArg::Full(_))));
        assert!(matches!("shop/".parse(), Ok(ServiceArg::Project(_))));
        for text in ["", "/", "a/b/c", "a/b/c/d", "Api", "A/", "a//"] {
            assert!(text.parse::<ServiceArg>().is_err(), "{text}");
        }
    }

    /// All commands that the texts of our crates name: after a backtick, a colon or a bracket, so that prose about Orca
    /// is not taken for one.
    fn named(text: &str) -> Vec<&str> {
        let begins = ["`orca ", ": orca ", "(orca "];
        let at = begins.iter().flat_map(|begin| text.match_indices(begin).map(|(at, begin)| at + begin.len()));
        at.map(|at| {
            let rest = &text[at..];
            let end = rest.find(['`', '"', '\n', ')', ';', ',', '\\']).unwrap_or(rest.len());
            rest[..end].trim_end_matches(['.', ':'])
        })
        .collect()
    }

    /// What about these words is no command, or no flag of it.
    fn unknown(all: &clap::Command, words: &str) -> Option<String> {
        let mut command = all.clone();
        let mut globals: Vec<clap::Arg> = all.get_arguments().cloned().collect();
        let mut words = words.split_whitespace();
        let mut path = "orca".to_owned();
        for word in words.by_ref() {
            if word == "--" {
                break;
            }
            if let Some(flag) = word.strip_prefix("--") {
                let flag = flag.split(['=', '{']).next().unwrap_or_default();
                let is_known =
                    |arg: &clap::Arg| arg.get_long_and_visible_aliases().is_some_and(|all| all.contains(&flag));
                let own = command.get_arguments().chain(&globals).any(is_known);
                if !own && !flag.is_empty() && flag != "help" {
                    return Some(format!("`{path}` has no --{flag}"));
                }
                continue;
            }
            if let Some(flag) = word.strip_prefix('-') {
                let own = command.get_arguments().chain(&globals).any(|arg| arg.get_short() == flag.chars().next());
                if !own {
                    return Some(format!("`{path}` has no -{flag}"));
                }
                continue;
            }
            match command.find_subcommand(word).cloned() {
                Some(below) => {
                    path = format!("{path} {word}");
                    globals.extend(below.get_arguments().filter(|arg| arg.is_global_set()).cloned());
                    command = below;
                }
                None if command.has_subcommands() => return Some(format!("`{path}` has no `{word}`")),
                None => {}
            }
        }
        None
    }

    #[test]
    fn every_command_that_a_message_names_exists() {
        use clap::CommandFactory as _;
        let all = Cli::command();
        assert_eq!(unknown(&all, "token frob").unwrap(), "`orca token` has no `frob`");
        assert_eq!(unknown(&all, "deploy --frob").unwrap(), "`orca deploy` has no --frob");
        let mut unread = Vec::new();
        for part in ["cluster", "wire", "compose", "control", "agent", "dataplane", "orca"] {
            unread.push(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(part).join("src"));
        }
        let (mut count, mut wrong) = (0, Vec::new());
        while let Some(path) = unread.pop() {
            if path.is_dir() {
                unread.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            // Tests invent commands, and one file is about the commands of others.
            let text = text.split("#[cfg(test)]").next().unwrap_or_default();
            if path.file_name().is_some_and(|name| name == "tests.rs" || name == "mistake.rs") {
                continue;
            }
            for words in named(text) {
                count += 1;
                if let Some(what) = unknown(&all, words) {
                    wrong.push(format!("{}: {what}: `orca {words}`", path.display()));
                }
            }
        }
        assert!(count > 100, "{count} commands were found");
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
