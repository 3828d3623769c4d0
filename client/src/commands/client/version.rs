//! `version`: prints the client version, and the server version if a server is reachable.

use std::process::ExitCode;

use orca_wire::message::client::{Request, Response};
use serde::Serialize;

use crate::commands::{done, session};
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
    let response = async { session(global).await?.request(&Request::Whoami).await }.await;
    let server = match &response {
        Ok(Response::Whoami { version, cluster, .. }) => Some((version.as_str(), cluster.as_str())),
        Ok(_) | Err(_) => None,
    };

    if output.json {
        let (server, cluster) = server.unzip();
        output.object("version", &Versions { client, server, cluster });
        return done();
    }

    output.print(&format!("orca {client}\n"));
    match (server, &response) {
        (Some((server, cluster)), _) => output.print(&format!("server {server} (cluster {cluster})\n")),
        // An unavailable server is not a failure of this command.
        (None, Err(failure)) => output.notice(&Text::of(TextStyle::Dim, format!("server: {failure}"))),
        (None, Ok(_)) => {}
    }
    done()
}
