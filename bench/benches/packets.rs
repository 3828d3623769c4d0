//! Nanoseconds per packet in the XDP and tc programs, as `BPF_PROG_TEST_RUN` measures them. It needs root:
//! `cargo bench -p orca-bench --bench packets`.
//!
//! Orca's loader fills the maps as it does for the agent. The kernel repeats a program on the packet that the previous run
//! rewrote, so the container's and the relay's addresses are then replaced with those that the packet already has.

#![expect(clippy::print_stdout, reason = "the figures are the result")]

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use aya::maps::{Array, HashMap};
use aya::programs::{Program, TestRun as _, TestRunOptions};
use aya::{Ebpf, EbpfLoader};
use orca_dataplane::l4::{Backend, Config, Exposed, Kernel, Node, Protocol, XdpMode};
use orca_ebpf::{Address, BACKENDS_MAX, Endpoint, Ends, Family, Plain, Port, Relay};
use rustix::thread::{UnshareFlags, unshare_unsafe};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

static OBJECT: &[u8] = aya::include_bytes_aligned!("../../dataplane/src/l4/kernel.o");
/// Runs in one measurement; a relayed packet loses a hop in each.
const REPEAT: u32 = 250;
const ROUNDS: usize = 50;
/// The external device, and its hardware address.
const DEVICE: u32 = 9;
const HARDWARE: [u8; 6] = [2, 0, 0, 0, 0, 9];
/// For IPv4 and IPv6: the client, this node, its container, and another node.
const ADDRESSES: [[&str; 4]; 2] = [
    ["198.51.100.7", "192.0.2.1", "10.9.0.2", "192.0.2.8"],
    ["2001:db8:7::7", "2001:db8::1", "fd00::2", "2001:db8::8"],
];
const CLIENT_PORT: u16 = 1234;
const LOCAL_PORT: u16 = 443;
const RELAYED_PORT: u16 = 444;
const SYN: u8 = 2;
const ACK: u8 = 16;

#[derive(Clone, Copy)]
#[repr(transparent)]
struct Raw<T>(T);

// SAFETY: `Plain` promises that any bytes are a value, and that there is no padding.
unsafe impl<T: Plain> aya::Pod for Raw<T> {}

fn main() -> Result<()> {
    create_network().map_err(|error| format!("cannot create a network namespace, which requires root: {error}"))?;
    let pins = format!("/sys/fs/bpf/orca-bench-{}", std::process::id());
    let measured = measure(pins.as_ref());
    Kernel::remove(pins.as_ref())?;
    measured
}

fn create_network() -> Result<()> {
    // SAFETY: only the network namespace is unshared, and no file descriptor depends on it.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
    for file in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        fs::write(format!("/proc/sys/net/{file}"), "1")?;
    }
    let ip = |arguments: String| -> Result<()> {
        let status = Command::new("ip").args(arguments.split(' ')).status()?;
        if status.success() { Ok(()) } else { Err(format!("`ip {arguments}` failed").into()) }
    };
    let hardware = HARDWARE.map(|byte| format!("{byte:02x}")).join(":");
    ip(format!("link add name eth0 index {DEVICE} address {hardware} type veth peer name peer0"))?;
    ip("link add name container0 type veth peer name peer1".to_owned())?;
    for device in ["eth0", "peer0", "container0", "peer1"] {
        ip(format!("link set {device} up"))?;
    }
    for ([client, node, container, other], (family, rest)) in ADDRESSES.into_iter().zip([(4, "24"), (6, "64 nodad")]) {
        ip(format!("addr add dev eth0 {node}/{rest}"))?;
        ip(format!("-{family} route add default dev eth0"))?;
        for (neighbor, device) in [(client, "eth0"), (other, "eth0"), (container, "container0")] {
            ip(format!("neigh add {neighbor} lladdr 02:00:00:00:00:01 dev {device}"))?;
        }
    }
    Ok(())
}

fn measure(pins: &Path) -> Result<()> {
    let addresses = ADDRESSES.map(|row| row.map(|address| address.parse::<IpAddr>().expect("it is an address")));
    let mut programs = load(pins, &addresses)?;
    for [client, node, _, other] in addresses {
        // The route to this node's own address is local, so the relayed packet is addressed to the other node from the start
        // and takes the path of a response, which needs no exposed address.
        let family = if node.is_ipv4() { Family::V4 } else { Family::V6 };
        let relay_port = orca_ebpf::relay::PORTS.start;
        let ends = Ends {
            source: address(other),
            destination: address(client),
            source_port: RELAYED_PORT.to_be().into(),
            port: Port::new(relay_port, Protocol::Tcp, family),
        };
        let relay = Relay { ends, device: DEVICE, flags: Relay::ANSWERED, ..Relay::default() };
        HashMap::try_from(programs.map_mut("RELAYED").ok_or("no such map")?)?.insert(Raw(ends), Raw(relay), 0)?;
        for (name, packet) in [
            ("another port", tcp((client, CLIENT_PORT), (node, 80), ACK)),
            ("container, data", tcp((client, CLIENT_PORT), (node, LOCAL_PORT), ACK)),
            ("container, SYN", tcp((client, CLIENT_PORT), (node, LOCAL_PORT), SYN)),
            ("relayed, data", tcp((other, RELAYED_PORT), (client, relay_port), ACK)),
        ] {
            for program in ["guard", "guard_and_enter"] {
                let (time, verdict) = cost(programs.program_mut(program).ok_or("no such program")?, &packet)?;
                println!("IPv{}, {name:16} {program:16} {:4} ns  {verdict}", family.version(), time.as_nanos());
            }
        }
    }
    Ok(())
}

/// A second copy of the programs, which shares the loader's maps.
fn load(pins: &Path, addresses: &[[IpAddr; 4]; 2]) -> Result<Ebpf> {
    let [_, own, containers, others] = [0, 1, 2, 3].map(|column| addresses.map(|row| row[column]));
    let config =
        Config { pins: pins.to_owned(), devices: vec!["eth0".to_owned()], addresses: own.into(), xdp: XdpMode::Off };
    let port = |port, backends, nodes| Exposed {
        port,
        protocol: Protocol::Tcp,
        from: Vec::new(),
        packets_per_second: None,
        connections_per_second: None,
        host_flows: true,
        backends,
        nodes,
    };
    let backend = |address| Backend { id: 1, address: SocketAddr::new(address, 8080), weight: 1, draining: false };
    let exposed = [
        port(LOCAL_PORT, containers.map(backend).into(), Vec::new()),
        port(RELAYED_PORT, Vec::new(), others.map(|address| Node { id: 2, address, weight: 1 }).into()),
    ];
    if let Some(unreached) = Kernel::open(&config)?.apply(&exposed, &BTreeSet::from(others))?.pop() {
        return Err(unreached.why.into());
    }

    let directory = fs::read_dir(pins)?.next().ok_or("nothing is pinned")??.path();
    let names: Vec<_> = fs::read_dir(&directory)?.flatten().flat_map(|entry| entry.file_name().into_string()).collect();
    let mut loader = EbpfLoader::new();
    for name in &names {
        loader.map_pin_path(name, directory.join(name));
    }
    let mut programs = loader.load(OBJECT)?;
    for (_, program) in programs.programs_mut() {
        match program {
            Program::Xdp(program) => program.load()?,
            Program::SchedClassifier(program) => program.load()?,
            _ => {}
        }
    }
    let mut backends: Array<_, Raw<orca_ebpf::Backend>> =
        programs.map_mut("BACKENDS").ok_or("no such map")?.try_into()?;
    for index in 1..BACKENDS_MAX {
        let Raw(backend) = backends.get(&index, 0)?;
        if backend.device != 0 && !backend.is_node() {
            let endpoint = Endpoint { address: backend.front.address, port: backend.front.port };
            backends.set(index, Raw(orca_ebpf::Backend { endpoint, ..backend }), 0)?;
        }
    }
    Ok(programs)
}

/// The best of many rounds, and the program's verdict.
fn cost(program: &mut Program, packet: &[u8]) -> Result<(Duration, &'static str)> {
    // `struct xdp_md` with the end of the packet and the device, and `struct __sk_buff` up to the device.
    let xdp = [0, packet.len() as u32, 0, DEVICE, 0, 0].map(u32::to_ne_bytes).concat();
    let tc = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, DEVICE].map(u32::to_ne_bytes).concat();
    let options = |context| TestRunOptions {
        data_in: Some(packet),
        ctx_in: Some(context),
        repeat: REPEAT,
        ..TestRunOptions::new()
    };
    let mut best = (Duration::MAX, "");
    for _ in 0..ROUNDS {
        let (result, verdicts) = match program {
            Program::Xdp(program) => (program.test_run(options(xdp.as_slice()))?, [2, 3]),
            Program::SchedClassifier(program) => (program.test_run(options(tc.as_slice()))?, [u32::MAX, 7]),
            _ => return Err("neither an XDP nor a tc program".into()),
        };
        let verdict = verdicts.iter().position(|verdict| *verdict == result.return_value).ok_or("it was dropped")?;
        best = best.min((result.duration, ["passed", "forwarded"][verdict]));
    }
    Ok(best)
}

/// A frame with 10 bytes of payload. The programs update checksums without verifying them, so they are left at 0.
fn tcp(from: (IpAddr, u16), to: (IpAddr, u16), flags: u8) -> Vec<u8> {
    let segment = [&from.1.to_be_bytes()[..], &to.1.to_be_bytes(), &[0; 8], &[5 << 4, flags], &[0; 16]].concat();
    let length = segment.len() as u8;
    let header = match from.0 {
        IpAddr::V4(_) => vec![8, 0, 0x45, 0, 0, 20 + length, 0, 0, 0x40, 0, 255, 6, 0, 0],
        IpAddr::V6(_) => vec![0x86, 0xdd, 0x60, 0, 0, 0, 0, length, 6, 255],
    };
    let octets = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    [&HARDWARE[..], &[0; 6], &header, &octets(from.0), &octets(to.0), &segment].concat()
}

fn address(address: IpAddr) -> Address {
    let octets = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    Address([0, 4, 8, 12].map(|at| u32::from_ne_bytes([octets[at], octets[at + 1], octets[at + 2], octets[at + 3]])))
}
