//! Runs scenarios: text files with commands for the simulator, and after each `----` the expected state of the cluster.
//! They are in `tests/scenarios`. `UPDATE_EXPECT=1` rewrites them, and the difference is reviewed like code.
//!
//! ```text
//! nodes 2
//! deploy web image=ok:1 replicas=2
//! settle
//! ----
//! app/web v1: r1 (v1) on n1 ready, r2 (v1) on n2 ready
//! ```

mod action;
mod advice;
mod query;
mod service_file;

use std::fmt::Write as _;
use std::time::Duration;

use orca_cluster::preview;
use orca_cluster::volume::copy_selection;
use orca_model::backup::VolumeName;
use orca_model::collections::SortedMap;
use orca_model::command::put::PutPreview;
use orca_model::command::{Command, CommandResult};
use orca_model::id::{Label, NodeId, ServiceName};
use orca_model::image::LocalSource;
use orca_model::image::command::{ImageCommand, ResolvedImage};
use orca_model::spec::Source;
use orca_model::state::Availability;
use orca_model::state::preview::{PREVIEWS_MAX, PreviewParams};
use orca_model::version::ClusterVersion;
use orca_model::volume::command::VolumeUpdate;
use orca_model::volume::label::CopyId;

use self::action::try_action;
use self::advice::try_advice;
use self::query::try_query;
use self::service_file::service_toml;
use crate::sim::workload::{deploy_command, project, rollback};
use crate::sim::{Faults, Setup, World};

const ALLOW_EMPTY: &str = " --allow-empty-volumes";

/// Runs the commands of a scenario and records the result of each block.
pub fn run(scenario: &str) -> String {
    let mut world: Option<World> = None;
    let mut output = String::new();
    let mut in_expected_output = false;
    for line in scenario.lines() {
        match line {
            "----" => {
                in_expected_output = true;
                output.push_str("----\n");
                let world = world.as_ref().expect("a scenario begins with `nodes N`");
                output.push_str(&world.describe());
            }
            "" => {
                in_expected_output = false;
                output.push('\n');
            }
            _ if in_expected_output || line.starts_with("  ") => {}
            command => {
                output.push_str(command);
                output.push('\n');
                if command.starts_with('#') {
                    continue;
                }

                if let Some(count) = command.strip_prefix("nodes ") {
                    world = Some(create_world(count));
                    continue;
                }

                let world = world.as_mut().expect("a scenario begins with `nodes N`");
                if let Some(response) = run_command(world, command) {
                    let _ = writeln!(output, "  {response}");
                }
            }
        }
    }

    output
}

/// Creates the cluster that the arguments of a `nodes` command describe.
fn create_world(arguments: &str) -> World {
    // Only `nodes 3 defaults` has a default `min_healthy_secs`, which would delay every other scenario.
    let has_defaults = arguments.ends_with(" defaults");
    let count = arguments.trim_end_matches(" defaults");

    // `nodes 3 version=4` is a cluster of an older release.
    let older = count.split_once(" version=").map(|(count, number)| (count, version(number)));
    let (count, version) = older.unwrap_or((count, ClusterVersion::NEWEST));
    let nodes = count.parse().expect("a number of nodes");

    let mut world = World::at_version(Setup { seed: 1, nodes, faults: Faults::default() }, version);
    if !has_defaults {
        world.default_min_healthy = Duration::ZERO;
    }

    world.advance(Duration::from_secs(2));
    world
}

/// Runs one command and returns its immediate output, if any.
fn run_command(world: &mut World, command: &str) -> Option<String> {
    let allow_empty_volumes = command.ends_with(ALLOW_EMPTY);
    let command = command.trim_end_matches(ALLOW_EMPTY);
    let (verb, arguments) = command.split_once(' ').unwrap_or((command, ""));

    if try_action(world, verb, arguments) {
        return None;
    }
    if let Some(output) = try_query(world, verb, arguments) {
        return Some(output);
    }

    if let Some(output) = try_advice(world, verb, arguments) {
        return Some(output);
    }

    let command = match verb {
        "rebalance" => world.rebalance_command(),
        // The downtime, in whole seconds, of the last rollout that stopped the old replica before starting the new one.
        "gap" => {
            let receipt =
                world.state.services[&service(arguments, world)].receipts.back().expect("a rollout has ended");
            return receipt.downtime_ms.map(|millis| format!("{} s", millis / 1_000));
        }
        "rename-volume" => {
            let (from, to) = arguments.split_once(' ').expect("rename-volume app/data store");
            Command::Volume(VolumeUpdate::Rename { volume: from.parse().expect("a volume"), to: label(to) })
        }
        // `orca volume use` with the oldest retained copy of a volume.
        "use-retained" => {
            let volume: VolumeName = arguments.parse().expect("use-retained app/data");
            let copy = &world.state.volumes[&volume].retained[0];
            let ids = [CopyId::new(copy.node, &copy.location)];
            match world
                .with_view(|view| copy_selection::select(view, &volume.project, &ids))
                .expect("there is a leader")
            {
                Ok(copies) => Command::Volume(VolumeUpdate::Use(copies)),
                Err(error) => return Some(format!("refused: {error}")),
            }
        }
        "down" => Command::Remove { service: service(arguments, world), volumes: false },
        "deploy" => {
            deploy_command(project(&arguments.split(" ; ").map(service_toml).collect::<String>()), false, false)
        }
        // As `deploy`, with images for amd64 that one node has. The second node is arm64.
        "deploy-local" => {
            let Command::PutServices(mut put) = deploy_command(project(&service_toml(arguments)), false, false) else {
                unreachable!("it puts services")
            };
            for service in put.services.values() {
                let Source::Image(image) = &service.source else { continue };
                let content = format!("sha256:{image}");
                let architecture = "amd64".to_owned();
                let local = LocalSource { content, architecture, is_replicated: false, copy_error: None };
                put.resolved_images.insert(image.clone(), ResolvedImage::Local(local));
            }

            Command::PutServices(put)
        }
        // The service's image has reached a second node.
        "replicated" => {
            let service = service(arguments, world);
            let local = world.state.services[&service].target_record().local_image.clone().expect("a local image");
            Command::Image(ImageCommand::Replicated { service, content: local.content, error: None })
        }
        // `preview pr-1 600`: a copy of the project for this many seconds.
        "preview" => {
            let (name, seconds) = arguments.split_once(' ').expect("preview pr-1 600");
            let lifetime = Duration::from_secs(seconds.parse().expect("a number of seconds"));
            let from = label("app");
            let name = label(name);
            let images = SortedMap::new();
            let schedules = false;
            let params = PreviewParams { sleep_after: None, from, name, lifetime, images, schedules };

            match preview::copy(&world.state, &params) {
                Ok(copied) => {
                    let put = deploy_command(copied.project, true, true);
                    let Command::PutServices(put) = put else { unreachable!("it puts services") };
                    let PreviewParams { from, name, lifetime, .. } = params;
                    Command::PutPreview(Box::new(PutPreview {
                        name,
                        from,
                        lifetime,
                        limit: PREVIEWS_MAX,
                        put,
                        secrets: SortedMap::new(),
                        volumes: SortedMap::new(),
                    }))
                }
                Err(error) => return Some(format!("refused: {error}")),
            }
        }
        "preview-rm" => Command::RemovePreview { project: label(&format!("app-{arguments}")) },
        "prune" => deploy_command(project(&arguments.split(" ; ").map(service_toml).collect::<String>()), true, false),
        "replace" => {
            deploy_command(project(&arguments.split(" ; ").map(service_toml).collect::<String>()), false, true)
        }
        "scale" => {
            let (name, replicas) = arguments.split_once(' ').expect("scale web 3");
            Command::Scale { service: service(name, world), replicas: replicas.parse().expect("a number") }
        }
        "drain" => Command::SetNodeAvailability { node: node(world, arguments), availability: Availability::Drain },
        "undrain" => Command::SetNodeAvailability { node: node(world, arguments), availability: Availability::Serve },
        "leave" => Command::SetNodeAvailability { node: node(world, arguments), availability: Availability::Leave },
        // Runs a job or, with more words, that command next to a service.
        "run" => {
            let (name, command) = arguments.split_once(' ').unwrap_or((arguments, ""));
            let command = command.split_whitespace().map(str::to_owned).collect();
            Command::RunOnce { service: service(name, world), command }
        }
        "run-attached" => {
            let (name, command) = arguments.split_once(' ').unwrap_or((arguments, ""));
            let command = command.split_whitespace().map(str::to_owned).collect();
            Command::RunAttached { service: service(name, world), command, input: None }
        }
        "node-rm" => Command::RemoveNode { node: node(world, arguments) },
        "stop" => Command::Stop { service: service(arguments, world) },
        "start" => Command::Start { service: service(arguments, world) },
        "restart" => Command::Restart { service: service(arguments, world), pull: false },
        "rm" => Command::Remove { service: service(arguments, world), volumes: true },
        "promote" => Command::Promote { service: service(arguments, world), revision: None },
        "rollback" => match arguments.split_once(' ') {
            Some((name, to)) => Command::Rollback {
                service: service(name, world),
                to: Some(to.parse().expect("rollback web v2")),
                if_generation: None,
            },
            None => rollback(world, service(arguments, world)),
        },
        other => panic!("`{other}` is no command of a story"),
    };

    match world.request(command, allow_empty_volumes) {
        Ok(CommandResult::Done { .. }) => None,
        Ok(CommandResult::Unchanged { .. }) => Some("unchanged".to_owned()),
        Ok(CommandResult::Refused(refusal)) => Some(format!("refused: {refusal}")),
        Err(hazard) => Some(format!("refused: {}\n  {}", hazard.message, hazard.hint)),
    }
}

/// The service of this name in the project `app`, which all scenarios use.
fn service(name: &str, world: &World) -> ServiceName {
    world.service(&format!("app/{name}"))
}

fn version(number: &str) -> ClusterVersion {
    ClusterVersion(number.parse().expect("a cluster version"))
}

fn label(text: &str) -> Label {
    Label::new(text).expect("a name")
}

fn node(world: &World, name: &str) -> NodeId {
    world.nodes.values().find(|node| node.name == name).map(|node| node.id).expect("a node's name")
}
