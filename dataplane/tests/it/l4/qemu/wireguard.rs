//! The tunnel with the guest's WireGuard, between two nodes in network namespaces. A child process sets up the first node, so
//! that it can be killed.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::{Command, Stdio};

use orca_dataplane::tunnel::{Container, DEVICE, Kind, Tunnel};

use crate::tunnel::cluster::{self, exchange, udp};

/// The environment variable of the child process: the node's eBPF pin directory, and the address and namespace of its
/// container.
const CHILD_VARIABLE: &str = "ORCA_TEST_TUNNEL_CHILD";
const READY: &str = "the tunnel is ready";

/// In the child process: sets up the tunnel and waits to be killed. Returns false in any other process.
pub fn run_child() -> bool {
    let Ok(arguments) = std::env::var(CHILD_VARIABLE) else { return false };
    let [pins, address, namespace] = arguments.split(' ').collect::<Vec<_>>()[..] else { panic!("{arguments}") };
    let mut tunnel = Tunnel::open(pins.as_ref(), cluster::config(Kind::Wireguard, 0)).unwrap();
    tunnel.set_peers(&[cluster::peer(1)]).unwrap();
    let address: Ipv4Addr = address.parse().unwrap();
    tunnel.attach(Container { address, namespace: File::open(namespace).unwrap() }).unwrap();
    eprintln!("{READY}");
    std::io::stdin().read_line(&mut String::new()).unwrap();
    true
}

pub fn connection_survives_kill(test: &str) {
    let [first, mut second] = cluster::nodes(Kind::Wireguard);
    let client = first.container(1);
    let server = second.container(1);
    let database = second.container(2);
    // The second node starts with VXLAN, and keeps its containers when the kind changes.
    second.config.kind = Kind::Vxlan;
    let mut tunnel = second.open();
    second.attach(&mut tunnel, &server);
    second.attach(&mut tunnel, &database);
    second.config.kind = Kind::Wireguard;
    tunnel = second.open();
    tunnel.set_internal(&[SocketAddrV4::new(database.address, 5432)].into()).unwrap();
    assert!(second.host.output(&format!("ip link show dev {DEVICE}")).contains("link/none"));

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--include-ignored", "--nocapture"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    command.env(
        CHILD_VARIABLE,
        format!("{} {} {}", first.pins.display(), client.address, client.host.namespace().display()),
    );
    let mut child = first.host.run_in_namespace(|| command.spawn()).unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    let is_ready = lines.inspect(|line| eprintln!("{line}")).any(|line| line == READY);
    assert!(is_ready, "the child process failed");

    let _listeners =
        [(&server, 80), (&database, 5432)].map(|(to, port)| to.host.serve("server", to.address.into(), port));
    let mut connections =
        [(&server, 80), (&database, 5432)].map(|(to, port)| client.host.connect(to.address.into(), port));
    for connection in &mut connections {
        assert_eq!(connection.read_greeting().1, client.address);
    }

    child.kill().unwrap();
    child.wait().unwrap();
    connections.iter_mut().for_each(|connection| connection.exchange(128 << 10));
    exchange(&udp(&client.host, client.address, 0), &udp(&server.host, server.address, 53), 5000);
    second.probe(&first).unwrap();

    let mut adopted = first.open();
    connections.iter_mut().for_each(|connection| connection.echo());
    first.probe(&second).unwrap();
    first.host.run_in_namespace(|| adopted.set_peers(&[])).unwrap();
    assert!(first.probe(&second).is_err());
}
