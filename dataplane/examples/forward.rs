//! Runs the proxy alone in front of one server: `cargo run --release --example forward -- 127.0.0.1:8080
//! 127.0.0.1:9000`. With `h2c`, the server uses HTTP/2. HTTPS is served at an optional third address. Intended for
//! comparative benchmarks and for analysis with `perf` and `strace`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_dataplane::{Config, DataPlane, Limits, NoModules};
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::route::{Backend, BackendLocation, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::spec::Protocol;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let usage = "usage: forward LISTEN SERVER [WORKERS] [h2c] [LISTEN-HTTPS]";
    let listen: SocketAddr = arguments.next().ok_or(usage)?.parse()?;
    let server: SocketAddr = arguments.next().ok_or(usage)?.parse()?;
    let workers = arguments.next().map_or(Ok(1), |text| text.parse())?;

    let mut protocol = Protocol::Http1;
    let mut https = Vec::new();
    for argument in arguments {
        match argument.as_str() {
            "h2c" => protocol = Protocol::H2c,
            address => https.push(address.parse()?),
        }
    }

    let limits = Limits { connections_per_source_max: u32::MAX, ..Limits::default() };
    let config = Config { http: vec![listen], https, workers, limits, ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules))?;

    let name = ServiceName::new(Label::new("example")?, Label::new("server")?);
    let replica = ReplicaId(1);
    let revision = Revision(1);
    let reach = BackendLocation::Local(server);
    let backend = Backend { replica, revision, location: reach, overlay_address: None, weight: 1, protocol };
    let upstream = Upstream {
        backends: vec![backend],
        no_backend_reason: NoBackendReason::Starting,
        response_timeout: Duration::from_secs(60),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        module: false,
        hold: None,
        leaving: BTreeMap::new(),
        endpoint: Default::default(),
    };
    let tables = Tables {
        routes: BTreeMap::from([(RouteKey::try_from("*/".to_owned())?, name.clone())]).into(),
        services: BTreeMap::from([(name, Arc::new(upstream))]),
        ..Tables::default()
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        dataplane.apply(Arc::new(tables)).await;
        tokio::signal::ctrl_c().await?;
        dataplane.shutdown(Duration::from_secs(10)).await;
        Ok(())
    })
}
