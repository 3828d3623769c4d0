//! Simulated users who deploy, scale, restart, stop, roll back and remove services at random times.

use std::fmt::Write as _;

use orca_config::toml;
use orca_config::toml::SourceFile;
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::command::put::PutServices;
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedDataKey, SealedValue, SecretName};
use orca_model::spec::{Project, Service, Source};
use orca_model::state::{Availability, DeployedService};
use rand::Rng;

use super::{World, renames};

/// Performs one action and returns the milliseconds until the next, or `None` once fault injection has ended.
pub fn perform_random_action(world: &mut World) -> Option<u64> {
    if world.faults == super::Faults::default() {
        return None;
    }

    let services: Vec<ServiceName> = world.state.services.keys().cloned().collect();
    let chosen_service = match services.len() {
        0 => None,
        count => Some(services[world.rng.random_range(0..count)].clone()),
    };
    if let Some(service) = chosen_service.as_ref().filter(|_| world.rng.random_bool(0.5)) {
        world.connect(service);
    }

    for service in services.iter().filter(|_| world.log.len().is_multiple_of(2)).collect::<Vec<_>>() {
        world.write_rows(service);
    }

    let command = match (world.rng.random_range(0..15), chosen_service) {
        (13, Some(service)) => {
            let command = ["fail", "ok"][world.rng.random_range(0..2)].to_owned();
            let is_job = world.state.services[&service].spec().job.is_some();
            Command::RunOnce { service, command: if is_job { Vec::new() } else { vec![command] } }
        }
        (14, _) => deploy_job(world),
        (12, _) if world.nodes.len() > 1 => {
            let nodes: Vec<NodeId> = world.nodes.keys().copied().collect();
            let node = nodes[world.rng.random_range(0..nodes.len())];
            let availability = if world.rng.random_bool(0.5) { Availability::Drain } else { Availability::Serve };
            Command::SetNodeAvailability { node, availability }
        }
        (0..=4, _) | (_, None) => random_deploy(world),
        (5, Some(service)) => Command::Scale { service, replicas: world.rng.random_range(0..4) },
        (6, Some(service)) => Command::Restart { service, pull: world.rng.random_bool(0.3) },
        (7, Some(service)) => Command::Stop { service },
        (8, Some(service)) => Command::Start { service },
        (9, Some(service)) => {
            let revisions: Vec<_> = world.state.services[&service].revisions.keys().copied().collect();
            let to = revisions[world.rng.random_range(0..revisions.len())];
            Command::Rollback { service, to: world.rng.random_bool(0.3).then_some(to), if_generation: None }
        }
        (10, Some(service)) => Command::Promote { service, revision: None },
        (_, Some(service)) => match world.rng.random_bool(0.3) {
            true => Command::Remove { service, volumes: world.rng.random_bool(0.5) },
            false => Command::Start { service },
        },
    };
    world.try_request(command, true);

    renames::perform_random_action(world);
    // A rebalance immediately follows another command, so that moves coincide with rollouts and drains.
    if world.rng.random_bool(0.5) {
        world.command(world.rebalance_command());
    }
    Some(world.rng.random_range(200..15_000))
}

fn random_deploy(world: &mut World) -> Command {
    let mut text = String::new();
    let required_name = ["web", "api", "db"][world.rng.random_range(0..3)];
    let mut used_routes = Vec::new();
    for name in ["web", "api", "db"] {
        if name != required_name && !world.rng.random_bool(0.5) {
            continue;
        }

        // The image name selects the simulated behaviour: `deaf` never becomes ready, and `fades` stops being ready.
        let behaviour = match world.rng.random_range(0..10) {
            0 => "crash",
            1 => "deaf",
            2 => "missing",
            3 | 4 => "slow",
            5 => "fades",
            _ => "ok",
        };

        let mut tables = "[service.env]\nKEY = \"${secrets.KEY}\"\n".to_owned();
        let version = world.rng.random_range(1..6);
        // Slow pulls are rare, because they take longer than the interval between user commands.
        let pull = match world.rng.random_range(0..40) {
            0 | 1 => "-large",
            2 => "-stalls",
            _ => "",
        };

        let is_exclusive = name == "db";
        // These choices draw no random number, so that seeds keep their other choices.
        let has_image_volume = name == "api" && !world.seed.is_multiple_of(3);
        let has_host_directory = name == "web" && world.seed % 4 == 1;
        let pull = if has_image_volume { format!("{pull}-volume") } else { pull.to_owned() };

        if has_host_directory {
            tables.push_str("[[service.volume]]\nhost = \"/srv/web\"\npath = \"/data\"\n");
        }

        let replicas = if is_exclusive { 1 } else { world.rng.random_range(0..4) };
        // A canary receives a share of the requests, so only a service with routes can use that strategy.
        let routes = random_routes(world, name, &mut used_routes);
        let strategies = if routes.is_empty() { 4 } else { 5 };
        let strategy =
            ["rolling", "rolling", "recreate", "blue-green", "canary"][world.rng.random_range(0..strategies)];
        let _ = write!(
            text,
            "[[service]]\nname = \"{name}\"\nimage = \"{behaviour}:{version}{pull}\"\nport = 80\nreplicas = {replicas}\n"
        );

        text.push_str(&routes);
        if name == "api" && text.contains("name = \"web\"") && world.rng.random_bool(0.3) {
            text.push_str("depends_on = [\"web\"]\n");
        }

        let _ = write!(text, "[service.deploy]\nready_timeout_secs = 20\ndrain_timeout_secs = 5\n");
        if world.rng.random_bool(0.2) {
            let command = if world.rng.random_bool(0.3) { "fail" } else { "ok" };
            let _ = write!(tables, "[service.release]\ncommand = [\"{command}\"]\n");
        }

        if world.rng.random_bool(0.3) {
            let path = ["/ready", "/healthz", "/broken"][world.rng.random_range(0..3)];
            let _ = write!(tables, "[service.readiness]\npath = \"{path}\"\n");
        }

        if is_exclusive {
            let _ = write!(text, "[[service.volume]]\nname = \"{}\"\npath = \"/data\"\n", renames::volume_name(world));
        } else {
            let _ = writeln!(text, "strategy = \"{strategy}\"");
            if strategy == "canary" && version > 3 {
                text.push_str("auto_promote = { after_secs = 10, success_rate = 90 }\n");
            }
            if world.rng.random_bool(0.3) {
                text.push_str("max_unavailable = 1\nmax_surge = 0\n");
            }
        }

        text.push_str(&tables);
    }

    deploy_command(project(&text), world.rng.random_bool(0.1), world.rng.random_bool(0.3))
}

/// All services share a few hosts and paths, so that they take over and shadow each other's routes. The routes of one
/// file are distinct.
fn random_routes(world: &mut World, name: &str, used_routes: &mut Vec<(&'static str, &'static str)>) -> String {
    let host = ["", "domain = \"a.example.com\"\n", "domain = \"b.example.com\"\n", "domain = \"*.example.com\"\n"]
        [world.rng.random_range(0..4)];
    let mut paths: Vec<&str> = ["/*", "/x/*", "/y/*"].into_iter().filter(|_| world.rng.random_bool(0.4)).collect();
    paths.retain(|path| !used_routes.contains(&(host, path)));

    // A database seldom has a route.
    if paths.is_empty() || name == "db" && world.rng.random_bool(0.7) {
        return String::new();
    }

    used_routes.extend(paths.iter().map(|path| (host, *path)));
    format!("{host}routes = {paths:?}\n")
}

/// A command that deploys a job, which may fail, be retried and have a volume.
fn deploy_job(world: &mut World) -> Command {
    let retries = world.rng.random_range(0..3);
    let fails = world.rng.random_bool(0.4);
    let command = if fails { "fail" } else { "ok" };
    let schedule = if world.rng.random_bool(0.3) { "schedule = \"* * * * *\"\n" } else { "" };
    let volume = ["", "[[job.volume]]\nname = \"once\"\npath = \"/data\"\n"][world.rng.random_range(0..2)];
    let timeout = world.rng.random_range(5..60);
    let version = world.rng.random_range(1..4);
    let text = format!(
        "[[job]]\nname = \"once\"\nimage = \"ok:{version}\"\ncommand = [\"{command}\"]\nretries = {retries}\n\
         timeout_secs = {timeout}\n{schedule}{volume}"
    );

    deploy_command(project(&text), false, world.rng.random_bool(0.3))
}

/// A command that deploys a module that runs every minute.
pub fn deploy_scheduled_module(extra_toml: &str) -> Command {
    let job = "[[service]]\nname = \"job\"\nmodule = \"./job.wasm\"\ntriggers = [\"cron:* * * * *\"]";
    deploy_command(project(&format!("{job}\n{extra_toml}\n")), false, false)
}

/// `orca rollback` without `--to`, as the control plane proposes it.
pub fn rollback(world: &World, service: ServiceName) -> Command {
    let to = world.state.services.get(&service).and_then(DeployedService::rollback_target);
    Command::Rollback { service, to, if_generation: None }
}

/// A command that sets a new version of `KEY`, the simulation's only secret.
pub fn set_secret(world: &World) -> Command {
    let name = SecretName::new(None, "KEY").expect("a name");
    let version = world.state.secrets.get(&name).map_or(0, |record| record.version) + 1;
    let value = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(version.to_be_bytes().to_vec()) };
    let key = data_key_id();
    Command::SetSecret { name, version, value: SealedValue { key, version, value } }
}

/// A command that adds the data key with which that secret is encrypted.
pub fn data_key(world: &World) -> Command {
    let key = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
    Command::AddDataKey(SealedDataKey { id: data_key_id(), root: 1, created: world.now, key })
}

fn data_key_id() -> DataKeyId {
    DataKeyId { scope: Scope::Global, version: 1 }
}

/// A command that deploys one service of a project and leaves the others unchanged.
pub fn put_service(name: &ServiceName, spec: Service) -> Command {
    deploy_command(Project::new(name.project.clone(), SortedMap::from([(name.service.clone(), spec)])), false, false)
}

/// Parses a project as if it were a user's file.
pub fn project(text: &str) -> Project {
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    let name = Label::new("app").expect("a label");
    let mut project = toml::project(&file, &name).unwrap_or_else(|problems| panic!("{problems:#?}\n{text}"));
    for service in project.services.values_mut() {
        if let Source::Module(module) = &mut service.source {
            // Each module name gets different content.
            let content = module.path.bytes().fold(0_u64, |sum, byte| sum * 31 % 1_000_003 + u64::from(byte));
            module.digest = Some(format!("{content:064x}"));
        }
    }

    project
}

/// A command that deploys a project, like `orca deploy` with `--prune` and `--replace` if they are set.
pub fn deploy_command(project: Project, prune: bool, replace: bool) -> Command {
    Command::PutServices(PutServices {
        project: project.name,
        services: project.services,
        prune,
        replace,
        if_generation: None,
        settings: None,
        cancels_removal: true,
        allocates_addresses: true,
        record: None,
        secrets: None,
        images: Default::default(),
        built_images: Default::default(),
        resolved_images: Default::default(),
        may_move_data: false,
        host_nodes: Default::default(),
    })
}
