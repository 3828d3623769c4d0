//! Runs two nodes in one process, with a server on the second: `mesh 127.0.0.1:8081 127.0.0.1:8082 127.0.0.1:9000`.
//! Requests to the first address cross the mesh; requests to the second do not. Used by `bench/mesh.sh`, and with
//! `perf` and `strace`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use orca_agent::{Mesh, MeshConfig};
use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use orca_model::collections::SortedMap;
use orca_model::id::{ClusterId, Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::route::{Backend, BackendLocation, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::time::Timestamp;
use orca_wire::identity::{CertificateAuthority, KeyRequest, SealingKey};
use tokio::sync::watch;

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<SocketAddr> = std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    let &[first, second, server] = arguments.as_slice() else {
        return Err("usage: mesh LISTEN-FIRST LISTEN-SECOND SERVER".into());
    };

    let now = Timestamp(u64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_millis())?);
    let authority = CertificateAuthority::create(ClusterId(1), now);

    let mut nodes = Vec::new();
    for (node, listen) in NODES.into_iter().zip([first, second]) {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), node, None, now)?;
        let identity = request.into_identity(&issued)?;

        let mesh = Arc::new(Mesh::default());
        let limits = Limits { connections_per_source_max: u32::MAX, ..Limits::default() };
        let mesh_connector = Some(mesh.clone() as Arc<_>);
        let config = Config { http: vec![listen], workers: 1, limits, mesh: mesh_connector, ..Config::default() };
        let dataplane = DataPlane::start(config, Arc::new(NoModules))?;

        let (_, identity) = watch::channel(identity);
        let mesh_address = SocketAddr::new(listen.ip(), 0);
        let reset_key = SealingKey::generate().reset_key();
        let address = mesh.open(
            MeshConfig { listen: mesh_address, advertise: mesh_address },
            reset_key,
            identity,
            dataplane.services(),
        )?;
        nodes.push((node, address, mesh, dataplane));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        for (node, _, mesh, dataplane) in &nodes {
            let peers = nodes.iter().filter(|(other, ..)| other != node);
            let mesh_peers = peers.map(|(other, address, ..)| (*other, *address)).collect();
            let reach =
                if *node == NODES[1] { BackendLocation::Local(server) } else { BackendLocation::Remote(NODES[1]) };
            let tables = Tables { mesh_peers, ..route_tables(reach)? };
            mesh.apply(&tables);
            dataplane.apply(Arc::new(tables)).await;
        }
        tokio::signal::ctrl_c().await?;
        Ok(())
    })
}

fn route_tables(reach: BackendLocation) -> Result<Tables, Box<dyn std::error::Error>> {
    let name = ServiceName::new(Label::new("example")?, Label::new("server")?);
    let replica = ReplicaId(1);
    let revision = Revision(1);
    let protocol = Default::default();
    let upstream = Upstream {
        endpoint: Default::default(),
        backends: vec![Backend { replica, revision, location: reach, overlay_address: None, weight: 1, protocol }],
        no_backend_reason: NoBackendReason::Starting,
        response_timeout: Duration::from_secs(60),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        module: false,
        hold: None,
        leaving: SortedMap::new(),
    };

    Ok(Tables {
        routes: SortedMap::from([(RouteKey::try_from("*/".to_owned())?, name.clone())]).into(),
        services: SortedMap::from([(name, Arc::new(upstream))]),
        ..Tables::default()
    })
}
