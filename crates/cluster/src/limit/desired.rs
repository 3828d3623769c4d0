//! An upper bound on the serialized size of a desired state, computed from the replicas and routes of every service.
//!
//! The *settled* revision is the last one whose rollout succeeded. A *template* is the revision from which
//! containers are created; later revisions that need no new containers share it.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use orca_model::certificate::{CHAIN_BYTES_MAX, CHALLENGE_BYTES_MAX};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::desired::{DesiredPhase, Workload};
use orca_model::gpu::GpuId;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::resource::Memory;
use orca_model::route::{
    Backend, BackendLocation, Endpoint, Exposed, NoBackendReason, RevisionOverrides, RouteKey, Upstream,
};
use orca_model::secret::SecretName;
use orca_model::spec::{Protocol, Route};
use orca_model::state::{DeployedService, PlacementState, RevisionRecord, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::json_bytes;
use crate::certificate;
use crate::desired::desired_replica;

/// The size of each service as last measured. A measurement serializes the service several times, so a caller that checks
/// many commands keeps this cache.
#[derive(Debug, Default)]
pub struct ServiceSizes(SortedMap<ServiceName, Measurement>);

/// A service's size and the inputs that determine it.
#[derive(Debug)]
struct Measurement {
    deployed: Arc<DeployedService>,
    replicas: Replicas,
    held_routes: Vec<Route>,
    bytes: u64,
}

/// The maximum size of all services' replicas and the tables in one desired state.
pub(super) fn desired_state_bytes(state: &State, sizes: &mut ServiceSizes) -> u64 {
    let mut replicas: SortedMap<&ServiceName, Replicas> = SortedMap::new();
    for placement in state.placements.values() {
        let Replicas { serving, leaving } = replicas.entry(&placement.service).or_default();
        let counts = match placement.state {
            PlacementState::Serve | PlacementState::Standby | PlacementState::Prepare => serving,
            PlacementState::Drain { .. } | PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => leaving,
        };
        *counts.entry(placement.revision).or_default() += 1;
    }

    let mut held_routes: SortedMap<&ServiceName, SortedSet<&Route>> = SortedMap::new();
    for (route, holder) in &state.routes {
        held_routes.entry(holder).or_default().insert(&route.0);
    }

    sizes.0.retain(|name, _| state.services.contains_key(name));
    for name in state.services.keys() {
        let Some(deployed) = state.services.shared(name) else { continue };
        let replicas = replicas.remove(name).unwrap_or_default();
        let held_routes = held_routes.remove(name).unwrap_or_default();
        let is_current = sizes.0.get(name).is_some_and(|last| {
            Arc::ptr_eq(&last.deployed, deployed)
                && last.replicas == replicas
                && last.held_routes.iter().eq(held_routes.iter().copied())
        });
        if !is_current {
            let routes = held_routes.iter().copied().cloned().collect();
            let bytes = service_bytes(name, deployed, replicas.clone(), held_routes);
            sizes.0.insert(
                name.clone(),
                Measurement { deployed: Arc::clone(deployed), replicas, held_routes: routes, bytes },
            );
        }
    }

    let service_bytes: u64 = sizes.0.values().map(|last| last.bytes).sum();
    service_bytes + certificate_bytes(state) + overlay_bytes(state) + image_access_bytes(state)
}

/// The maximum size of the image users and the logins of `[[registry]]` in replicas, during a rollout of every service.
fn image_access_bytes(state: &State) -> u64 {
    // A replica has a digest in this list only while it has none of its own, which is counted.
    const USER_BYTES: u64 = r#""image_user":{"project":,"digests":[]},"#.len() as u64;
    const LOGIN_BYTES: u64 = r#""cluster_login":,"#.len() as u64;
    if state.version.is_replay_before(ClusterVersion::V3) {
        return 0;
    }

    let users = state.services.keys().map(|name| USER_BYTES + json_bytes(state.owner(&name.project)));
    let logins = state.settings.registries.iter().map(|registry| LOGIN_BYTES + json_bytes(&registry.login));
    let bytes_per_replica = users.max().unwrap_or(0) + logins.max().unwrap_or(0);

    let replica_count: u64 = state.services.values().map(|deployed| u64::from(deployed.spec().replicas_max())).sum();
    (replica_count + replica_count.max(state.placements.len() as u64)) * bytes_per_replica
}

/// The maximum size of one tunnel peer, and of the overlay's fixed fields.
const PEER_BYTES: u64 = 256;

fn overlay_bytes(state: &State) -> u64 {
    match state.overlay.blocks.len() as u64 {
        0 => 0,
        nodes => nodes * PEER_BYTES + json_bytes(&state.overlay.projects),
    }
}

/// The maximum size of one host's certificate apart from its chain: line breaks (two characters each in JSON), the key,
/// the host name with each of them, and the challenge during a renewal.
const HOST_BYTES: u64 = (2 << 10) + CHALLENGE_BYTES_MAX as u64;

/// Counts the hosts that have a certificate or need one. Attached domains have a limit of their own.
fn certificate_bytes(state: &State) -> u64 {
    let mut hosts = certificate::desired_hosts(state);
    hosts.extend(state.certificates.sealed_to_nodes().map(|(host, _)| host.clone()));
    hosts.len() as u64 * (CHAIN_BYTES_MAX as u64 + HOST_BYTES)
}

/// A replica is in only one list of its service, so the second list adds only its key.
const UNREADY_LIST_BYTES: u64 = r#""unready":[],"#.len() as u64;

/// How many replicas a service has of each template.
#[derive(Debug, Clone, PartialEq, Default)]
struct Replicas {
    serving: SortedMap<Revision, u64>,
    leaving: SortedMap<Revision, u64>,
}

/// The maximum size of one service in a desired state: its table rows and all its current and future replicas. Replicas
/// of the target and of the rollback revision are counted in full even if they do not exist, so that no rollout step,
/// restart of a stopped service or automatic rollback exceeds the accepted size.
fn service_bytes(
    name: &ServiceName,
    deployed: &DeployedService,
    replicas: Replicas,
    held_routes: SortedSet<&Route>,
) -> u64 {
    let target = deployed.target_record();
    let retained_records: Vec<&RevisionRecord> =
        [Some(target), deployed.settled_record()].into_iter().flatten().collect();
    let Replicas { mut serving, leaving } = replicas;
    for record in &retained_records {
        let count = serving.entry(record.template).or_default();
        // One-off containers are counted in addition.
        let has_one_off = record.spec.release.is_some() || record.spec.job.is_some();
        *count = (*count).max(u64::from(record.spec.replicas_max()) + u64::from(has_one_off));
    }

    let mut bytes = UNREADY_LIST_BYTES;
    for (template, count) in serving.iter().chain(&leaving) {
        bytes += count * replica_bytes(name, deployed, *template, &retained_records);
    }

    // Includes routes that the service serves only until another service is ready.
    let routes: SortedSet<_> =
        retained_records.iter().flat_map(|record| &record.spec.routes).chain(held_routes).collect();
    let routes = routes.into_iter().map(|route| json_bytes(&(RouteKey(route.clone()), name)));
    // The target's keys are listed too when a failed rollout returns to the settled revision.
    let rewrite = |template: &Revision| {
        let spec = &deployed.revision_for_template(*template)?.spec;
        let all = retained_records.iter().filter_map(|record| RevisionOverrides::between(spec, &record.spec));
        Some((*template, all.max_by_key(json_bytes)?))
    };

    let upstream = Upstream {
        backends: vec![],
        unready: vec![],
        dotted_aliases: retained_records.iter().flat_map(|record| &record.spec.dotted_aliases).cloned().collect(),
        no_backend_reason: NoBackendReason::ScaledToZero,
        response_timeout: Duration::MAX,
        module: false,
        hold: Some(Duration::MAX),
        // A leaving replica is counted as if it were in the tables, which takes more space.
        leaving: SortedMap::from([(ReplicaId(u64::MAX), Duration::MAX)]),
        endpoint: Endpoint {
            can_sleep: true,
            address: Some(Ipv4Addr::BROADCAST),
            port: Some(u16::MAX),
            internal: true,
        },
        response_head_max: Some(Memory(u64::MAX)),
        is_canary_measured: target.spec.deploy.auto_promote.is_some(),
        honors_grpc_deadlines: target.spec.honors_grpc_deadlines(),
        // Counting it would change which stored commands are accepted.
        is_pinned: false,
        has_standby: false,
        edge: target.spec.edge.clone(),
        revision_overrides: serving.keys().filter_map(rewrite).collect(),
        secrets: target
            .spec
            .edge
            .secrets()
            .filter_map(|secret| Some((secret.to_owned(), longest_secret_name(name, secret)?)))
            .collect(),
    };

    let exposed = retained_records.iter().flat_map(|record| &record.spec.expose);
    let exposed = exposed.map(|(port, exposure)| json_bytes(&(port, Exposed::new(name.clone(), exposure.clone()))));
    let aliases = retained_records.iter().flat_map(|record| &record.spec.aliases);
    let aliases = aliases.map(|alias| json_bytes(&(ServiceName::new(name.project.clone(), alias.clone()), name)));
    bytes + aliases.sum::<u64>() + routes.sum::<u64>() + exposed.sum::<u64>() + json_bytes(&(name, upstream))
}

/// A global secret may later be overridden by a project secret, which has the longer name.
fn longest_secret_name(service: &ServiceName, secret: &str) -> Option<SecretName> {
    SecretName::new(Some(service.project.clone()), secret).ok()
}

/// The maximum size of one replica of a template, including its table row.
fn replica_bytes(
    name: &ServiceName,
    deployed: &DeployedService,
    template: Revision,
    retained_records: &[&RevisionRecord],
) -> u64 {
    let Some(template_record) = deployed.revisions.get(&template) else { return 0 };
    let resolve_secret = |secret: &str| longest_secret_name(name, secret);
    let bytes_with = |newest: &RevisionRecord| {
        let revision = Revision(u64::MAX);
        // One replica may have all the runs, including those of removed schedules.
        let declared = newest.spec.schedules.iter().map(|schedule| &schedule.cron);
        let crons = declared.chain(deployed.schedules.keys());
        let runs = crons.map(|cron| (cron.clone(), Timestamp(u64::MAX))).collect();
        let mut desired =
            desired_replica(name, revision, DesiredPhase::StopAndErase, template_record, newest, resolve_secret, runs);
        if let Workload::Container(container) = &mut desired.workload {
            // The first replica resolves the digest.
            container.digest = Some(format!("sha256:{}", "0".repeat(64)));
            container.pull = false;
            let gpus = template_record.spec.resources.gpu.map_or(0, |request| request.count as usize);
            container.gpus = vec![GpuId("0".repeat(GpuId::LENGTH_MAX)); gpus];
        }
        json_bytes(&(ReplicaId(u64::MAX), desired))
    };

    // The applicable record changes during the rollout. A template that belongs to neither uses the newest record that
    // has it.
    let has_template = |record: &&RevisionRecord| record.template == template;
    let desired = retained_records.iter().copied().filter(has_template).map(bytes_with).max();
    let desired = desired.or_else(|| deployed.revisions.values().rev().find(has_template).map(bytes_with));
    let desired = desired.unwrap_or_else(|| bytes_with(template_record));
    let address = SocketAddrV6::new(Ipv6Addr::from([0xff; 16]), u16::MAX, 0, u32::MAX);
    let backend = Backend {
        replica: ReplicaId(u64::MAX),
        revision: Revision(u64::MAX),
        location: BackendLocation::Local(SocketAddr::V6(address)),
        // A remote replica with its routed IPv4 address is shorter than this local one.
        overlay_address: None,
        weight: u16::MAX,
        protocol: Protocol::H2c,
    };

    // Four more bytes cover the JSON punctuation: the quotes around the ID as a map key, and the commas.
    desired + json_bytes(&backend) + 4
}
