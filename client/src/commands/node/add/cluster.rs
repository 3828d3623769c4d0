//! The cluster that the hosts join: how it is selected, how its context is saved, and the requests to it.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::id::{ClusterId, NodeId};
use orca_model::secret::TokenName;
use orca_model::spec::{Settings, Update};
use orca_model::state::{NodeRole, Role};
use orca_model::status::{NodeCondition, NodeStatus};
use orca_wire::Access;
use orca_wire::message::call::{self, Call};
use orca_wire::message::output::Whoami;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use super::plan::{ClusterView, KnownNode};
use super::ssh::Ssh;
use crate::commands::selected_cluster;
use crate::context::{
    ClientEnvironment, ClusterTarget, Credential, Origin, check_name, is_loopback, parse_token, select_cluster,
};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::session::Session;
use crate::ssh::SshRoute;
use crate::{host, time};

/// A join token is used immediately. Its lifetime allows for the difference between the clocks.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(15 * 60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Access to a cluster. Each request has its own connection, because minutes can pass between two of them.
#[derive(Debug)]
pub struct Cluster {
    target: ClusterTarget,
}

#[derive(Debug, PartialEq, Eq)]
enum Selection {
    Context(String),
    /// The cluster that other commands use, if there is one.
    Current,
    /// No saved context matches, so a new one will be saved.
    Unsaved,
}

impl Cluster {
    /// Returns the cluster if this machine has access to it, and its state if it responds. `existing` is the cluster
    /// that some hosts already belong to.
    pub async fn find(
        global: &GlobalOptions,
        is_new: bool,
        existing: Option<ClusterId>,
    ) -> Result<(Option<Cluster>, Option<ClusterView>), Failure> {
        let environment = ClientEnvironment::read();
        let names: Vec<String> = environment.file()?.load()?.contexts.into_keys().collect();
        let context = match select(global.context.as_deref(), is_new, existing, &names)? {
            Selection::Context(name) => Some(name),
            Selection::Current => None,
            Selection::Unsaved => return Ok((None, None)),
        };

        let is_current = context.is_none();
        let cluster = match selected_cluster(&GlobalOptions { context, ..global.clone() }, &environment) {
            Ok(target) => Cluster { target },
            Err(failure) if failure.exit == Exit::Unreachable => return Ok((None, None)),
            Err(failure) => return Err(failure),
        };

        let is_local = !cluster.target.is_remote();
        match cluster.view().await {
            Ok(view) if view.address.is_some() => Ok((Some(cluster), Some(view))),
            // `orca up` leaves the context of a cluster that no other machine can join.
            Ok(_) if is_current && is_local => Ok((None, None)),
            Ok(view) => Err(not_joinable_failure(&view)),
            Err(failure) if failure.exit == Exit::Unreachable && is_current && is_local => Ok((None, None)),
            // Starting the hosts may make it available.
            Err(failure) if failure.is_transient() && existing.is_some() => Ok((Some(cluster), None)),
            Err(failure) => Err(failure
                .with_cause(format!("the hosts would join the cluster of {}", cluster.target.origin))
                .with_fix(
                    "for a new cluster or new credentials, pass --new-cluster --context NAME with an unused name",
                )),
        }
    }

    /// Creates an admin token with `program` on a server, and saves it as a context.
    pub async fn save_context(
        server: &Ssh,
        program: &str,
        id: ClusterId,
        name: Option<&str>,
        addresses: Vec<String>,
        make_current: bool,
        timeout: Duration,
    ) -> Result<Cluster, Failure> {
        #[derive(Deserialize)]
        struct TokenList {
            tokens: Vec<ListedToken>,
        }
        #[derive(Deserialize)]
        struct ListedToken {
            name: String,
        }
        #[derive(Deserialize)]
        struct Versions {
            cluster: Option<String>,
        }
        #[derive(Deserialize)]
        struct CreatedToken {
            token: String,
        }

        // A server that has just started may not have a leader yet.
        let list = [program, "token", "list", "--json"];
        let TokenList { tokens } = retry(timeout, |_| true, || call_json(server, "list the tokens", &list)).await?;
        let used_names: Vec<String> = tokens.into_iter().map(|token| token.name).collect();
        let Versions { cluster } = call_json(server, "read the cluster name", &[program, "version", "--json"]).await?;
        let name = name.map_or_else(|| context_name(cluster.as_deref().unwrap_or("orca"), id), str::to_owned);

        let owner = token_name(&std::env::var("USER").unwrap_or_default(), &host::host_name(), &used_names);
        let create = [program, "token", "create", owner.as_str(), "--role", "admin", "--json"];
        let CreatedToken { token } = call_json(server, "create an admin token", &create).await?;
        let token = parse_token(&Zeroizing::new(token))?;

        // Saved before the first connection, so that a repeated command does not create another token.
        ClientEnvironment::read().file()?.add(&name, addresses.clone(), Credential::Token(&token), make_current)?;
        Ok(Cluster {
            target: ClusterTarget { origin: Origin::Context(name), addresses, access: Access::Token(token), ssh: None },
        })
    }

    /// Makes the context connect through `route` if only that reaches the cluster. Returns whether it was changed.
    pub async fn fall_back_to_ssh(&mut self, route: SshRoute) -> Result<bool, Failure> {
        let Some(name) = self.context().filter(|_| self.target.ssh.is_none()) else { return Ok(false) };
        let relayed = Cluster { target: ClusterTarget { ssh: Some(route.clone()), ..self.target.clone() } };
        // The direct connection is tried before and after, because a busy server can miss one attempt.
        if self.session().await.is_ok() || relayed.session().await.is_err() || self.session().await.is_ok() {
            return Ok(false);
        }

        ClientEnvironment::read().file()?.set_ssh_route(name, &route)?;
        *self = relayed;
        Ok(true)
    }

    /// The cluster that other commands use, which is not contacted.
    pub fn selected(global: &GlobalOptions) -> Result<Cluster, Failure> {
        Ok(Cluster { target: selected_cluster(global, &ClientEnvironment::read())? })
    }

    /// The cluster of a saved context, which is not contacted.
    pub fn saved(name: &str) -> Option<Cluster> {
        select_cluster(Some(name), &ClientEnvironment::read()).ok().map(|target| Cluster { target })
    }

    pub fn addresses(&self) -> &[String] {
        &self.target.addresses
    }

    pub fn context(&self) -> Option<&str> {
        match &self.target.origin {
            Origin::Context(name) => Some(name),
            Origin::Variable(_) | Origin::Data(_) => None,
        }
    }

    pub async fn view(&self) -> Result<ClusterView, Failure> {
        let Whoami { role, project, cluster: name, cluster_id: id, version, .. } = self.call(call::Whoami).await?;
        if role != Role::Admin || project.is_some() {
            return Err(Failure::new(Exit::Unauthorised, "only an admin of the whole cluster can add nodes"));
        }

        let id = id.parse::<ClusterId>().map_err(|error| Failure::from_error(Exit::General, &error))?;
        let nodes = self.call(call::Nodes).await?;
        let servers = nodes.iter().filter(|node| node.role == NodeRole::Server && !is_loopback(&node.address));
        let server = servers.max_by_key(|node| (node.is_leader, node.condition == NodeCondition::Alive));
        let address = server.map(|node| node.address.clone());
        Ok(ClusterView { id, name, version, address, nodes: nodes.into_iter().map(known_node).collect() })
    }

    pub async fn fetch_update_settings(&self) -> Result<Option<Update>, Failure> {
        self.call(call::UpdateSource).await
    }

    /// Whether these are exactly the settings of the cluster.
    pub async fn has_settings(&self, settings: &Settings) -> Result<bool, Failure> {
        match Box::pin(self.call(call::PlanSettings(settings.clone()))).await {
            Ok(planned) => Ok(planned.outcome.settings.is_empty()),
            // The cluster refuses only settings that differ from its own, such as a change to a network range in use, or
            // the removal of its ACME account.
            Err(failure) if matches!(failure.exit, Exit::InvalidInput | Exit::Conflict) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    pub async fn set_settings(&self, settings: &Settings) -> Result<(), Failure> {
        Box::pin(self.call(call::SetSettings(settings.clone()))).await.map(drop)
    }

    pub async fn join_token(&self, role: Option<NodeRole>) -> Result<Zeroizing<String>, Failure> {
        let expires = time::now() + JOIN_TOKEN_LIFETIME;
        let token = self.call(call::CreateJoinToken { role, expires }).await?;
        Ok(Zeroizing::new(token.text))
    }

    pub async fn remove(&self, node: &str) -> Result<(), Failure> {
        self.call(call::RemoveNode { node: node.to_owned() }).await.map(drop)
    }

    /// The status of a node that is alive and has reported. Until then, the failure is transient.
    pub async fn ready_node(&self, id: NodeId) -> Result<NodeStatus, Failure> {
        let nodes = self.call(call::Nodes).await?;
        let ready = nodes
            .into_iter()
            .find(|node| node.id == id && node.condition == NodeCondition::Alive && node.facts.is_some());
        ready.ok_or_else(|| {
            Failure::new(Exit::TimedOut, "the node has not reported to the cluster")
                .with_fix("allow UDP ports 6880 to 6885 between the nodes, also in the provider's firewall")
        })
    }

    pub async fn call<C: Call>(&self, call: C) -> Result<C::Output, Failure> {
        let session = self.session().await?;
        Box::pin(session.call(call)).await
    }

    /// Repeats a read during an election, which a joining server can cause.
    pub async fn read<C: Call>(&self, request: impl Fn() -> C) -> Result<C::Output, Failure> {
        retry(super::READY_TIMEOUT, Failure::is_transient, || self.call(request())).await
    }

    pub async fn session(&self) -> Result<Session, Failure> {
        Box::pin(Session::open(self.target.clone(), None)).await
    }
}

/// Repeats an attempt while its failure is transient, for at most `timeout`.
pub async fn retry<T, F: Future<Output = Result<T, Failure>>>(
    timeout: Duration,
    is_transient: fn(&Failure) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Failure> {
    let started = Instant::now();
    loop {
        match Box::pin(attempt()).await {
            Err(failure) if is_transient(&failure) && started.elapsed() < timeout => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

pub fn not_joinable_failure(view: &ClusterView) -> Failure {
    Failure::general(format!("other machines cannot reach cluster `{}`", view.name))
        .with_cause("its servers listen only on a loopback address")
        .with_fix("restart its server with --listen ADDR:PORT, or create another cluster with --new-cluster")
}

fn known_node(node: NodeStatus) -> KnownNode {
    KnownNode {
        id: node.id,
        // The address of an agent has no port.
        address: node.address.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| node.address.parse()).ok(),
        is_unused: node.facts.is_none() && !node.votes && node.replicas == 0 && node.pinned_services.is_empty(),
        name: node.name,
    }
}

/// Selects the cluster to join. `requested` is the value of `--context`, `is_new` that of `--new-cluster`, and `names`
/// are the saved contexts.
fn select(
    requested: Option<&str>,
    is_new: bool,
    existing: Option<ClusterId>,
    names: &[String],
) -> Result<Selection, Failure> {
    let Some(requested) = requested else {
        let saved = existing.and_then(|id| names.iter().find(|name| name.ends_with(&context_name("", id))));
        return Ok(match saved {
            Some(name) => Selection::Context(name.clone()),
            None if is_new => Selection::Unsaved,
            None => Selection::Current,
        });
    };

    if names.iter().any(|name| name == requested) {
        if is_new && existing.is_none() {
            return Err(Failure::new(Exit::Conflict, format!("the context `{requested}` already exists"))
                .with_fix("choose another name, or omit --new-cluster to join its cluster"));
        }
        return Ok(Selection::Context(requested.to_owned()));
    }
    // A misspelt name must not create a second cluster.
    if !is_new && existing.is_none() && !names.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no context `{requested}`"))
            .with_fix("to create a cluster with this context, pass --new-cluster")
            .with_see_also("orca context list"));
    }
    check_name(requested).map(|()| Selection::Unsaved)
}

/// Includes a part of the ID, by which a repeated command finds the context. `install-service` uses the same name.
pub fn context_name(cluster: &str, id: ClusterId) -> String {
    let id = id.to_string();
    format!("{cluster:.50}-{id:.6}")
}

/// A name that identifies the user and this machine, and that no token has yet.
fn token_name(user: &str, machine: &str, used_names: &[String]) -> String {
    let base = format!("{user:.24}.{machine:.32}").to_lowercase();
    let base = if TokenName::new(&base).is_ok() { base } else { "operator".to_owned() };
    let mut names = std::iter::once(base.clone()).chain((2..).map(|number| format!("{base}-{number}")));
    names.find(|name| !used_names.contains(name)).expect("there is always another number")
}

/// Runs an Orca command on a server. Its output is never quoted in a failure, because it can contain a token.
async fn call_json<T: DeserializeOwned>(server: &Ssh, action: &str, command: &[&str]) -> Result<T, Failure> {
    let output = Zeroizing::new(server.query(action, command, b"").await?.stdout);
    serde_json::from_str(&output).map_err(|_| {
        Failure::general(format!("cannot {action}")).with_cause("the server printed an unexpected response")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ClusterId = ClusterId(0x00ab_cdef << 104);

    /// The selection when the contexts `prod` and `web1-abcdef` are saved.
    fn selection(requested: Option<&str>, is_new: bool, existing: Option<ClusterId>) -> Result<Selection, Exit> {
        let names = ["prod".to_owned(), context_name("web1", ID)];
        select(requested, is_new, existing, &names).map_err(|failure| failure.exit)
    }

    #[test]
    fn the_cluster_is_selected_by_the_flag_then_by_the_hosts_then_by_the_current_context() {
        assert_eq!(selection(None, false, None), Ok(Selection::Current));
        assert_eq!(selection(None, true, None), Ok(Selection::Unsaved));
        assert_eq!(selection(None, true, Some(ID)), Ok(Selection::Context("web1-abcdef".to_owned())));
        assert_eq!(selection(None, false, Some(ClusterId(1))), Ok(Selection::Current));
        assert_eq!(selection(Some("prod"), false, None), Ok(Selection::Context("prod".to_owned())));
        assert_eq!(selection(Some("prod"), true, Some(ID)), Ok(Selection::Context("prod".to_owned())));
        assert_eq!(selection(Some("prod"), true, None), Err(Exit::Conflict));
        assert_eq!(selection(Some("prdo"), false, None), Err(Exit::NotFound));
        assert_eq!(selection(Some("test"), true, None), Ok(Selection::Unsaved));
        assert_eq!(selection(Some("a/b"), true, None), Err(Exit::InvalidInput));
        assert_eq!(select(Some("first"), false, None, &[]).unwrap(), Selection::Unsaved);
    }

    #[test]
    fn the_token_gets_a_valid_and_unused_name() {
        assert_eq!(token_name("Anna", "Laptop", &[]), "anna.laptop");
        assert_eq!(token_name("anna", "laptop", &["anna.laptop".to_owned()]), "anna.laptop-2");
        assert_eq!(token_name("", "laptop", &[]), "operator");
    }
}
