//! The cost of a request at the edge before it goes to a replica: route lookup, the client's rate limit, and header
//! processing. `cargo bench -p orca-bench --bench edge`.

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use http::{HeaderMap, HeaderName, HeaderValue};
use orca_dataplane::bench_support::{FieldRules, Limiter, Quota, Routes, host_name, strip_request};
use orca_model::network::path::resolve;
use orca_model::route::RouteKey;
use orca_model::spec::edge::{HeaderRules, RateLimit};

/// The largest supported cluster has no more services than this.
const SERVICES: usize = 500;
const ROUTES_PER_SERVICE: usize = 4;
const CLIENTS: u32 = 1 << 20;

fn routes(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("route");
    for services in [1, SERVICES] {
        let keys: Vec<RouteKey> = (0..services)
            .flat_map(|service| (0..ROUTES_PER_SERVICE).map(move |path| format!("s{service}.example.com/api/v{path}")))
            .map(|key| RouteKey::try_from(key).expect("a host and a path"))
            .collect();
        let routes = Routes::new(keys.iter().map(|key| (key, ())));
        let host = format!("S{}.example.com:443", services - 1);

        group.bench_function(format!("of {}", keys.len()), |bencher| {
            bencher.iter(|| {
                let host = host_name(black_box(&host)).expect("a host");
                let path = resolve(black_box(b"/api/v1/users/17/orders")).expect("a path");
                assert!(routes.find(Some(&host), &path).is_some());
            });
        });
    }
}

fn rate_limit(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("rate limit");
    let quota = Quota::new(&RateLimit { requests_per_second: 100, burst: 200 });
    for clients in [1, CLIENTS] {
        let limiter = Limiter::new();
        let mut number = 0_u32;
        group.bench_function(format!("of {clients} clients"), |bencher| {
            bencher.iter(|| {
                number = number.wrapping_add(0x9E37_79B9);
                let client = IpAddr::V4(Ipv4Addr::from_bits(number % clients));
                // The clock is read in any case, when a request arrives.
                black_box(limiter.admit(quota, limiter.key("shop/web", client), Instant::now()))
            });
        });
    }
}

fn header_processing(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("header of 20 fields");
    let common_names =
        ["host", "accept", "user-agent", "cookie", "connection", "accept-encoding", "accept-language", "referer"];
    let names = common_names.into_iter().map(str::to_owned).chain((0..12).map(|number| format!("x-field-{number}")));
    let headers: HeaderMap = names.map(field).collect();

    let rules = FieldRules::for_request(&HeaderRules {
        remove: ["x-field-3".to_owned()].into(),
        set: [rule_entry("x-team"), rule_entry("x-field-5")].into(),
        add: [rule_entry("x-plan")].into(),
    });

    group.bench_function("passed on", |bencher| {
        bencher.iter_batched_ref(|| headers.clone(), |headers| strip_request(headers, false), BatchSize::SmallInput);
    });
    group.bench_function("passed on by four rules", |bencher| {
        bencher.iter_batched_ref(
            || headers.clone(),
            |headers| {
                strip_request(headers, false);
                rules.apply_to_request(headers);
            },
            BatchSize::SmallInput,
        );
    });
}

fn field(name: String) -> (HeaderName, HeaderValue) {
    (HeaderName::try_from(name).expect("a name"), HeaderValue::from_static("keep-alive"))
}

fn rule_entry(name: &str) -> (String, String) {
    (name.to_owned(), "value".to_owned())
}

criterion_group!(edge, routes, rate_limit, header_processing);
criterion_main!(edge);
