//! `doctor`: checks this machine and the cluster, and suggests a fix for each problem.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use orca_diagnose::doctor;
use orca_model::diagnosis::finding::Finding;
use orca_model::report::replica::Engine;
use orca_transfer::docker::socket_from_environment;
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::output::Whoami;
use serde::Serialize;

use crate::commands::node::add::engine_check;
use crate::commands::{exit_success, selected_cluster};
use crate::context::{ClientEnvironment, ClusterTarget};
use crate::exit::{Exit, Failure};
use crate::host::Host;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{Session, decode};

#[derive(Debug, Clone, Args)]
pub struct DoctorArgs {
    /// Also check this unseal key file of a server on this machine
    #[arg(long, value_name = "FILE")]
    pub unseal_key: Option<PathBuf>,
}

pub async fn run(
    args: DoctorArgs,
    host: &dyn Host,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct DoctorOutput {
        findings: Vec<Finding>,
    }

    let environment = ClientEnvironment::read();
    let machine = host.inspect();
    let target = selected_cluster(global, &environment);
    let is_workstation =
        !machine.is_running && !machine.is_agent && target.as_ref().is_ok_and(ClusterTarget::is_remote);

    let mut findings = if machine.is_witness { Vec::new() } else { vec![check_docker()] };
    // A workstation needs no engine, so it gets no advice to install one.
    findings.retain(|docker| docker.fix.is_none() || !is_workstation);
    let has_engine = findings.first().is_some_and(|docker| docker.fix.is_none());
    if has_engine && !is_workstation && host.contains_server() {
        findings.push(engine_check::check_this_machine(&socket_from_environment()));
    }
    findings.extend(args.unseal_key.as_deref().map(check_unseal_key));
    findings.extend(machine.findings);

    let is_unconfigured = target.is_err_and(|failure| failure.exit == Exit::Unreachable);
    let (connection_findings, server_findings) = match is_unconfigured && machine.is_agent {
        true => {
            let message = "not checked, because this machine is an agent and has no context";
            (
                vec![Finding {
                    ok: false,
                    unknown: true,
                    ..Finding::note("cluster", message, "run `orca doctor` on a server")
                }],
                Vec::new(),
            )
        }
        false => check_cluster(global, &environment).await,
    };

    let is_server_running = machine.is_running || connection_findings.first().is_some_and(|finding| finding.ok);
    findings.extend(connection_findings);
    if !is_server_running {
        // A running server reports these checks itself, including those for its data directory.
        findings.extend(host.check_prerequisites(machine.is_witness, output.size_units()));
    }
    findings.extend(server_findings);

    let problem_count = findings.iter().filter(|finding| finding.is_failed()).count();
    if output.json {
        output.print_json("doctor", &DoctorOutput { findings });
    } else {
        output.print_lines(&findings.iter().flat_map(finding_lines).collect::<Vec<_>>());
    }
    if problem_count > 0 { Ok(Exit::General.into()) } else { exit_success() }
}

pub fn finding_lines(finding: &Finding) -> Vec<Text> {
    let (style, mark) = match (finding.ok, &finding.fix) {
        _ if finding.unknown => (TextStyle::Yellow, "?"),
        (true, None) => (TextStyle::Green, "✔"),
        (true, Some(_)) => (TextStyle::Yellow, "–"),
        (false, _) => (TextStyle::Red, "✖"),
    };
    let mut lines = vec![
        Text::styled(style, format!("{mark} "))
            .append(TextStyle::Bold, finding.subject.clone())
            .append(TextStyle::Plain, format!("  {}", finding.message)),
    ];
    if let Some(fix) = &finding.fix {
        lines.push(Text::styled(TextStyle::Cyan, "    fix ").append(TextStyle::Plain, fix.clone()));
    }
    lines
}

/// Returns the findings about the connection to the cluster, and the findings that the server reports.
async fn check_cluster(global: &GlobalOptions, environment: &ClientEnvironment) -> (Vec<Finding>, Vec<Finding>) {
    const SUBJECT: &str = "cluster";
    let started = Instant::now();
    let connecting = async {
        let target = selected_cluster(global, environment)?;
        let origin = target.origin.clone();
        let session = Session::open(target, global.timeout).await?;
        let Whoami { cluster, role, version, .. } = session.call(call::Whoami).await?;

        let elapsed_ms = started.elapsed().as_millis();
        let role = format!("{role:?}").to_lowercase();
        let text = format!("{cluster} ({origin}) responds in {elapsed_ms} ms; orca {version}, your role: {role}");
        Ok::<_, Failure>((session, Finding::passed(SUBJECT, text), version))
    };

    let (session, connection_finding, version) = match connecting.await {
        Ok(connected) => connected,
        Err(failure) => {
            let causes: Vec<&str> =
                std::iter::once(&failure.message).chain(&failure.causes).map(String::as_str).collect();
            let fix = failure.fixes.join("; ");
            return (vec![Finding::failed(SUBJECT, causes.join(": "), fix)], Vec::new());
        }
    };

    let mut findings = vec![connection_finding];
    let client_version = env!("CARGO_PKG_VERSION");
    if version != client_version {
        let text = format!("this is orca {client_version}, but the server runs {version}");
        findings.push(Finding::failed("version", text, "update the older one"));
    }

    let server = match session.request(&Request::Doctor).await.map(decode::<Vec<Finding>>) {
        Ok(Ok(findings)) => findings,
        Ok(Err(mismatch)) => vec![Finding::failed("server", mismatch.to_string(), "update the older one")],
        Err(failure) => vec![Finding::failed("server", failure.message.clone(), failure.fixes.join("; "))],
    };
    (findings, server)
}

fn check_docker() -> Finding {
    const SUBJECT: &str = "docker";
    let socket = socket_from_environment();
    match UnixStream::connect(&socket) {
        Ok(_) => Finding::passed(SUBJECT, format!("a Docker engine listens on {}", socket.display())),
        Err(error) => {
            let reason = format!("{}: {error}", socket.display());
            // A remote cluster needs no engine here. A server reports whether its own node needs one.
            doctor::engine(SUBJECT, &Engine::Unreachable { reason }, false)
        }
    }
}

fn check_unseal_key(path: &Path) -> Finding {
    let mode = std::fs::metadata(path).map(|data| data.permissions().mode());
    let success_message = format!("only its owner can read {}", path.display());
    doctor::unseal_key(path, mode.map_err(|error| error.to_string()), &success_message)
}
