//! The scenario commands that print part of the simulated state, and change nothing.

use orca_cluster::plan::version::explain;
use orca_cluster::view::View;
use orca_diagnose::status;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::{node, service};
use crate::sim::World;

/// The output of the query that `verb` names, or `None` if it names none.
pub(super) fn try_query(world: &World, verb: &str, arguments: &str) -> Option<String> {
    match verb {
        // How many replicas and jobs each node has.
        "load" => {
            let count = |id: &NodeId| world.state.placements.values().filter(|placed| placed.node == *id).count();
            Some(world.nodes.keys().map(|id| count(id).to_string()).collect::<Vec<_>>().join("/"))
        }
        "rebalance-plan" => {
            let plan = world.plan_rebalance();
            let moves = plan.moves.iter().map(|planned| {
                format!("{} {} from {} to {}", planned.service, planned.replica, planned.from, planned.to)
            });
            let fixed = plan
                .unmovable
                .iter()
                .map(|fixed| format!("{} {} stays: {}", fixed.service, fixed.replica, fixed.reason));
            let after: Vec<String> = plan.nodes.iter().map(|node| node.after.to_string()).collect();
            Some(moves.chain(fixed).chain([after.join("/")]).collect::<Vec<_>>().join("\n  "))
        }
        // The state of each move of the last rebalance.
        "moves" => {
            let moves = world.with_view(status::moves::moves).expect("there is a leader").into_iter().map(|status| {
                let reason = status.reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
                format!("{} {:?}{reason}", status.replica, status.state)
            });
            Some(moves.collect::<Vec<_>>().join(", "))
        }
        // The number of requests that the last rollout cut off.
        "cut" => {
            let receipt =
                world.state.services[&service(arguments, world)].receipts.back().expect("a rollout has ended");
            Some(receipt.during.interrupted.to_string())
        }
        // The cluster version, and why it is not the newest.
        "version" => {
            let diagnosis = world.with_view(|view| explain(view, ClusterVersion::NEWEST)).expect("there is a leader");
            Some(match world.state.version {
                ClusterVersion::NEWEST => world.state.version.to_string(),
                older => format!("{older}: {}; {}", diagnosis.cause, diagnosis.next_step),
            })
        }
        // How long each service may take to start a response.
        "response-timeouts" => {
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("there is a leader");
            let services = desired_states.last().map(|desired| &desired.tables.services).into_iter().flatten();
            let timeouts: Vec<String> =
                services.map(|(name, upstream)| format!("{name} {:?}", upstream.response_timeout)).collect();
            Some(timeouts.join(", "))
        }
        // Which replicas get requests, and which share of them.
        "tables" => {
            let name = service(arguments, world);
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("there is a leader");

            // Until a new leader has sent a desired state, nodes keep the tables that they have.
            let in_use = world.nodes.values().next().map(|node| &*node.tables);
            let tables = desired_states.last().map(|desired| &desired.tables).or(in_use);
            let backends =
                tables.and_then(|tables| tables.services.get(&name)).map_or(&[][..], |upstream| &upstream.backends);
            let shares: Vec<String> = backends
                .iter()
                .map(|backend| format!("{} ({}) x{}", backend.replica, backend.revision, backend.weight))
                .collect();

            Some(if shares.is_empty() { "nobody".to_owned() } else { shares.join(", ") })
        }
        // The service that serves each route, or why none does.
        "routes" => {
            let desired_states =
                world.leader.as_ref().map(|leader| leader.desired_states().values()).expect("there is a leader");
            let Some(tables) = desired_states.last().map(|desired| &desired.tables) else {
                return Some("none".to_owned());
            };

            let routes = tables.routes.iter().map(|(route, name)| {
                let route = String::from(route.clone());
                let upstream = &tables.services[name];
                let revisions: SortedSet<String> =
                    upstream.backends.iter().map(|backend| backend.revision.to_string()).collect();
                match revisions.is_empty() {
                    true => format!("{route} by {name}, {:?}", upstream.no_backend_reason),
                    false => format!("{route} by {name} {}", revisions.into_iter().collect::<Vec<_>>().join(" and ")),
                }
            });
            let routes: Vec<String> = routes.collect();

            Some(if routes.is_empty() { "none".to_owned() } else { routes.join("; ") })
        }
        // The user-visible state of a service, as a word or as a sentence.
        "state" | "why" => {
            let leader = world.leader.as_ref().expect("there is a leader");
            let recent = SortedMap::new();
            let state = &*world.state;
            let inventory = leader.inventory();
            let sent = leader.sent_versions();
            let view = View { state, inventory, sent_versions: sent, recent_traffic: &recent, now: world.now };
            let name = service(arguments, world);
            let waiting = leader.waiting().get(&name).map_or(&[][..], Vec::as_slice);
            let status = status::service(view, &name, &world.state.services[&name], waiting);

            Some(match &status.diagnosis {
                _ if verb == "state" => format!("{:?}", status.state),
                Some(diagnosis) => diagnosis.cause.clone(),
                None => "nothing is wrong".to_owned(),
            })
        }
        // The Docker volumes that exist on the nodes.
        "volumes" => {
            let volumes = world.nodes.values().flat_map(|node| {
                node.runtime.storage.volume_names().map(|volume| format!("{volume} on {}", node.name))
            });
            let volumes: Vec<String> = volumes.collect();
            Some(if volumes.is_empty() { "none".to_owned() } else { volumes.join(", ") })
        }
        // The volumes that the cluster state tracks, with their retained copies.
        "records" => {
            let records = world.state.volumes.iter().map(|(name, record)| {
                let retained = record.retained.iter().map(|copy| format!(", {:?} copy", copy.reason));
                let node = world.state.node_name(record.node);
                format!("{name} {:?} on {node}{}", record.status, retained.collect::<String>())
            });
            let records: Vec<String> = records.collect();
            Some(if records.is_empty() { "none".to_owned() } else { records.join("; ") })
        }
        // The rows that each running container of the service sees.
        "rows" => {
            let name = service(arguments, world);
            let rows = world.nodes.values().flat_map(|node| {
                let running = node
                    .runtime
                    .containers
                    .iter()
                    .filter(|(_, container)| container.service == name && container.running_since.is_some());
                running.map(|(id, _)| format!("{id}: {}", node.runtime.storage.rows(*id).len()))
            });
            let rows: Vec<String> = rows.collect();

            Some(if rows.is_empty() { "nothing runs".to_owned() } else { rows.join(", ") })
        }
        // How many containers of each image a service runs: `ok:1 x2, ok:2 x1`. Nodes that are cut off do not count.
        "images" => {
            let name = service(arguments, world);
            let mut counts = SortedMap::<&str, u32>::new();
            let nodes = world.nodes.values().filter(|node| !node.cut_off);
            for container in nodes.flat_map(|node| node.runtime.containers.values()) {
                if container.service == name
                    && container.running_since.is_some()
                    && container.one_off_exit_code.is_none()
                {
                    *counts.entry(container.image.as_str()).or_default() += 1;
                }
            }

            let counts: Vec<String> = counts.iter().map(|(image, count)| format!("{image} x{count}")).collect();
            Some(if counts.is_empty() { "none".to_owned() } else { counts.join(", ") })
        }
        // How many replicas and attempts are placed on a node.
        "placed-on" => {
            let id = node(world, arguments);
            Some(world.state.placements.values().filter(|placed| placed.node == id).count().to_string())
        }
        // The events of one kind.
        "events" => {
            let texts = world
                .state
                .events
                .iter()
                .filter(|event| event.kind.to_string() == arguments)
                .map(|event| event.text.clone());
            let texts: Vec<String> = texts.collect();
            Some(if texts.is_empty() { "none".to_owned() } else { texts.join("; ") })
        }
        // The number of actions on a replica, excluding probes.
        "touched" => {
            let replica = arguments.parse().expect("touched r1");
            let times: u64 = world.nodes.values().filter_map(|node| node.runtime.action_counts.get(&replica)).sum();
            Some(format!("{times} times"))
        }
        // The interval between a node's reports.
        "reports" => {
            let id = node(world, arguments);
            let interval = world.nodes[&id].reconciler.as_ref().expect("it runs").report_interval();
            Some(format!("every {} ms", interval.as_millis()))
        }
        // The next due time of each of the service's cron schedules.
        "schedules" => {
            let records = &world.state.services[&service(arguments, world)].schedules;
            let next = records.iter().map(|(cron, record)| {
                format!("`{cron}` {}", record.next.map_or_else(|| "never".to_owned(), Timestamp::format_utc_minute))
            });
            let next: Vec<String> = next.collect();
            Some(if next.is_empty() { "none".to_owned() } else { next.join(", ") })
        }
        // The scheduled runs, and where they ran.
        "runs" => {
            let name = service(arguments, world);
            let runs = &world.invariants.runs;
            let runs = runs.iter().filter(|((service, ..), _)| *service == name);
            let runs: Vec<String> =
                runs.map(|((_, _, due), replica)| format!("{} on {replica}", due.format_utc_minute())).collect();
            Some(if runs.is_empty() { "never".to_owned() } else { runs.join(", ") })
        }
        // The one-off runs and their results.
        "attempts" => {
            let attempts = &world.state.services[&service(arguments, world)].attempts;
            let attempts = attempts.all.iter().map(|attempt| {
                let outcome =
                    attempt.ended.as_ref().map_or_else(|| "is not over".to_owned(), |end| end.result.to_string());
                format!("{} {outcome}", attempt.describe())
            });
            let attempts: Vec<String> = attempts.collect();
            Some(if attempts.is_empty() { "none".to_owned() } else { attempts.join("; ") })
        }
        // The times that `orca job history` shows.
        "attempt-times" => {
            let name = service(arguments, world);
            let history = world.with_view(|view| status::attempt::attempts(view, &name, &view.state.services[&name]));
            let history = history.expect("there is a leader");
            Some(
                Vec::from_iter(
                    history.attempts.iter().map(|attempt| attempt.requested_at.format_utc_minute().to_string()),
                )
                .join(", "),
            )
        }
        // The result of the last rollout.
        "receipt" => {
            let deployed = &world.state.services[&service(arguments, world)];
            let receipt = deployed.receipts.back().expect("a rollout has ended");
            let failure =
                receipt.failure.as_ref().map_or(String::new(), |failure| format!(", because {}", failure.cause));
            Some(format!("{} {:?}, {} replaced{failure}", receipt.revision, receipt.outcome, receipt.replaced))
        }
        "rolling-out" => Some(world.state.services[&service(arguments, world)].rollout.is_some().to_string()),
        _ => None,
    }
}
