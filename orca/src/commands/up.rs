//! `up`: starts a server in the foreground unless one is running on the data directory, deploys the project, prints its
//! URLs, and follows the status until Ctrl-C. It ignores the current context; `--context` selects another cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use orca_client::commands::project::deploy;
use orca_client::commands::service::status;
use orca_client::commands::wait::rollout::{Urls, WaitPolicy};
use orca_client::commands::{exit_success, report_interrupted};
use orca_client::context::{ClientEnvironment, ClusterTarget, Origin, select_cluster};
use orca_client::exit::{Exit, Failure};
use orca_client::files::{FileSelection, ProjectFiles};
use orca_client::host::UpArgs;
use orca_client::options::GlobalOptions;
use orca_client::output::text::Text;
use orca_client::output::{Output, status as display};
use orca_client::session::Session;
use orca_client::{files, time};
use orca_control::Layout;
use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::id::ServiceName;
use orca_model::secret::SecretName;
use orca_wire::Access;
use orca_wire::identity::Identity;
use orca_wire::message::call;
use orca_wire::message::client::SetSecret;
use tracing::Level;

use crate::daemon;
use crate::daemon::Server;

/// Random bytes in a generated secret: 128 bits cannot be guessed.
const SECRET_BYTES: usize = 16;
/// The time in which a newly started server reports its proxy ports and whether Docker is reachable.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub fn run(args: UpArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    daemon::logs::init(args.server.log_format, Level::WARN);
    // Report errors in the files before starting anything.
    let selection = FileSelection::of_paths(std::slice::from_ref(&args.dir));
    let colour = output.stderr_screen(time::now()).colour;
    for part in files::split_selection(&selection)? {
        // Whether a Compose project can be converted depends on what is deployed.
        if files::compose_project_name(&part, colour)?.is_none() {
            files::read(&part.files, colour)?;
        }
    }
    // JSON consumers read one `result` and nothing after it.
    let follows = !args.no_follow && !output.json;
    let wait_policy = WaitPolicy::at_most(global.timeout);

    daemon::block_on(async {
        if let Some(context) = &global.context {
            let session =
                Session::open(select_cluster(Some(context), &ClientEnvironment::read())?, global.timeout).await?;
            output.print_notice(&Text::plain(format!("deploying to context `{context}`")));
            deploy_project(&session, &selection, &args, wait_policy, output).await?;
            return if follows { status::follow_cluster(&session, output).await } else { exit_success() };
        }

        // Never use the current context, which may be a remote cluster that the user did not specify.
        let data_dir = args.server.data_dir.clone().map_or_else(daemon::data_dir::default_data_dir, Ok)?;
        if let Some((session, address)) = connect_to_running_server(
            &data_dir,
            daemon::data_dir::listen_address(&args.server, &data_dir),
            global.timeout,
        )
        .await
        {
            let directory = data_dir.display();
            let text = format!("a server is already running at {address} (data in {directory}); deploying to it");
            output.print_notice(&Text::plain(text));
            deploy_project(&session, &selection, &args, wait_policy, output).await?;
            return if follows { status::follow_cluster(&session, output).await } else { exit_success() };
        }

        let mut server = Box::pin(Server::start(&args.server)).await?;
        if let Err(failure) = server.wait_for_control_plane().await {
            server.stop().await;
            return Err(failure);
        }
        output.print_notice(&Text::plain(format!("server started; its data is in {}", server.data_dir.display())));

        let identity = match server.bootstrap_info.take() {
            Some(bootstrap) => {
                daemon::show_bootstrap_info(&server, &bootstrap, output);
                bootstrap.user
            }
            None => admin_identity(&server.data_dir)?,
        };
        // A node that has an admin identity runs a control plane, so it has an address.
        let address = server.address().unwrap_or_default();
        let session = Session::open(local_target(&server.data_dir, address, identity), global.timeout).await?;

        // An interrupt stops the server, so do not report that the deploy continues.
        let wait_policy = wait_policy.without_signals();
        let deployed = tokio::select! {
            signal = server.wait_for_stop() => signal.map(|()| Some(report_interrupted(output))),
            result = deploy_project(&session, &selection, &args, wait_policy, output) => result.map(|()| None),
        };

        // Once the project is served, an interrupt is the normal way to exit.
        let result = match deployed {
            Ok(Some(interrupted)) => Ok(interrupted),
            Ok(None) if follows => tokio::select! {
                signal = server.wait_for_stop() => signal.and_then(|()| exit_success()),
                followed = status::follow_cluster(&session, output) => followed.and_then(|_| exit_success()),
            },
            Ok(None) => server.wait_for_stop().await.and_then(|()| exit_success()),
            Err(failure) => Err(failure),
        };

        output.print_notice(&Text::plain("stopping; containers keep running, and the next `orca up` adopts them"));
        server.stop().await;
        result
    })
}

/// Connects to the server that runs on this data directory. Tries the recorded address first, then the address on which
/// a new server would listen. The recorded address may be from a killed server whose port another process now uses.
/// That process cannot prove that it belongs to this cluster, so it is rejected.
async fn connect_to_running_server(
    data_dir: &Path,
    listen: SocketAddr,
    timeout: Option<Duration>,
) -> Option<(Session, SocketAddr)> {
    let identity = admin_identity(data_dir).ok()?;
    let listen = SocketAddr::new(daemon::reachable_ip(listen.ip()), listen.port());
    let recorded = daemon::data_dir::recorded_address(data_dir);
    for address in recorded.into_iter().chain([listen].into_iter().filter(|listen| recorded != Some(*listen))) {
        let target = local_target(data_dir, address.to_string(), identity.clone());
        if let Ok(session) = Session::open(target, timeout).await {
            return Some((session, address));
        }
    }
    None
}

fn local_target(data_dir: &Path, address: String, identity: Identity) -> ClusterTarget {
    let access = Access::Certificate(identity);
    ClusterTarget { origin: Origin::Data(data_dir.to_owned()), addresses: vec![address], access, ssh: None }
}

/// The server of this machine. A user who can read its data directory needs no context for it.
pub fn default_server() -> Option<ClusterTarget> {
    server_for_data_dir(&daemon::data_dir::default_data_dir().ok()?)
}

/// The server that runs on this data directory.
pub fn server_for_data_dir(data_dir: &Path) -> Option<ClusterTarget> {
    let identity = admin_identity(data_dir).ok()?;
    Some(local_target(data_dir, daemon::data_dir::recorded_address(data_dir)?.to_string(), identity))
}

/// The identity of the admin who bootstrapped the cluster. Any user who can read the data directory may use it.
fn admin_identity(data_dir: &Path) -> Result<Identity, Failure> {
    Identity::load(&Layout::new(data_dir).admin_dir(), None, time::now()).map_err(|error| {
        Failure::from_error(Exit::Unauthorised, &error).with_fix(
            "start `orca server` on this data directory, and deploy with a context of its cluster: orca up --context NAME",
        )
    })
}

async fn deploy_project(
    session: &Session,
    selection: &FileSelection,
    args: &UpArgs,
    wait_policy: WaitPolicy,
    output: &Output,
) -> Result<(), Failure> {
    for part in files::split_selection(selection)? {
        Box::pin(deploy_part(session, &part, args, wait_policy, output)).await?;
    }
    Ok(())
}

async fn deploy_part(
    session: &Session,
    selection: &FileSelection,
    args: &UpArgs,
    wait_policy: WaitPolicy,
    output: &Output,
) -> Result<(), Failure> {
    let mut project_files = deploy::read::read_for_cluster(session, selection, output).await?;
    let containers = deploy::container_services(&project_files.projects);
    if !containers.is_empty()
        && let Some(failure) =
            deploy::no_engine_failure(&deploy::wait_for_node_reports(session, FIRST_REPORT_TIMEOUT).await?, &containers)
    {
        return Err(failure.with_see_also("orca doctor"));
    }

    if args.generate_secrets {
        generate_secrets(session, output, &mut project_files).await?;
    }

    let names: SortedSet<ServiceName> = project_files
        .projects
        .iter()
        .flat_map(|project| project.services.keys().map(|service| project.service_name(service)))
        .collect();
    let options = deploy::DeployOptions { wait_policy, ..deploy::DeployOptions::default() };
    let result = deploy::deploy(session, output, project_files, &options).await?;
    if result.has_failed() {
        return result.report(output).map(drop);
    }

    match urls(session, &names).await {
        Ok(urls) => result.with_urls(urls).report(output).map(drop),
        // The project is deployed despite this failure.
        Err(failure) => result.report(output).and(Err(failure)),
    }
}

async fn urls(session: &Session, names: &SortedSet<ServiceName>) -> Result<Urls, Failure> {
    // A node's proxy ports are known once it has sent a report.
    let nodes = deploy::wait_for_node_reports(session, FIRST_REPORT_TIMEOUT).await?;
    let services = session.status(None).await?.services.into_iter().filter(|service| names.contains(&service.name));
    Ok(services.map(|service| (service.name.clone(), display::service_urls(&service, &nodes))).collect())
}

/// Sets a random value for each missing secret, but only if nothing else prevents the deploy, so that a rejected
/// deploy changes nothing.
async fn generate_secrets(session: &Session, output: &Output, project_files: &mut ProjectFiles) -> Result<(), Failure> {
    let Some(failure) = deploy::plan_failure(session, project_files).await? else { return Ok(()) };

    let mut names = SortedSet::new();
    let mut only_needs_random_secrets = !failure.conflicts.is_empty();
    for refusal in &failure.conflicts {
        let Refusal::SecretsMissing { missing } = refusal else {
            only_needs_random_secrets = false;
            continue;
        };
        for (service, name) in missing {
            // A random value cannot serve as a certificate or a password hash, or authenticate a build.
            let project = project_files.projects.iter().find(|project| project.name == service.project);
            let spec = project.and_then(|project| project.services.get(&service.service));
            if spec.is_some_and(|spec| spec.edge.secrets().chain(spec.build_secrets()).any(|secret| secret == name)) {
                only_needs_random_secrets = false;
            }
            let name = SecretName::new(Some(service.project.clone()), name);
            names.insert(name.map_err(|error| Failure::from_error(Exit::InvalidInput, &error))?);
        }
    }
    if !only_needs_random_secrets {
        return Err(project_files.locate_conflicts(failure));
    }

    let mut secrets = Vec::new();
    for name in &names {
        secrets.push(SetSecret { name: name.clone(), value: random_text()? });
    }
    session.call(call::SetSecrets { secrets, only_new: false }).await?;
    for name in names {
        output.print_notice(&Text::plain(format!("secret {name} generated")));
    }
    Ok(())
}

fn random_text() -> Result<String, Failure> {
    let mut bytes = [0; SECRET_BYTES];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Failure::general("the operating system returned no random bytes"))?;
    Ok(hex::encode(bytes))
}
