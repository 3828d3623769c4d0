//! `node add`: installs Orca on machines over SSH. It inspects all hosts, plans the missing steps, and changes nothing
//! until the plan is confirmed. No progress is stored: after a failure, the same command plans the remaining steps.
//!
//! Docker and the binary are installed on all hosts concurrently, before any of them joins, so the most likely failures leave the
//! cluster unchanged. Hosts join one at a time, and each must report to the leader before the next one starts.

mod acme;
mod addresses;
pub mod arguments;
pub(crate) mod binary;
pub(crate) mod cluster;
pub(crate) mod engine_check;
pub(crate) mod facts;
pub mod live_restore;
pub(crate) mod plan;
pub(crate) mod ssh;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::{SortedMap, SortedSet, StableSort as _};
use orca_model::spec::Settings;
use orca_model::state::NodeRole;
use orca_model::status::NodeStatus;
use serde::Serialize;

use self::arguments::{NodeAddArgs, SetupArgs};
use self::binary::{OWN_VERSION, Payload};
use self::cluster::{Cluster, not_joinable_failure, retry};
use self::facts::{HostInfo, Member};
use self::live_restore::LiveRestoreStep;
use self::plan::{CONTROL_PORT, ClusterView, DockerStep, Host, HostPlan, Membership, REMOVE_NODE_STEP};
use self::ssh::{Reply, Ssh};
use crate::commands::exit_success;
use crate::commands::wait::with_progress;
use crate::context::ClientEnvironment;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::ssh::{Destination, SshOptions, SshRoute};
use crate::time;

/// The default time for a started node to report. It normally takes a few seconds.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const UNOPTIMIZED_WARNING: &str = "the binary to copy is an unoptimized development build, which is too slow \
    for a server; build one with `cargo install --locked --path orca`, and run that or pass it with --binary";

/// The payload for each architecture.
pub(crate) type Payloads = SortedMap<String, Payload>;

/// A host with its connection and its confirmed plan.
pub(crate) struct Machine {
    pub host: Host,
    pub ssh: Ssh,
    pub plan: HostPlan,
}

#[derive(Serialize)]
struct PlanReport<'a> {
    /// Absent for a new cluster, and for one that has not responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<&'a str>,
    hosts: Vec<PlannedHost<'a>>,
}

#[derive(Serialize)]
struct PlannedHost<'a> {
    host: String,
    architecture: &'a str,
    steps: Vec<String>,
    warnings: &'a [String],
}

#[derive(Serialize)]
struct AddReport {
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    nodes: Vec<AddedNode>,
}

#[derive(Serialize)]
struct AddedNode {
    host: String,
    name: String,
    role: NodeRole,
    witness: bool,
    changed: bool,
}

/// `contains_server` is false for the client-only binary, which cannot be installed on a node.
pub async fn run(
    mut args: NodeAddArgs,
    contains_server: bool,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let mut settings = acme::requested_settings(&args)?;
    let (hosts, connections) = Box::pin(connect(&args.hosts, &args.setup.ssh, output)).await?;
    let existing = plan::existing_cluster(&hosts)?;
    let (cluster, view) = Box::pin(Cluster::find(global, args.new_cluster, existing)).await?;
    plan::check(&hosts, view.as_ref(), &args)?;
    if cluster.is_none() && existing.is_some() && !hosts.iter().any(is_server) {
        return Err(no_server_failure());
    }

    let payloads = Box::pin(load_binaries(&hosts, cluster.as_ref().zip(view.as_ref()), &args, contains_server)).await?;

    // A script that repeats the command for finished nodes needs no confirmation, so the offer must not require one.
    args.setup.no_live_restore |= !(output.is_interactive || output.assume_yes || args.dry_run);
    let mut plans = plan_hosts(&hosts, view.as_ref(), &payloads, &args);
    show_plan(&hosts, &plans, view.as_ref(), args.dry_run, output);
    warn_if_unoptimized(&hosts, &plans, &payloads, output);
    if args.dry_run {
        return exit_success();
    }

    if plans.iter().any(|plan| !plan.steps().is_empty()) {
        args.setup.no_docker |=
            !confirm_optional_step("Set up Docker", |plan| !plan.docker.is_empty(), &hosts, &plans, output)?;
        let is_offer_declined = !args.setup.no_docker
            && !confirm_optional_step(live_restore::QUESTION, offers_live_restore, &hosts, &plans, output)?;
        args.setup.no_firewall |=
            !confirm_optional_step("Open the firewall", |plan| plan.firewall.is_some(), &hosts, &plans, output)?;
        plans = plan_hosts(&hosts, view.as_ref(), &payloads, &args);
        for plan in plans.iter_mut().filter(|plan| is_offer_declined && offers_live_restore(plan)) {
            plan.live_restore = None;
        }
    }

    let is_new = plans.iter().any(|plan| plan.membership == Membership::Bootstrap);
    if is_new && settings.is_none() && output.is_interactive && !output.assume_yes {
        settings = acme::prompt(output);
    }

    for (host, plan) in hosts.iter().zip(&plans) {
        plan.warnings.iter().for_each(|warning| output.warn(&format!("{}: {warning}", host.destination)));
    }
    if plans.iter().any(|plan| !plan.steps().is_empty()) {
        output.confirm("Apply the plan?")?;
    }

    let machines = hosts.into_iter().zip(connections).zip(plans).map(|((host, ssh), plan)| Machine { host, ssh, plan });
    let mut machines: Vec<Machine> = machines.collect();
    let report = Box::pin(apply(&mut machines, cluster, &payloads, settings.as_ref(), &args, global, output))
        .await
        .map_err(|failure| failure.with_fix(acme::retry_hint(&args, settings.as_ref())))?;
    show_result(&report, output);
    exit_success()
}

pub(crate) fn plan_hosts(
    hosts: &[Host],
    cluster: Option<&ClusterView>,
    payloads: &Payloads,
    args: &NodeAddArgs,
) -> Vec<HostPlan> {
    let plans = hosts.iter().enumerate().map(|(index, host)| {
        let checksum = payloads.get(&host.facts.architecture).map(|payload| payload.checksum.as_str());
        plan::host_plan(hosts, index, cluster, checksum, args)
    });
    plans.collect()
}

/// Connects to one host at a time, because `ssh` and sudo may prompt. Reports all hosts that fail.
pub(crate) async fn connect(
    destinations: &[Destination],
    options: &SshOptions,
    output: &Output,
) -> Result<(Vec<Host>, Vec<Ssh>), Failure> {
    let mut hosts = Vec::new();
    let mut connections = Vec::new();
    let mut failures = Vec::new();
    for destination in destinations {
        show_progress(output, destination, "check the host");
        let connected = async {
            let ssh = Ssh::connect(destination, options, output.is_interactive).await?;
            let facts = inspect(&ssh, destination).await?;
            Ok::<_, Failure>((ssh, facts))
        };
        match Box::pin(connected).await {
            Ok((ssh, facts)) => {
                hosts.push(Host { destination: destination.clone(), facts });
                connections.push(ssh);
            }
            Err(failure) => failures.push(failure),
        }
    }
    Failure::combine(failures).map_or(Ok((hosts, connections)), Err)
}

async fn inspect(ssh: &Ssh, destination: &Destination) -> Result<HostInfo, Failure> {
    let reply = ssh.query("run the checks", &["inspect"], b"").await?;
    HostInfo::parse(&reply.stdout, time::now()).map_err(|error| {
        Failure::general(format!("cannot determine the state of {destination}")).with_cause(error.to_string())
    })
}

pub(crate) async fn load_binaries(
    hosts: &[Host],
    cluster: Option<(&Cluster, &ClusterView)>,
    args: &NodeAddArgs,
    contains_server: bool,
) -> Result<Payloads, Failure> {
    let architectures: SortedSet<&str> =
        hosts.iter().filter(|host| host.needs_binary()).map(|host| host.facts.architecture.as_str()).collect();
    let (version, settings) = match cluster {
        // An error is ignored: the settings only provide a default for --from.
        Some((cluster, view)) => (view.version.as_str(), cluster.fetch_update_settings().await.ok().flatten()),
        None => {
            let mut nodes = hosts.iter().filter(|host| !host.needs_binary());
            (nodes.find_map(|host| host.facts.orca.version.as_deref()).unwrap_or(OWN_VERSION), None)
        }
    };
    binary::load(architectures, version, &args.setup, settings, contains_server).await
}

pub(crate) fn warn_if_unoptimized(hosts: &[Host], plans: &[HostPlan], payloads: &Payloads, output: &Output) {
    let receivers = hosts.iter().zip(plans).filter(|(_, plan)| plan.copies_binary);
    let architectures: SortedSet<&String> = receivers.map(|(host, _)| &host.facts.architecture).collect();

    if architectures.into_iter().filter_map(|architecture| payloads.get(architecture)).any(Payload::is_unoptimized) {
        output.warn(UNOPTIMIZED_WARNING);
    }
}

fn offers_live_restore(plan: &HostPlan) -> bool {
    plan.live_restore == Some(LiveRestoreStep::ExistingEngine)
}

/// Prompts for an optional step if a host needs it, and returns false if the user declines.
fn confirm_optional_step(
    step: &str,
    is_needed: fn(&HostPlan) -> bool,
    hosts: &[Host],
    plans: &[HostPlan],
    output: &Output,
) -> Result<bool, Failure> {
    let affected = hosts.iter().zip(plans).filter(|(_, plan)| is_needed(plan));
    let names: Vec<String> = affected.map(|(host, _)| host.destination.to_string()).collect();
    if names.is_empty() {
        return Ok(true);
    }
    match output.confirm(&format!("{step} on {}?", names.join(", "))) {
        Ok(()) => Ok(true),
        Err(_) if output.is_interactive => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Performs the planned steps on all machines. Without a `cluster`, it also saves a context for their cluster.
async fn apply(
    machines: &mut [Machine],
    cluster: Option<Cluster>,
    payloads: &Payloads,
    settings: Option<&Settings>,
    args: &NodeAddArgs,
    global: &GlobalOptions,
    output: &Output,
) -> Result<AddReport, Failure> {
    let timeout = global.timeout.unwrap_or(READY_TIMEOUT);
    install_programs(machines, payloads, output).await?;

    for machine in machines.iter_mut().filter(|machine| machine.plan.membership != Membership::Join) {
        machine.install_service(None, output).await?;
        machine.start(output).await?;
    }

    let mut cluster = match cluster {
        Some(cluster) => cluster,
        None => Box::pin(save_context(machines, global.context.as_deref(), args, timeout)).await?,
    };
    Box::pin(fall_back_to_ssh(&mut cluster, machines, &args.setup, output)).await?;
    let view = retry(timeout, Failure::is_transient, || cluster.view()).await;
    let view = view.map_err(|failure| {
        failure.with_fix("this machine must reach UDP port 6880 of a server; check the provider's firewall too")
    })?;

    // The cluster may not have responded before its hosts were started.
    let hosts: Vec<Host> = machines.iter().map(|machine| machine.host.clone()).collect();
    plan::check(&hosts, Some(&view), args)?;
    // ACME is enabled before the joins, because a repeated command does not prompt for the e-mail address again.
    if let Some(settings) = settings {
        retry(timeout, Failure::is_transient, || acme::enable(&cluster, settings, output)).await?;
    }

    let mut nodes = Vec::new();
    // Existing nodes come first, because the cluster may need their votes.
    machines.stable_sort_by_key(|machine| machine.plan.membership == Membership::Join);
    for machine in machines {
        let NodeStatus { name, role, witness, .. } = Box::pin(machine.become_node(&cluster, timeout, output)).await?;

        let host = machine.host.destination.to_string();
        let changed = !machine.plan.steps().is_empty();
        nodes.push(AddedNode { host, name, role, witness, changed });
    }
    Ok(AddReport { cluster: view.name, context: cluster.context().map(str::to_owned), nodes })
}

/// Prepares all machines concurrently. A failure does not interrupt the package manager of another machine.
pub(crate) async fn install_programs(
    machines: &[Machine],
    payloads: &Payloads,
    output: &Output,
) -> Result<(), Failure> {
    let results = join_all(machines.iter().map(|machine| Box::pin(machine.install_programs(payloads, output)))).await;
    Failure::combine(results.into_iter().filter_map(Result::err)).map_or(Ok(()), Err)
}

/// Lets the context connect through the servers among `machines` if UDP does not reach the cluster.
pub(crate) async fn fall_back_to_ssh(
    cluster: &mut Cluster,
    machines: &[Machine],
    setup: &SetupArgs,
    output: &Output,
) -> Result<(), Failure> {
    let servers = machines.iter().filter(|machine| is_server(&machine.host));
    let route = SshRoute::new(servers.map(|machine| machine.host.destination.clone()).collect(), setup.ssh.clone());
    if cluster.fall_back_to_ssh(route).await? {
        output.warn("this machine cannot reach the cluster's UDP port, so the context connects through SSH");
    }
    Ok(())
}

/// Creates an admin token on one of the servers, and saves it as the current context.
async fn save_context(
    machines: &[Machine],
    name: Option<&str>,
    args: &NodeAddArgs,
    timeout: Duration,
) -> Result<Cluster, Failure> {
    let server = machines.iter().find(|machine| is_server(&machine.host)).ok_or_else(no_server_failure)?;
    let addresses = server.control_addresses(&args.setup).await;
    let id = server.member()?.cluster;
    Cluster::save_context(&server.ssh, server.host.program(), id, name, addresses, true, timeout).await
}

impl Machine {
    /// Announces a step, and runs it on the host.
    async fn run_step(
        &self,
        step: &str,
        command: &[impl AsRef<str>],
        data: &[u8],
        output: &Output,
    ) -> Result<Reply, Failure> {
        let destination = &self.host.destination;
        show_progress(output, destination, step);
        Box::pin(with_progress(output, &format!("{destination}: {step}"), self.ssh.call(step, command, data))).await
    }

    /// Installs Docker, git and the binary.
    async fn install_programs(&self, payloads: &Payloads, output: &Output) -> Result<(), Failure> {
        self.install_docker(output).await?;
        if self.plan.checks_engine {
            Box::pin(engine_check::check_host(&self.ssh, &self.host.destination, output)).await?;
        }
        if self.plan.live_restore.is_some() {
            show_progress(output, &self.host.destination, live_restore::STEP);
            Box::pin(live_restore::enable_on_host(&self.ssh, &self.host.destination, output)).await;
        }
        self.install_git(output).await;
        self.copy_binary(payloads, output).await
    }

    /// The addresses at which the CLI may reach the server on this machine.
    pub async fn control_addresses(&self, setup: &SetupArgs) -> Vec<String> {
        let facts = &self.host.facts;
        let node_address = setup.network.and_then(|network| facts.address_in(network)).or(facts.default_address);
        let node_address =
            node_address.map(|address| SocketAddr::new(address, facts.orca.port.unwrap_or(CONTROL_PORT)).to_string());

        let mut addresses: Vec<String> = self.public_address().await.into_iter().chain(node_address).collect();
        addresses.dedup();
        addresses
    }

    /// Joins the cluster if necessary, waits until the node has reported, and adds a server to the context.
    pub async fn become_node(
        &mut self,
        cluster: &Cluster,
        timeout: Duration,
        output: &Output,
    ) -> Result<NodeStatus, Failure> {
        if self.plan.membership == Membership::Join {
            Box::pin(self.join(cluster, output)).await?;
        }
        let step = format!("{}: wait until the node reports", self.host.destination);
        let node = Box::pin(with_progress(output, &step, self.wait_until_ready(cluster, timeout))).await?;

        // The addresses that servers advertise may be private, so the context also gets those that SSH uses.
        if let Some(context) = cluster.context().filter(|_| node.role == NodeRole::Server) {
            let file = ClientEnvironment::read().file()?;
            file.add_ssh_host(context, &self.host.destination)?;
            if let Some(address) = self.public_address().await {
                file.add_address(context, address)?;
            }
        }
        Ok(node)
    }

    async fn install_docker(&self, output: &Output) -> Result<(), Failure> {
        for step in &self.plan.docker {
            let command = match step {
                DockerStep::Install(family) => vec!["install_packages", family.script_name(), "engine"],
                DockerStep::Start => vec!["start_docker"],
                DockerStep::InstallBuildx(family) => vec!["install_packages", family.script_name(), "buildx"],
            };
            // Without buildx, the node still runs containers. The check below reports it.
            if let Err(failure) = self.run_step(step.description(), &command, b"", output).await
                && !matches!(step, DockerStep::InstallBuildx(_))
            {
                return Err(failure.with_fix("correct the cause, install Docker manually, or pass --no-docker"));
            }
        }

        let destination = &self.host.destination;
        if self.plan.docker.is_empty() {
            return Ok(());
        }

        let facts = inspect(&self.ssh, destination).await?;
        // The plan has the warning for an engine that was running.
        if let Some(warning) = facts.old_engine_warning().filter(|_| self.host.facts.engine_version.is_none()) {
            output.warn(&format!("{destination}: {warning}"));
        }
        if !facts.can_build {
            output.warn(&format!(
                "{destination}: buildx was not installed, so the node cannot build images; see \
                 /var/log/orca-docker-install.log on that host"
            ));
        }
        Ok(())
    }

    /// A failure is only a warning, because a server without git still runs services.
    async fn install_git(&self, output: &Output) {
        let Some(family) = self.plan.git else { return };
        let destination = &self.host.destination;

        let command = ["install_packages", family.script_name(), "git"];
        if self.run_step(plan::INSTALL_GIT_STEP, &command, b"", output).await.is_err() {
            let warning = plan::GIT_WARNING;
            output.warn(&format!("{destination}: {warning}; see /var/log/orca-docker-install.log on that host"));
        }
    }

    async fn copy_binary(&self, payloads: &Payloads, output: &Output) -> Result<(), Failure> {
        let payload = payloads.get(&self.host.facts.architecture).filter(|_| self.plan.copies_binary);
        let Some(Payload { bytes, checksum, path_in_archive }) = payload else { return Ok(()) };
        let step = format!("copy the binary ({})", output.size(bytes.len() as u64));
        let command: Vec<&str> =
            ["install_binary", checksum.as_str()].into_iter().chain(path_in_archive.as_deref()).collect();
        self.run_step(&step, &command, bytes, output).await.map(drop).map_err(|failure| {
            failure.with_fix("if the host lacks a library or has an older glibc, use --binary FILE or --from URL")
        })
    }

    /// `join` is the address of a server and a join token.
    pub async fn install_service(&self, join: Option<(&str, &str)>, output: &Output) -> Result<(), Failure> {
        let Some(mut command) = self.plan.install_command.clone() else { return Ok(()) };
        let action = if join.is_some() { "join the cluster" } else { "install the service" };
        let (leader, token) = join.unzip();
        command.extend(leader.map(|leader| format!("--leader={leader}")));
        let reply = self.run_step(action, &command, token.unwrap_or_default().as_bytes(), output).await?;
        for line in reply.stderr {
            output.warn(&format!("{}: {}", self.host.destination, line.trim_start_matches("warning: ")));
        }
        Ok(())
    }

    /// Starts the service, and reads the identity that the host has now.
    pub async fn start(&mut self, output: &Output) -> Result<(), Failure> {
        if !self.plan.starts_orca {
            return Ok(());
        }
        let destination = &self.host.destination;
        self.run_step("start Orca", &["start_orca"], b"", output).await?;
        if self.plan.membership == Membership::Bootstrap {
            output.warn(&format!(
                "keep a copy of /etc/orca/unseal.key from {destination}: without it, a snapshot's secrets cannot be \
                 decrypted. Backups need the recovery file, which is saved when you set them up"
            ));
        }
        self.host.facts = inspect(&self.ssh, destination).await?;
        Ok(())
    }

    async fn join(&mut self, cluster: &Cluster, output: &Output) -> Result<(), Failure> {
        let view = cluster.view().await?;
        let leader = view.address.as_deref().ok_or_else(|| not_joinable_failure(&view))?;
        if self.host.has_incomplete_join(&view) {
            show_progress(output, &self.host.destination, REMOVE_NODE_STEP);
            cluster.remove(self.host.node_name()).await?;
        }

        // The host receives the token, and must not be able to choose a role with more access.
        let is_agent = self.plan.install_command.iter().flatten().any(|argument| argument == "--agent");
        let token = cluster.join_token(is_agent.then_some(NodeRole::Agent)).await?;
        self.install_service(Some((leader, token.as_str())), output).await.map_err(|failure| {
            failure.with_fix(format!(
                "if {leader} did not respond, allow UDP ports 6880 to 6885 between the nodes in the provider's \
                 firewall, and check --network; servers behind NAT need --advertise"
            ))
        })?;
        self.start(output).await
    }

    async fn wait_until_ready(&self, cluster: &Cluster, timeout: Duration) -> Result<NodeStatus, Failure> {
        let node = self.member()?.node;
        let destination = &self.host.destination;
        retry(timeout, Failure::is_transient, || cluster.ready_node(node)).await.map_err(|failure| {
            failure.with_cause(format!("`journalctl -u orca` on {destination} shows the log of the node"))
        })
    }

    fn member(&self) -> Result<Member, Failure> {
        self.host.facts.orca.member.ok_or_else(|| {
            Failure::general(format!("Orca has started on {}, but has no node identity", self.host.destination))
                .with_fix("check `journalctl -u orca` on that host")
        })
    }

    /// The control plane's port on the address that SSH connects to. There is none behind a forwarded local port, or
    /// for a name that only a jump host resolves.
    async fn public_address(&self) -> Option<String> {
        let host = self.ssh.host_name().await;
        let port = self.host.facts.orca.port.unwrap_or(CONTROL_PORT);
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut resolved = tokio::net::lookup_host(address.clone()).await.ok()?;
        resolved.any(|resolved_address| !resolved_address.ip().is_loopback()).then_some(address)
    }
}

pub(crate) fn is_server(host: &Host) -> bool {
    host.facts.orca.member.is_some_and(|member| member.is_server)
}

fn no_server_failure() -> Failure {
    Failure::new(Exit::Unauthorised, "there is no context for the cluster that these hosts belong to")
        .with_cause("only a server can create a token, and none of the hosts is a server")
        .with_fix("also list one of its servers, or select its context with --context")
}

pub(crate) fn show_progress(output: &Output, destination: &Destination, step: &str) {
    output.print_notice(&Text::styled(TextStyle::Dim, format!("{destination}: {step}")));
}

pub(crate) fn show_plan(
    hosts: &[Host],
    plans: &[HostPlan],
    cluster: Option<&ClusterView>,
    is_dry_run: bool,
    output: &Output,
) {
    let planned = hosts.iter().zip(plans).map(|(host, plan)| PlannedHost {
        host: host.destination.to_string(),
        architecture: &host.facts.architecture,
        steps: plan.steps(),
        warnings: &plan.warnings,
    });
    let report = PlanReport { cluster: cluster.map(|view| view.name.as_str()), hosts: planned.collect() };
    if is_dry_run && output.json {
        return output.print_json("node_plan", &report);
    }

    let mut text = report.cluster.map_or_else(|| "Plan:\n".to_owned(), |name| format!("Plan for cluster `{name}`:\n"));
    for PlannedHost { host, architecture, steps, warnings } in &report.hosts {
        let note = if steps.is_empty() { ": nothing to change" } else { "" };
        text.push_str(&format!("  {host} ({architecture}){note}\n"));
        text.extend(steps.iter().map(|step| format!("    {step}\n")));
        text.extend(warnings.iter().filter(|_| is_dry_run).map(|warning| format!("    warning: {warning}\n")));
    }

    if is_dry_run {
        output.print(&text);
    } else if (output.is_interactive && !output.assume_yes) || (!output.quiet && !output.json) {
        output.print_to_stderr(&text);
    }
}

fn show_result(report: &AddReport, output: &Output) {
    if output.json {
        return output.print_json("node_add", report);
    }
    let columns = ["NODE", "ROLE", "HOST", "STATE"].map(left);
    let rows = report.nodes.iter().map(node_row).collect();
    output.print_lines(&Table::new(&output.screen(time::now()), 0, &columns, rows).into_lines());
    let context = report.context.as_ref().map(|name| format!(" (context `{name}`)")).unwrap_or_default();
    output.print(&format!("These machines are nodes of cluster `{}`{context}.\n", report.cluster));
}

fn node_row(node: &AddedNode) -> Vec<Text> {
    let role = match node.role {
        NodeRole::Server if node.witness => "witness",
        NodeRole::Server => "server",
        NodeRole::Agent => "agent",
    };
    let state = if node.changed { "ready" } else { "unchanged" };
    let name = Text::styled(TextStyle::Bold, node.name.clone());
    vec![name, Text::plain(role), Text::styled(TextStyle::Dim, node.host.clone()), Text::plain(state)]
}
