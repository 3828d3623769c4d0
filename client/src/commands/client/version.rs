//! `version`: prints the client version, and the server version if a server is reachable.

use std::process::ExitCode;

use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::{connect_session, exit_success};
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};

pub async fn run(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Versions<'a> {
        client: &'a str,
        server: Option<&'a str>,
        cluster: Option<&'a str>,
    }

    let client = env!("CARGO_PKG_VERSION");
    let response = async { connect_session(global).await?.request(&Request::Whoami).await }.await;
    let server = match &response {
        Ok(Response::Whoami { version, cluster, .. }) => Some((version.as_str(), cluster.as_str())),
        Ok(_) | Err(_) => None,
    };

    if output.json {
        let (server, cluster) = server.unzip();
        output.print_json("version", &Versions { client, server, cluster });
        return exit_success();
    }

    output.print(&format!("orca {client}\n"));
    match (server, &response) {
        (Some((server, cluster)), _) => output.print(&format!("server {server} (cluster {cluster})\n")),
        // An unavailable server is not a failure of this command.
        (None, Err(failure)) => output.print_notice(&Text::styled(TextStyle::Dim, format!("server: {failure}"))),
        (None, Ok(_)) => {}
    }
    exit_success()
}
