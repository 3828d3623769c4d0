//! Restores the first server of a recovery, and joins the other machines.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use orca_model::collections::StableSort as _;
use orca_model::state::NodeRole;
use orca_wire::message::recovery::RecoveryFile;
use zeroize::Zeroizing;

use super::BackupRecoverArgs;
use super::plan::Assignment;
use crate::commands::node::add::arguments::NodeAddArgs;
use crate::commands::node::add::cluster::{Cluster, context_name, retry};
use crate::commands::node::add::plan::{self, CONTROL_PORT, Host, Membership};
use crate::commands::node::add::{self, Machine, Payloads, READY_TIMEOUT, is_server, show_progress};
use crate::exit::{Exit, Failure};
use crate::host::recovery::{BackupContents, NodeStep, RecoveryMarker, STEP_ARGUMENT, SelectedBackup};
use crate::options::GlobalOptions;
use crate::output::Output;

pub(super) struct Recovery<'a> {
    /// In the order of the command line.
    pub machines: Vec<Machine>,
    pub file: RecoveryFile,
    pub args: &'a BackupRecoverArgs,
    pub global: &'a GlobalOptions,
    pub output: &'a Output,
}

impl Recovery<'_> {
    /// Keeps a rehearsal from replacing the context of the original cluster.
    pub async fn check_context(&self) -> Result<(), Failure> {
        let Some(name) = self.global.context.as_deref().filter(|_| self.args.rehearsal) else { return Ok(()) };
        if Cluster::saved(name).is_none() || self.find_context(name).await.is_some() {
            return Ok(());
        }

        Err(Failure::new(Exit::Conflict, format!("the context `{name}` belongs to other machines"))
            .with_fix("choose another name for the context of the rehearsal, or omit --context"))
    }

    /// This precedes the isolation of a rehearsal, which also blocks the package manager.
    pub async fn install_programs(&self, payloads: &Payloads) -> Result<(), Failure> {
        add::install_programs(&self.machines, payloads, self.output).await?;
        for machine in self.machines.iter().filter(|_| self.args.rehearsal) {
            machine.ssh.call("install nftables", &["install_nftables"], b"").await?;
        }
        Ok(())
    }

    pub async fn read_backup(&self) -> Result<SelectedBackup, Failure> {
        let machine = &self.machines[0];
        let step = NodeStep::ReadBackup {
            file: Box::new(self.file.clone()),
            snapshot: self.args.snapshot.clone(),
            is_rehearsal: self.args.rehearsal,
        };
        let response = self.run_step(machine, "read the backup", &step).await?;

        serde_json::from_str(&response).map_err(|error| {
            Failure::general(format!("{} printed an unexpected response", machine.host.destination))
                .with_cause(error.to_string())
        })
    }

    /// Plans the installation of each machine with the name, role and labels of its node.
    pub fn apply_assignments(&mut self, assignments: &[Assignment]) -> Result<(), Failure> {
        for (machine, node) in self.machines.iter_mut().zip(assignments) {
            machine.host.destination.name = Some(node.name.clone());
        }

        let hosts = self.hosts();
        for (index, node) in assignments.iter().enumerate() {
            let planned = plan::host_plan(&hosts, index, None, None, &self.node_arguments(Some(node)));
            self.machines[index].plan.install_command = planned.install_command;
        }
        plan::check(&hosts, None, &self.node_arguments(None))
    }

    pub async fn create_cluster(
        &mut self,
        contents: &BackupContents,
        assignments: &[Assignment],
    ) -> Result<Cluster, Failure> {
        let output = self.output;
        let timeout = self.global.timeout.unwrap_or(READY_TIMEOUT);
        for (machine, node) in self.machines.iter().zip(assignments) {
            Box::pin(self.prepare(machine, node, contents)).await?;
        }

        for machine in self.machines.iter_mut().filter(|machine| machine.plan.membership != Membership::Join) {
            machine.install_service(None, output).await?;
            machine.start(output).await?;
        }

        let cluster = Box::pin(self.connect(contents)).await?;
        let view = retry(timeout, Failure::is_transient, || cluster.view()).await.map_err(|failure| {
            failure.with_fix("this machine must reach UDP port 6880 of a server; check the provider's firewall too")
        })?;
        plan::check(&self.hosts(), Some(&view), &self.node_arguments(None))?;

        // Existing nodes come first, because the cluster may need their votes.
        let mut machines: Vec<&mut Machine> = self.machines.iter_mut().collect();
        machines.stable_sort_by_key(|machine| machine.plan.membership == Membership::Join);
        for machine in machines {
            Box::pin(machine.become_node(&cluster, timeout, output)).await?;
        }
        Ok(cluster)
    }

    /// Stores the marker, isolates the machine of a rehearsal, and restores the state on the first server.
    async fn prepare(&self, machine: &Machine, node: &Assignment, contents: &BackupContents) -> Result<(), Failure> {
        let marker = Box::new(RecoveryMarker {
            contents: contents.clone(),
            node_name: node.name.clone(),
            is_first_server: node.is_first_server,
            is_rehearsal: self.args.rehearsal,
        });

        let networks = self.machines.iter().flat_map(|machine| &machine.host.facts.addresses);
        let peers: Vec<IpAddr> = networks.map(IpNet::addr).collect();
        let action = if self.args.rehearsal { "isolate the machine" } else { "prepare the data directory" };
        self.run_step(machine, action, &NodeStep::Prepare { marker: marker.clone(), peers }).await?;

        if !node.is_first_server
            || (machine.plan.membership == Membership::Existing && machine.host.facts.orca.is_enabled)
        {
            return Ok(());
        }

        let mut arguments = plan::install_flags(&machine.host, Membership::Restore, &self.node_arguments(Some(node)));
        if self.args.setup.network.is_none() {
            arguments.push(format!("--listen={}", SocketAddr::from((Ipv4Addr::UNSPECIFIED, CONTROL_PORT))));
        }
        let step = NodeStep::Restore { file: Box::new(self.file.clone()), marker, arguments };
        self.run_step(machine, "restore the cluster state", &step).await.map(drop)
    }

    /// Uses the context of an earlier run, or saves one. That of a rehearsal does not become the current one.
    async fn connect(&self, contents: &BackupContents) -> Result<Cluster, Failure> {
        let default_name = match self.args.rehearsal {
            true => format!("{:.50}-rehearsal", contents.cluster),
            false => context_name(&contents.cluster, contents.cluster_id),
        };
        let name = self.global.context.clone().unwrap_or(default_name);

        let is_new = self.machines.iter().any(|machine| machine.plan.membership == Membership::Restore);
        if !is_new
            && let Some(cluster) = self.find_context(&name).await
            && Box::pin(cluster.view()).await.is_ok()
        {
            return Ok(cluster);
        }

        let server = self.machines.iter().find(|machine| is_server(&machine.host)).ok_or_else(|| {
            Failure::general("no machine has become a server").with_fix("check `journalctl -u orca` on the first one")
        })?;
        let addresses = server.control_addresses(&self.args.setup).await;
        let timeout = self.global.timeout.unwrap_or(READY_TIMEOUT);
        let program = server.host.program();
        let is_current = !self.args.rehearsal;
        let mut cluster = Box::pin(Cluster::save_context(
            &server.ssh,
            program,
            contents.cluster_id,
            Some(&name),
            addresses,
            is_current,
            timeout,
        ))
        .await?;
        Box::pin(add::fall_back_to_ssh(&mut cluster, &self.machines, &self.args.setup, self.output)).await?;
        Ok(cluster)
    }

    /// The saved context, if it leads to these machines and not to those of the original cluster.
    async fn find_context(&self, name: &str) -> Option<Cluster> {
        let cluster = Cluster::saved(name)?;
        for machine in &self.machines {
            let addresses = machine.control_addresses(&self.args.setup).await;
            if cluster.addresses().first().is_some_and(|first| addresses.contains(first)) {
                return Some(cluster);
            }
        }
        None
    }

    /// Returns the step's standard output.
    async fn run_step(&self, machine: &Machine, action: &str, step: &NodeStep) -> Result<String, Failure> {
        show_progress(self.output, &machine.host.destination, action);
        let request = serde_json::to_vec(step).map_err(|error| Failure::from_error(Exit::General, &error))?;

        let request = Zeroizing::new(request);
        Ok(machine.ssh.query(action, &[machine.host.program(), STEP_ARGUMENT], &request).await?.stdout)
    }

    fn hosts(&self) -> Vec<Host> {
        self.machines.iter().map(|machine| machine.host.clone()).collect()
    }

    /// The arguments with which `orca node add` would add this node, or any node.
    fn node_arguments(&self, node: Option<&Assignment>) -> NodeAddArgs {
        let mut args = NodeAddArgs { setup: self.args.setup.clone(), ..NodeAddArgs::default() };
        let Some(node) = node else { return args };

        args.witness = node.is_witness;
        args.as_server = node.role == Some(NodeRole::Server) && !node.is_witness;
        args.agent = node.role == Some(NodeRole::Agent);
        args.labels = node.labels.clone().into_iter().collect();
        if node.is_witness {
            args.setup.http = None;
            args.setup.https = None;
        }
        args
    }
}
