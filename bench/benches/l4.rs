//! The eBPF computations for exposed ports that also run in userspace: assigning the slots of the consistent-hash ring
//! to backends, and per-source rate limits (GCRA).
//! `cargo bench -p orca-bench --bench l4`; `bench/network` measures the kernel itself.

use std::cell::Cell;
use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use orca_ebpf::gcra::{self, CELLS, ROWS};
use orca_ebpf::hash::mix;
use orca_ebpf::maglev::{Member, SLOTS, fill};

fn bench_ring_fill(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("fill a ring");
    group.throughput(Throughput::Elements(SLOTS as u64));
    for backends in [2, 20, 200] {
        let members: Vec<Member> = (1..=backends).map(|index| Member::new(index, u64::from(index), 1)).collect();
        group.bench_function(format!("of {backends} containers"), |bencher| {
            bencher.iter(|| fill(&mut black_box(members.clone())));
        });
    }
}

fn bench_rate_limit(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("limit a packet");
    group.throughput(Throughput::Elements(1));
    for sources in [1, 1 << 20] {
        let cells = vec![Cell::new(0); (CELLS * ROWS) as usize];
        let mut number = 0_u64;
        let interval = gcra::interval(Some(1_000));
        group.bench_function(format!("of {sources} sources"), |bencher| {
            bencher.iter(|| {
                number += 1;
                gcra::admits(cells.as_slice(), mix(number % sources), interval, black_box(number * 1_000))
            });
        });
    }
}

criterion_group!(benches, bench_ring_fill, bench_rate_limit);
criterion_main!(benches);
