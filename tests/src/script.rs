//! Stories: commands in a text file, and after each the state of the world. One file for each story in
//! `tests/scenarios`; `UPDATE_EXPECT=1` rewrites them, and the difference is reviewed like code.
//!
//! ```text
//! nodes 2
//! deploy web image=ok:1 replicas=2
//! settle
//! ----
//! app/web v1: r1 (v1) on n1 ready, r2 (v1) on n2 ready
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use orca_cluster::plan::version::explain;
use orca_cluster::preview;
use orca_cluster::view::View;
use orca_diagnose::status;
use orca_model::command::image::{ImageCommand, ResolvedImage};
use orca_model::command::put::PutPreview;
use orca_model::command::volume::VolumeUpdate;
use orca_model::command::{Applied, Command};
use orca_model::id::{Label, NodeId};
use orca_model::spec::Source;
use orca_model::spec::image::LocalSource;
use orca_model::state::Availability;
use orca_model::state::preview::{PREVIEWS_MAX, PreviewParams};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::sim::workload::{project, put, rollback};
use crate::sim::{Faults, Setup, World, gpus};

/// How long a story may take to settle.
const SETTLE_MAX: Duration = Duration::from_secs(600);
const ALLOW_EMPTY: &str = " --allow-empty-volumes";

/// Runs the commands of a story and records the result of each block.
pub fn run(story: &str) -> String {
    let mut world: Option<World> = None;
    let mut output = String::new();
    let mut in_answer = false;
    for line in story.lines() {
        match line {
            "----" => {
                in_answer = true;
                output.push_str("----\n");
                let world = world.as_ref().expect("a story begins with `nodes N`");
                output.push_str(&world.describe());
            }
            "" => {
                in_answer = false;
                output.push('\n');
            }
            _ if in_answer || line.starts_with("  ") => {}
            command => {
                output.push_str(command);
                output.push('\n');
                if command.starts_with('#') {
                    continue;
                }
                if let Some(count) = command.strip_prefix("nodes ") {
                    // Only `nodes 3 defaults` has a default `min_healthy_secs`, which would delay every other story.
                    let has_defaults = count.ends_with(" defaults");
                    let count = count.trim_end_matches(" defaults");
                    // `nodes 3 version=1` is a cluster of an older release.
                    let older = count.split_once(" version=").map(|(count, number)| (count, version(number)));
                    let (count, version) = older.unwrap_or((count, ClusterVersion::NEWEST));
                    let nodes = count.parse().expect("a number of nodes");
                    let mut fresh = World::at_version(Setup { seed: 1, nodes, faults: Faults::default() }, version);
                    if !has_defaults {
                        fresh.default_min_healthy = Duration::ZERO;
                    }
                    fresh.advance(Duration::from_secs(2));
                    world = Some(fresh);
                    continue;
                }
                let world = world.as_mut().expect("a story begins with `nodes N`");
                if let Some(answer) = step(world, command) {
                    let _ = writeln!(output, "  {answer}");
                }
            }
        }
    }
    output
}

/// Runs one command and returns its immediate output, if any.
fn step(world: &mut World, command: &str) -> Option<String> {
    let allow_empty_volumes = command.ends_with(ALLOW_EMPTY);
    let command = command.trim_end_matches(ALLOW_EMPTY);
    let (verb, rest) = command.split_once(' ').unwrap_or((command, ""));
    let service = |name: &str, world: &World| world.service(&format!("app/{name}"));
    let command = match verb {
        "settle" => {
            assert!(world.settle(SETTLE_MAX), "it does not settle:\n{}", world.describe());
            world.check_settled();
            return None;
        }
        "advance" => {
            let seconds: f64 = rest.trim_end_matches('s').parse().expect("advance 2.5s");
            world.advance(Duration::from_secs_f64(seconds));
            return None;
        }
        // Advances to just after the next due time of one of the service's schedules.
        "until-due" => {
            let next = world.state.services[&service(rest, world)].schedules.values().filter_map(|s| s.next).min();
            let due = next.expect("it has a schedule");
            world.advance(due.since(world.wall()) + Duration::from_millis(80));
            return None;
        }
        // Shifts the clock forward or back by this many seconds.
        "clock" => {
            world.set_clock(rest.parse().expect("clock -3600"));
            return None;
        }
        "kill" => {
            world.kill_container(rest.parse().expect("kill r1"));
            return None;
        }
        // The replicas whose probes time out from now on: `overload r1 r2`.
        "overload" => {
            let replicas: BTreeSet<_> = rest.split_whitespace().map(|id| id.parse().expect("overload r1")).collect();
            world.nodes.values_mut().for_each(|node| node.runtime.overloaded.clone_from(&replicas));
            return None;
        }
        "connect" => {
            world.connect(&service(rest, world));
            return None;
        }
        // How many replicas and jobs each node has.
        "load" => {
            let count = |id: &NodeId| world.state.placements.values().filter(|placed| placed.node == *id).count();
            return Some(world.nodes.keys().map(|id| count(id).to_string()).collect::<Vec<_>>().join("/"));
        }
        "rebalance" => world.rebalance(),
        "rebalance-plan" => {
            let plan = world.plan_rebalance();
            let moves =
                plan.moves.iter().map(|it| format!("{} {} from {} to {}", it.service, it.replica, it.from, it.to));
            let fixed = plan.fixed.iter().map(|it| format!("{} {} stays: {}", it.service, it.replica, it.reason));
            let after: Vec<String> = plan.nodes.iter().map(|node| node.after.to_string()).collect();
            return Some(moves.chain(fixed).chain([after.join("/")]).collect::<Vec<_>>().join("\n  "));
        }
        "moves" => {
            let moves = world.with_view(status::moves::moves).expect("somebody leads").into_iter().map(|it| {
                let reason = it.reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
                format!("{} {:?}{reason}", it.replica, it.state)
            });
            return Some(moves.collect::<Vec<_>>().join(", "));
        }
        "cut" => {
            let receipt = world.state.services[&service(rest, world)].receipts.back().expect("a rollout has ended");
            return Some(receipt.during.cut.to_string());
        }
        // The downtime of the last stop-first rollout, in whole seconds.
        "gap" => {
            let receipt = world.state.services[&service(rest, world)].receipts.back().expect("a rollout has ended");
            return receipt.gap_ms.map(|millis| format!("{} s", millis / 1_000));
        }
        "kill-agent" => {
            world.kill_agent(node(world, rest));
            return None;
        }
        // An announced restart that takes the given number of seconds: `restart-agent n2 12`, or `restart-agent n2 12
        // version=2`. With `reload-agent`, the node announces a handover.
        "restart-agent" | "reload-agent" => {
            let (rest, binary) =
                rest.split_once(" version=").map_or((rest, None), |(rest, n)| (rest, Some(version(n))));
            let (name, seconds) = rest.split_once(' ').expect("restart-agent n2 12");
            let after = Duration::from_secs(seconds.parse().expect("a number of seconds"));
            world.restart_agent(node(world, name), after, binary, verb == "reload-agent");
            return None;
        }
        // The cluster version, and why it is not the newest.
        "version" => {
            let (leader, recent) = (world.leader.as_ref().expect("somebody leads"), BTreeMap::new());
            let (state, inventory, sent) = (&*world.state, leader.inventory(), leader.sent());
            let why = explain(View { state, inventory, sent, recent: &recent, now: world.now }, ClusterVersion::NEWEST);
            return Some(match state.version {
                ClusterVersion::NEWEST => state.version.to_string(),
                older => format!("{older}: {}; {}", why.cause, why.next_step),
            });
        }
        "cut-off" => {
            world.cut_off(node(world, rest));
            return None;
        }
        "heal" => {
            world.heal(node(world, rest));
            return None;
        }
        "engine-fails" => {
            world.engine_fails(node(world, rest));
            return None;
        }
        "engine-back" => {
            world.engine_back(node(world, rest));
            return None;
        }
        "ledger-fails" => {
            world.disk_full(node(world, rest));
            return None;
        }
        "ledger-back" => {
            world.disk_free(node(world, rest));
            return None;
        }
        // Sets an operator's label on a node: `label n1 zone=eu`.
        "label" => {
            let (name, label) = rest.split_once(' ').expect("label n1 zone=eu");
            let (key, value) = label.split_once('=').expect("key=value");
            let id = node(world, name);
            let node = world.nodes.get_mut(&id).expect("it was found by its name");
            node.labels.insert(key.to_owned(), value.to_owned());
            return None;
        }
        // Gives a node a GPU: `gpu n1 GPU-a`.
        "gpu" => {
            let (name, gpu) = rest.split_once(' ').expect("gpu n1 GPU-a");
            let id = node(world, name);
            world.nodes.get_mut(&id).expect("it was found by its name").gpus.push(gpus::gpu(gpu));
            return None;
        }
        // The voting servers, as the control plane would report them.
        "voters" => {
            let voters = rest.split(' ').map(|name| node(world, name)).collect();
            let now = world.now;
            world.leader.as_mut().expect("somebody leads").handle_voters(voters, now);
            return None;
        }
        "change-leader" => {
            world.change_leader();
            return None;
        }
        // How long each service may take to start a response.
        "response-timeouts" => {
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("somebody leads");
            let services = desired_states.last().map(|desired| &desired.tables.services).into_iter().flatten();
            let each: Vec<String> = services.map(|(name, up)| format!("{name} {:?}", up.response_timeout)).collect();
            return Some(each.join(", "));
        }
        // Which replicas get requests, and which share of them.
        "tables" => {
            let name = service(rest, world);
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("somebody leads");
            // Until a new leader has sent a desired state, nodes keep the tables that they have.
            let in_use = world.nodes.values().next().map(|node| &*node.tables);
            let tables = desired_states.last().map(|desired| &desired.tables).or(in_use);
            let backends = tables.and_then(|tables| tables.services.get(&name)).map_or(&[][..], |up| &up.backends);
            let shares: Vec<String> =
                backends.iter().map(|b| format!("{} ({}) x{}", b.replica, b.revision, b.weight)).collect();
            return Some(if shares.is_empty() { "nobody".to_owned() } else { shares.join(", ") });
        }
        // The service that serves each route, or why none does.
        "routes" => {
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("somebody leads");
            let Some(tables) = desired_states.last().map(|desired| &desired.tables) else {
                return Some("none".to_owned());
            };
            let routes = tables.routes.iter().map(|(route, name)| {
                let (route, upstream) = (String::from(route.clone()), &tables.services[name]);
                let revisions: BTreeSet<String> = upstream.backends.iter().map(|b| b.revision.to_string()).collect();
                match revisions.is_empty() {
                    true => format!("{route} by {name}, {:?}", upstream.absence),
                    false => format!("{route} by {name} {}", revisions.into_iter().collect::<Vec<_>>().join(" and ")),
                }
            });
            let routes: Vec<String> = routes.collect();
            return Some(if routes.is_empty() { "none".to_owned() } else { routes.join("; ") });
        }
        // The user-visible state of a service, as a word or as a sentence.
        "state" | "why" => {
            let (leader, recent) = (world.leader.as_ref().expect("somebody leads"), BTreeMap::new());
            let (state, inventory, sent) = (&*world.state, leader.inventory(), leader.sent());
            let view = View { state, inventory, sent, recent: &recent, now: world.now };
            let name = service(rest, world);
            let waiting = leader.waiting().get(&name).map_or(&[][..], Vec::as_slice);
            let told = status::service(view, &name, &world.state.services[&name], waiting);
            return Some(match &told.why {
                _ if verb == "state" => format!("{:?}", told.state),
                Some(why) => why.cause.clone(),
                None => "nothing is wrong".to_owned(),
            });
        }
        "volumes" => {
            let kept = world.nodes.values().flat_map(|node| {
                node.runtime.storage.volume_names().map(|volume| format!("{volume} on {}", node.name))
            });
            let kept: Vec<String> = kept.collect();
            return Some(if kept.is_empty() { "none".to_owned() } else { kept.join(", ") });
        }
        "records" => {
            let records = world.state.volumes.iter().map(|(name, record)| {
                let retained = record.retained.iter().map(|copy| format!(", {:?} copy", copy.reason));
                let node = world.state.node_name(record.node);
                format!("{name} {:?} on {node}{}", record.status, retained.collect::<String>())
            });
            let records: Vec<String> = records.collect();
            return Some(if records.is_empty() { "none".to_owned() } else { records.join("; ") });
        }
        // Each running container of the service writes a row to its data directory.
        "write" => {
            let name = service(rest, world);
            world.write_rows(&name);
            return None;
        }
        // The rows that each running container of the service sees.
        "rows" => {
            let name = service(rest, world);
            let rows = world.nodes.values().flat_map(|node| {
                let running =
                    node.runtime.containers.iter().filter(|(_, it)| it.service == name && it.running.is_some());
                running.map(|(id, _)| format!("{id}: {}", node.runtime.storage.rows(*id).len()))
            });
            let rows: Vec<String> = rows.collect();
            return Some(if rows.is_empty() { "nothing runs".to_owned() } else { rows.join(", ") });
        }
        // `docker system prune --volumes`.
        "prune-volumes" => {
            let id = node(world, rest);
            world.nodes.get_mut(&id).expect("it was found by its name").runtime.storage.prune();
            return None;
        }
        // The nodes delete anonymous volumes with their containers, as releases of cluster version 1 do.
        "delete-anonymous-volumes" => {
            world.nodes.values_mut().for_each(|node| node.runtime.storage.deletes_anonymous = true);
            return None;
        }
        // Checks the invariants about data also in a cluster without volume records.
        "check-data" => {
            world.invariants.data.is_enforced = true;
            return None;
        }
        // Checks the invariants about users' choices, which need a new image in every deploy.
        "check-intent" => {
            world.invariants.intent.is_enforced = true;
            return None;
        }
        // How many containers of each image a service runs: `ok:1 x2, ok:2 x1`. Nodes that are cut off do not count.
        "images" => {
            let (name, mut counts) = (service(rest, world), BTreeMap::<&str, u32>::new());
            let nodes = world.nodes.values().filter(|node| !node.cut_off);
            for container in nodes.flat_map(|node| node.runtime.containers.values()) {
                if container.service == name && container.running.is_some() && container.once.is_none() {
                    *counts.entry(container.image.as_str()).or_default() += 1;
                }
            }
            let counts: Vec<String> = counts.iter().map(|(image, count)| format!("{image} x{count}")).collect();
            return Some(if counts.is_empty() { "none".to_owned() } else { counts.join(", ") });
        }
        // How many replicas and attempts are placed on a node.
        "placed-on" => {
            let id = node(world, rest);
            return Some(world.state.placements.values().filter(|placed| placed.node == id).count().to_string());
        }
        // Invariant 18 no longer expects the rows that the service has written.
        "release-rows" => {
            let name = service(rest, world);
            world.invariants.data.release(&name);
            return None;
        }
        "rename-volume" => {
            let (from, to) = rest.split_once(' ').expect("rename-volume app/data store");
            Command::Volume(VolumeUpdate::Rename { volume: from.parse().expect("a volume"), to: label(to) })
        }
        "down" => Command::Remove { service: service(rest, world), volumes: false },
        // The events of one kind.
        "events" => {
            let texts = world
                .state
                .events
                .iter()
                .filter(|event| event.kind.to_string() == rest)
                .map(|event| event.text.clone());
            let texts: Vec<String> = texts.collect();
            return Some(if texts.is_empty() { "none".to_owned() } else { texts.join("; ") });
        }
        // The number of actions on a replica, excluding probes.
        "touched" => {
            let replica = rest.parse().expect("touched r1");
            let times: u64 = world.nodes.values().filter_map(|node| node.runtime.touched.get(&replica)).sum();
            return Some(format!("{times} times"));
        }
        "reports" => {
            let id = node(world, rest);
            let interval = world.nodes[&id].state_machine.as_ref().expect("it runs").report_interval();
            return Some(format!("every {} ms", interval.as_millis()));
        }
        // The next due times of the schedules that are still to be decided.
        "schedules" => {
            let records = &world.state.services[&service(rest, world)].schedules;
            let next = records.iter().map(|(cron, record)| {
                format!("`{cron}` {}", record.next.map_or_else(|| "never".to_owned(), Timestamp::to_minute))
            });
            let next: Vec<String> = next.collect();
            return Some(if next.is_empty() { "none".to_owned() } else { next.join(", ") });
        }
        // The scheduled runs, and where they ran.
        "runs" => {
            let (name, runs) = (service(rest, world), &world.invariants.runs);
            let runs = runs.iter().filter(|((service, ..), _)| *service == name);
            let runs: Vec<String> =
                runs.map(|((_, _, due), replica)| format!("{} on {replica}", due.to_minute())).collect();
            return Some(if runs.is_empty() { "never".to_owned() } else { runs.join(", ") });
        }
        // The one-off runs and their results.
        "attempts" => {
            let attempts = &world.state.services[&service(rest, world)].attempts;
            let attempts = attempts.all.iter().map(|attempt| {
                let ended =
                    attempt.ended.as_ref().map_or_else(|| "is not over".to_owned(), |end| end.result.to_string());
                format!("{} {ended}", attempt.in_words())
            });
            let attempts: Vec<String> = attempts.collect();
            return Some(if attempts.is_empty() { "none".to_owned() } else { attempts.join("; ") });
        }
        "receipt" => {
            let deployed = &world.state.services[&service(rest, world)];
            let receipt = deployed.receipts.back().expect("a rollout has ended");
            let failure = receipt.failure.as_ref().map_or(String::new(), |f| format!(", because {}", f.cause));
            return Some(format!("{} {:?}, {} replaced{failure}", receipt.revision, receipt.outcome, receipt.replaced));
        }
        "deploy" => put(project(&rest.split(" ; ").map(spec).collect::<String>()), false, false),
        // As `deploy`, with images for amd64 that one node has. The second node is arm64.
        "deploy-local" => {
            let Command::PutServices(mut put) = put(project(&spec(rest)), false, false) else {
                unreachable!("it puts services")
            };
            for service in put.services.values() {
                let Source::Image(image) = &service.source else { continue };
                let (content, architecture) = (format!("sha256:{image}"), "amd64".to_owned());
                let local = LocalSource { content, architecture, is_replicated: false, copy_error: None };
                put.resolved.insert(image.clone(), ResolvedImage::Local(local));
            }
            Command::PutServices(put)
        }
        // The service's image has reached a second node.
        "replicated" => {
            let service = service(rest, world);
            let local = world.state.services[&service].target_record().local.clone().expect("a local image");
            Command::Image(ImageCommand::Replicated { service, content: local.content, error: None })
        }
        "rolling-out" => return Some(world.state.services[&service(rest, world)].rollout.is_some().to_string()),
        // `preview pr-1 600`: a copy of the project for this many seconds.
        "preview" => {
            let (name, seconds) = rest.split_once(' ').expect("preview pr-1 600");
            let lifetime = Duration::from_secs(seconds.parse().expect("a number of seconds"));
            let (from, name) = (label("app"), label(name));
            let (images, schedules) = (BTreeMap::new(), false);
            let wish = PreviewParams { from, name, lifetime, images, schedules };
            match preview::copy(&world.state, &wish) {
                Ok(copied) => {
                    let put = put(copied.project, true, true);
                    let Command::PutServices(put) = put else { unreachable!("it puts services") };
                    let PreviewParams { from, name, lifetime, .. } = wish;
                    Command::PutPreview(Box::new(PutPreview {
                        name,
                        from,
                        lifetime,
                        limit: PREVIEWS_MAX,
                        put,
                        secrets: BTreeMap::new(),
                        volumes: BTreeMap::new(),
                    }))
                }
                Err(unable) => return Some(format!("refused: {unable}")),
            }
        }
        "preview-rm" => Command::RemovePreview { project: label(&format!("app-{rest}")) },
        "prune" => put(project(&rest.split(" ; ").map(spec).collect::<String>()), true, false),
        "replace" => put(project(&rest.split(" ; ").map(spec).collect::<String>()), false, true),
        "scale" => {
            let (name, replicas) = rest.split_once(' ').expect("scale web 3");
            Command::Scale { service: service(name, world), replicas: replicas.parse().expect("a number") }
        }
        "drain" => Command::SetNodeDuty { node: node(world, rest), duty: Availability::Drain },
        "undrain" => Command::SetNodeDuty { node: node(world, rest), duty: Availability::Serve },
        "leave" => Command::SetNodeDuty { node: node(world, rest), duty: Availability::Leave },
        // Runs a job or, with more words, that command next to a service.
        "run" => {
            let (name, command) = rest.split_once(' ').unwrap_or((rest, ""));
            let command = command.split_whitespace().map(str::to_owned).collect();
            Command::RunOnce { service: service(name, world), command }
        }
        "run-attached" => {
            let (name, command) = rest.split_once(' ').unwrap_or((rest, ""));
            let command = command.split_whitespace().map(str::to_owned).collect();
            Command::RunAttached { service: service(name, world), command, input: None }
        }
        "node-rm" => Command::RemoveNode { node: node(world, rest) },
        "stop" => Command::Stop { service: service(rest, world) },
        "start" => Command::Start { service: service(rest, world) },
        "restart" => Command::Restart { service: service(rest, world), pull: false },
        "rm" => Command::Remove { service: service(rest, world), volumes: true },
        "promote" => Command::Promote { service: service(rest, world) },
        "rollback" => match rest.split_once(' ') {
            Some((name, to)) => {
                Command::Rollback { service: service(name, world), to: Some(to.parse().expect("rollback web v2")) }
            }
            None => rollback(world, service(rest, world)),
        },
        other => panic!("`{other}` is no command of a story"),
    };
    match world.request(command, allow_empty_volumes) {
        Ok(Applied::Done { .. }) => None,
        Ok(Applied::Unchanged { .. }) => Some("unchanged".to_owned()),
        Ok(Applied::Refused(refusal)) => Some(format!("refused: {refusal}")),
        Err(hazard) => Some(format!("refused: {}\n  {}", hazard.message, hazard.hint)),
    }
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

/// Converts `web image=ok:1 replicas=2 strategy=rolling volume=data` to the text of a service file. ` ; ` separates
/// services.
fn spec(words: &str) -> String {
    let mut words = words.split(' ');
    let name = words.next().unwrap_or_default();
    if let Some(name) = name.strip_prefix("job:") {
        return job(name, words);
    }
    let mut top = format!("[[service]]\nname = \"{name}\"\n");
    let (mut deploy, mut tables, mut port) = (String::new(), String::new(), true);
    for word in words {
        let (key, value) = word.split_once('=').expect("key=value");
        let _ = match key {
            "image" | "domain" | "network" => writeln!(top, "{key} = \"{value}\""),
            // `./a.wasm`, or `./a.wasm@600` with its time-out.
            "module" => {
                port = false;
                let (path, seconds) = value.split_once('@').unwrap_or((value, "30"));
                writeln!(top, "{key} = {{ path = \"{path}\", timeout_secs = {seconds} }}")
            }
            "cron" => writeln!(top, "triggers = [\"cron:{}\"]", value.replace('_', " ")),
            "port" => {
                port = value != "none";
                Ok(())
            }
            "routes" => writeln!(top, "{key} = {:?}", value.split(',').collect::<Vec<_>>()),
            "shared_paths" | "ephemeral_paths" => writeln!(top, "{key} = [\"{value}\"]"),
            "replicas" | "response_timeout_secs" => writeln!(top, "{key} = {value}"),
            // `db`, or `db:started`.
            "needs" => match value.split_once(':') {
                None => writeln!(top, "depends_on = [\"{value}\"]"),
                Some((other, condition)) => writeln!(top, "depends_on = {{ {other} = \"{condition}\" }}"),
            },
            "release" => writeln!(tables, "[service.release]\ncommand = [\"{value}\"]"),
            "strategy" => writeln!(deploy, "{key} = \"{value}\""),
            "max_surge" | "max_unavailable" | "canary_weight" | "ready_timeout_secs" | "drain_timeout_secs" => {
                writeln!(deploy, "{key} = {value}")
            }
            "min_healthy_secs" => writeln!(deploy, "{key} = {value}"),
            "auto_promote_secs" => writeln!(deploy, "auto_promote = {{ after_secs = {value} }}"),
            "volume" => writeln!(tables, "[[service.volume]]\nname = \"{value}\"\npath = \"/data\""),
            "host_path" => writeln!(tables, "[[service.volume]]\nhost = \"{value}\"\npath = \"/data\""),
            "readiness" | "liveness" => writeln!(tables, "[service.{key}]\npath = \"{value}\"\ninterval_secs = 1"),
            "node" | "spread" => writeln!(tables, "[service.placement]\n{key} = \"{value}\""),
            "placement" => writeln!(tables, "[service.placement]\nstrategy = \"{value}\""),
            "gpus" => writeln!(tables, "[service.resources]\ngpu.count = {value}"),
            "memory" => writeln!(tables, "[service.resources]\nmemory = \"{value}\""),
            "cpu" => writeln!(tables, "[service.resources]\ncpu = {value}"),
            other => panic!("`{other}` is no word of a deploy"),
        };
    }
    if port {
        top.push_str("port = 80\n");
    }
    format!("{top}[service.deploy]\n{deploy}{tables}")
}

/// `job:backup image=ok:1 command=fail cron=0_3_*_*_* retries=2`.
fn job<'a>(name: &str, words: impl Iterator<Item = &'a str>) -> String {
    let (mut top, mut tables) = (format!("[[job]]\nname = \"{name}\"\n"), String::new());
    for word in words {
        let (key, value) = word.split_once('=').expect("key=value");
        let _ = match key {
            "image" => writeln!(top, "{key} = \"{value}\""),
            "command" => writeln!(top, "{key} = [\"{value}\"]"),
            "cron" => writeln!(top, "schedule = \"{}\"", value.replace('_', " ")),
            "retries" | "timeout_secs" => writeln!(top, "{key} = {value}"),
            "needs" => writeln!(top, "depends_on = [\"{value}\"]"),
            "volume" => writeln!(tables, "[[job.volume]]\nname = \"{value}\"\npath = \"/data\""),
            "node" => writeln!(tables, "[job.placement]\n{key} = \"{value}\""),
            other => panic!("`{other}` is no word of a job"),
        };
    }
    top + &tables
}
