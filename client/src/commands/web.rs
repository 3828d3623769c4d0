//! `web`: a browser dashboard on a loopback port. This process holds the CLI's credentials and sends every request
//! with them, so the cluster authorizes the dashboard like any other command, and the browser never receives a token.
//!
//! The pages are in `client/web/src`. They are embedded in the binary as they are, without a build step.

mod access;
mod api;
mod logs;
mod pages;
mod rights;
mod route;
mod server;

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use orca_task::SpawnBoxed as _;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::access::LINK_LIFETIME;
use self::server::Server;
use super::connect_session;
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::Text;

/// A browser opens six connections to one server. Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;

#[derive(Debug, Clone, Args)]
pub struct WebArgs {
    /// Port to listen on at 127.0.0.1; 0 selects a free port
    #[arg(long, default_value_t = 0)]
    pub port: u16,
}

#[derive(Debug, Serialize)]
struct LinkOutput {
    address: SocketAddr,
    url: String,
}

pub async fn run(args: &WebArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let identity = api::fetch_identity(&session).await?;
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(|error| listen_failure(args.port, &error))?;
    let address = listener.local_addr().map_err(|error| listen_failure(args.port, &error))?;

    let mut reads_terminal = is_in_foreground();
    let key_hint = if reads_terminal { "Enter for a new link, or Ctrl-C to stop" } else { "Ctrl-C to stop" };
    let minutes = LINK_LIFETIME.as_secs() / 60;
    output.print_notice(&Text::plain(format!(
        "Serving the dashboard of cluster {} as {}.",
        identity.cluster, identity.name
    )));
    output.print_notice(&Text::plain(format!("The link works once, within {minutes} minutes. Press {key_hint}.")));

    let server = Arc::new(Server::new(session, identity, address.port()));
    print_link(&server, address, output)?;

    let mut input = BufReader::new(tokio::io::stdin()).lines();
    let mut connections = JoinSet::new();
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    loop {
        tokio::select! {
            _ = &mut interrupted => return Ok(Exit::Interrupted.into()),
            line = input.next_line(), if reads_terminal => match line {
                Ok(Some(_)) => print_link(&server, address, output)?,
                Ok(None) | Err(_) => reads_terminal = false,
            },
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => drop(connections.spawn_boxed(Arc::clone(&server).serve(socket))),
                Err(error) => return Err(Failure::general("cannot accept connections").with_cause(error.to_string())),
            },
            Some(closed) = connections.join_next() => {
                closed.map_err(|error| Failure::general(error.to_string()))?;
            }
        }
    }
}

fn listen_failure(port: u16, error: &std::io::Error) -> Failure {
    Failure::general(format!("cannot listen on local port {port}"))
        .with_cause(error.to_string())
        .with_fix("choose another port with --port, or omit it to use a free one")
}

/// Whether standard input is a terminal that this process may read. A background job that reads it is suspended.
fn is_in_foreground() -> bool {
    rustix::termios::tcgetpgrp(std::io::stdin()).is_ok_and(|group| group == rustix::process::getpgrp())
}

/// The link is not passed to a browser, because other users of the machine can read the arguments of a process. Its
/// code is in the fragment, so that fetching the URL for a preview does not invalidate it.
fn print_link(server: &Server, address: SocketAddr, output: &Output) -> Result<(), Failure> {
    let url = format!("http://{address}/#code={}", server.new_code()?);
    if output.json {
        output.print_json("web", &LinkOutput { address, url });
    } else {
        output.print(&format!("{url}\n"));
    }
    Ok(())
}
