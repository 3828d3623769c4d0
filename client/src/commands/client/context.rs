//! `context`: manages the saved connections to clusters.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_wire::Access;
use orca_wire::identity::Identity;
use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::{exit_success, terminal};
use crate::context::{ClientEnvironment, ClusterTarget, Credential, LOCAL_ADDRESS, Origin, parse_token, with_port};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::session::Session;
use crate::ssh::{Destination, SshOptions, SshRoute};
use crate::time;

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Add a context for a cluster; the token is read from standard input, a prompt or $ORCA_TOKEN
    Add(ContextAddArgs),
    /// Set the current context
    Use(ContextUseArgs),
    /// List contexts
    List,
    /// Change the name of a context
    Rename(ContextRenameArgs),
    /// Remove a context and its saved credentials; the cluster is not changed
    Rm(ContextUseArgs),
}

#[derive(Debug, Clone, Args)]
pub struct ContextAddArgs {
    /// Context name
    pub name: String,
    /// Address of any node in the cluster; can be repeated [default with --ssh: the server on the SSH host]
    #[arg(short, long = "address", value_name = "HOST:PORT", required_unless_present = "ssh_hosts")]
    pub addresses: Vec<String>,
    /// Connect through SSH to this node instead of using UDP; can be repeated, and the first that responds is used
    #[arg(long = "ssh", value_name = "[USER@]HOST[:PORT]")]
    pub ssh_hosts: Vec<Destination>,
    #[command(flatten)]
    pub ssh: SshOptions,
    /// Authenticate with the identity in this directory instead of a token
    #[arg(long, value_name = "DIR")]
    pub identity: Option<PathBuf>,
    /// Add the context without switching to it
    #[arg(long)]
    pub keep_current: bool,
    /// Overwrite an existing context with the same name
    #[arg(long)]
    pub replace: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ContextUseArgs {
    /// Context name
    pub name: String,
}

#[derive(Debug, Clone, Args)]
pub struct ContextRenameArgs {
    /// Context name
    pub name: String,
    /// New name of the context
    pub new_name: String,
}

pub async fn run(command: ContextCommand, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        ContextCommand::Add(args) => add(args, output).await,
        ContextCommand::Use(ContextUseArgs { name }) => {
            ClientEnvironment::read().file()?.make_current(&name)?;
            print_result(output, &name, "this is now the current context")
        }
        ContextCommand::List => list(output),
        ContextCommand::Rename(ContextRenameArgs { name, new_name }) => {
            ClientEnvironment::read().file()?.rename(&name, &new_name)?;
            print_result(output, &new_name, &format!("Renamed from {name}"))
        }
        ContextCommand::Rm(ContextUseArgs { name }) => remove(&name, output),
    }
}

fn remove(name: &str, output: &Output) -> Result<ExitCode, Failure> {
    let file = ClientEnvironment::read().file()?;
    let contexts = file.load()?;
    contexts.entry(name)?;
    output.confirm(&format!("Remove the context `{name}` and its saved credentials?"))?;
    file.remove(name)?;

    let was_current = contexts.current_entry().is_some_and(|(current, _)| current == name);
    match file.load()?.current_entry() {
        Some((current, _)) if was_current => output.warn(&format!("commands now use the only context, `{current}`")),
        Some(_) | None => {}
    }
    print_result(output, name, "Removed. Its token stays valid until you revoke it")
}

async fn add(args: ContextAddArgs, output: &Output) -> Result<ExitCode, Failure> {
    let ContextAddArgs { name, addresses, ssh_hosts, ssh, identity, keep_current, replace } = args;
    if ssh_hosts.is_empty() && ssh != SshOptions::default() {
        return Err(Failure::invalid_input("SSH options need a host").with_fix("add --ssh USER@HOST"));
    }
    let ssh = (!ssh_hosts.is_empty()).then(|| SshRoute::new(ssh_hosts, ssh));
    let mut addresses: Vec<String> = addresses.iter().map(|address| with_port(address)).collect();
    if addresses.is_empty() {
        addresses.push(LOCAL_ADDRESS.to_owned());
    }

    let environment = ClientEnvironment::read();
    let file = environment.file()?;
    if !replace && file.load()?.contexts.contains_key(&name) {
        return Err(Failure::new(Exit::Conflict, format!("the context `{name}` already exists"))
            .with_fix("choose another name, or replace it with --replace"));
    }

    let access = match identity {
        Some(directory) => {
            let identity = Identity::load(&directory, None, time::now())
                .map_err(|error| Failure::from_error(Exit::Unauthorised, &error))?;
            Access::Certificate(identity)
        }
        None => {
            let text = match environment.token {
                Some(token) => token.into(),
                None => terminal::read_secret("Token")?,
            };
            Access::Token(parse_token(&text)?)
        }
    };

    let origin = Origin::Context(name.clone());
    let target = ClusterTarget { origin, addresses: addresses.clone(), access: access.clone(), ssh: ssh.clone() };
    let response = async { Session::open(target, None).await?.request(&Request::Whoami).await }.await;
    let response = match response {
        // An unreachable server may come back. A wrong server or rejected credentials are permanent errors.
        Err(failure) if failure.exit != Exit::Unreachable || failure.untrusted_peer => {
            return Err(failure.with_cause(format!("the context `{name}` was not added")));
        }
        response => response,
    };

    let credential = match &access {
        Access::Certificate(identity) => Credential::Identity(identity),
        Access::Token(token) => Credential::Token(token),
    };
    file.add(&name, addresses, credential, response.is_ok() && !keep_current)?;
    if let Some(route) = &ssh {
        file.set_ssh_route(&name, route)?;
    }

    match response {
        Ok(Response::Whoami { cluster, role, servers, .. }) => {
            file.save_servers(&name, servers)?;
            let role = format!("{role:?}").to_lowercase();
            print_result(output, &name, &format!("Added: cluster {cluster}, as {role}"))
        }
        Ok(_) => print_result(output, &name, "Added"),
        Err(failure) => {
            let hint = format!("when the cluster is reachable, switch to it: orca context use {name}");
            // The messages of `ssh` name the cause.
            let causes = failure.causes.iter().filter(|_| ssh.is_some()).map(|cause| format!(": {cause}"));
            output.warn(&format!("`{name}` was added, but {}{}; {hint}", failure.message, causes.collect::<String>()));
            exit_success()
        }
    }
}

fn print_result(output: &Output, name: &str, text: &str) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct ContextOutput<'a> {
        context: &'a str,
    }

    if output.json {
        output.print_json("context", &ContextOutput { context: name });
    } else {
        output.print(&format!("{name}: {text}.\n"));
    }
    exit_success()
}

fn list(output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct ContextList {
        contexts: Vec<ContextRow>,
    }
    #[derive(Serialize)]
    struct ContextRow {
        name: String,
        current: bool,
        addresses: Vec<String>,
        /// The fingerprint of the cluster's certificate authority.
        #[serde(skip_serializing_if = "Option::is_none")]
        authority: Option<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ssh: Vec<String>,
    }

    let file = ClientEnvironment::read().file()?;
    let contexts = file.load()?;
    let rows = contexts.contexts.into_iter().map(|(name, entry)| ContextRow {
        current: contexts.current.as_ref() == Some(&name),
        // A command that uses the context reports an unreadable file.
        ssh: file.ssh_route(&name, &entry).ok().flatten().map(|route| route.host_names()).unwrap_or_default(),
        name,
        addresses: entry.addresses,
        authority: entry.authority,
    });
    let rows: Vec<ContextRow> = rows.collect();

    if output.json {
        output.print_json("contexts", &ContextList { contexts: rows });
        return exit_success();
    }
    if rows.is_empty() {
        output.print_notice(&Text::plain(format!("There are no contexts in {}", file.path().display())));
    }

    let rows = rows.into_iter().map(|row| {
        let mark = if row.current { Text::styled(TextStyle::Green, "●") } else { Text::plain(" ") };
        let route = if row.ssh.is_empty() { String::new() } else { format!(" through ssh {}", row.ssh.join(", ")) };
        vec![
            mark.append(TextStyle::Plain, format!(" {}", row.name)),
            Text::styled(TextStyle::Dim, row.addresses.join(", ") + &route),
        ]
    });
    let columns = ["  NAME", "ADDRESSES"].map(left);
    output.print_lines(&Table::new(&output.screen(time::now()), 0, &columns, rows.collect()).into_lines());
    exit_success()
}
