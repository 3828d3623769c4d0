//! Measures the time to apply a readiness change: `cargo run --release -p orca-dataplane --example apply --
//! [SERVICES]`. Each service has two replicas, a request rule and a host with its own certificate.

#![expect(clippy::print_stdout, reason = "the figures are the output")]

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_dataplane::{Config, DataPlane, DecryptedSecrets, NoModules};
use orca_model::certificate::KeyName;
use orca_model::collections::SortedMap;
use orca_model::id::{Label, ReplicaId, Revision, ServiceName};
use orca_model::route::{Backend, BackendLocation, NoBackendReason, RouteKey, Tables, Upstream};
use orca_model::spec::{Edge, Protocol};
use rcgen::{CertificateParams, KeyPair};
use zeroize::Zeroizing;

const CHANGES: usize = 200;

fn main() -> Result<(), Box<dyn Error>> {
    let count: u64 = std::env::args().nth(1).map_or(Ok(1000), |text| text.parse())?;
    let local: SocketAddr = "127.0.0.1:0".parse()?;
    let mut tables = Tables::default();
    let mut secrets = DecryptedSecrets::default();
    for number in 0..count {
        let service = format!("web{number}");
        let host = format!("web{number}.test");
        let name = ServiceName::new(Label::new("example")?, Label::new(service.as_str())?);
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([host.clone()])?.self_signed(&key)?;

        tables.routes.insert(RouteKey::try_from(format!("{host}/"))?, name.clone());
        tables.services.insert(name, Arc::new(upstream(number)));
        tables.certificates.chains.insert(host.clone(), certificate.pem());
        secrets.keys.insert(KeyName::Host(host), Zeroizing::new(key.serialize_der()));
    }

    let mut unready = tables.clone();
    Arc::make_mut(unready.services.values_mut().next().ok_or("at least one service is needed")?).backends.pop();

    let config = Config { http: vec![local], https: vec![local], workers: 1, ..Config::default() };
    let dataplane = DataPlane::start(config, Arc::new(NoModules))?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let secrets = Arc::new(secrets);

    let apply = |tables: &Tables| {
        let tables = Arc::new(tables.clone());
        let started_at = Instant::now();
        runtime.block_on(dataplane.apply_with(tables, Arc::clone(&secrets)));
        started_at.elapsed()
    };

    println!("first tables with {count} services and certificates: {:.2?}", apply(&tables));
    let mut times: Vec<Duration> = [&unready, &tables].into_iter().cycle().take(CHANGES).map(apply).collect();
    times.sort();
    println!("readiness change: median {:.2?}, maximum {:.2?} of {CHANGES}", times[CHANGES / 2], times[CHANGES - 1]);
    Ok(())
}

/// No request is sent, so nothing listens at the replicas' address.
fn upstream(number: u64) -> Upstream {
    Upstream {
        backends: vec![local_backend(2 * number + 1), local_backend(2 * number + 2)],
        no_backend_reason: NoBackendReason::Starting,
        response_timeout: Duration::from_secs(60),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: SortedMap::new(),
        edge: Edge { compress: true, ..Edge::default() },
        secrets: SortedMap::new(),
        module: false,
        hold: None,
        leaving: SortedMap::new(),
        endpoint: Default::default(),
    }
}

fn local_backend(replica: u64) -> Backend {
    Backend {
        replica: ReplicaId(replica),
        revision: Revision(1),
        location: BackendLocation::Local(SocketAddr::from(([127, 0, 0, 1], 1))),
        overlay_address: None,
        weight: 1,
        protocol: Protocol::Http1,
    }
}
