use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Instant;

use orca_model::floating_address::FloatingRole;
use rustix::thread::{UnshareFlags, gettid, unshare_unsafe};

use super::*;
use crate::l4::tests::skip::should_skip_without_root;

const LIFETIME: Duration = Duration::from_secs(600);
const FLOATING: [&str; 2] = ["192.0.2.10", "2001:db8::10"];

type Job = Box<dyn FnOnce() + Send>;

/// A thread in a network namespace of its own.
struct Host(mpsc::Sender<Job>);

impl Host {
    fn new() -> Host {
        let (jobs, receiver) = mpsc::channel::<Job>();
        thread::spawn(move || receiver.into_iter().for_each(|job| job()));

        let host = Host(jobs);
        // SAFETY: only this thread gets another network, and it shares no files that depend on it.
        host.run(|| unsafe { unshare_unsafe(UnshareFlags::NEWNET) }).unwrap();
        host
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (result, receiver) = mpsc::channel();
        self.0.send(Box::new(move || result.send(work()).unwrap())).unwrap();
        receiver.recv().unwrap()
    }

    fn ip(&self, arguments: &str) -> String {
        let mut command = Command::new("ip");
        command.args(arguments.split(' '));
        let output = self.run(move || command.output().unwrap());

        assert!(output.status.success(), "ip {arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The kernel joins the group that receives solicitations for a new IPv6 address in the background.
    fn wait_for_multicast_group(&self, group: &str) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !self.ip("-6 maddress show dev eth0").contains(group) {
            assert!(Instant::now() < deadline, "the host has not joined {group}");
        }
    }

    fn select(&self, address: IpAddr) -> Result<Binding, BindingError> {
        let assignment = FloatingAssignment {
            addresses: [address].into(),
            interface: None,
            is_routed: false,
            was_active: true,
            role: FloatingRole::Hold,
        };
        self.run(move || Binding::select(address, &assignment))
    }

    fn with_binding<T: Send + 'static>(&self, address: IpAddr, work: fn(&Binding) -> io::Result<T>) -> T {
        let binding = self.select(address).unwrap();
        self.run(move || work(&binding)).unwrap()
    }
}

/// Two hosts on one link. Their addresses end in 1 and 2.
fn connected_hosts() -> Option<[Host; 2]> {
    if should_skip_without_root() {
        return None;
    }

    let hosts = [Host::new(), Host::new()];
    let namespace = hosts[1].run(|| gettid().as_raw_nonzero());
    hosts[0].ip(&format!("link add eth0 type veth peer name eth0 netns {namespace}"));
    for (number, host) in (1..).zip(&hosts) {
        host.ip(&format!("link set eth0 address 02:00:00:00:00:0{number} addrgenmode none"));
        host.ip("link set eth0 up");
        host.ip("link set lo up");
        host.ip(&format!("address add 192.0.2.{number}/24 dev eth0"));
        host.ip(&format!("address add 2001:db8::{number}/64 dev eth0 nodad"));
    }
    for host in &hosts {
        // Reading a link makes the kernel process its pending change of carrier.
        host.ip("link show eth0");
    }
    Some(hosts)
}

#[test]
fn the_address_is_found_by_other_hosts_and_is_never_a_source() {
    let Some([holder, other]) = connected_hosts() else { return };
    holder.ip("route add default dev eth0");

    for address in FLOATING.map(|text| text.parse::<IpAddr>().unwrap()) {
        assert!(holder.with_binding(address, |binding| binding.add(LIFETIME)));
        assert!(!holder.with_binding(address, |binding| binding.add(LIFETIME)), "the second call renews it");
        holder.with_binding(address, Binding::announce);
        if address.is_ipv6() {
            holder.wait_for_multicast_group("ff02::1:ff00:10");
        }

        assert_eq!(other.with_binding(address, Binding::probe), Some(MacAddress([2, 0, 0, 0, 0, 1])));
        assert_eq!(holder.with_binding(address, Binding::probe), None, "its own response is no conflict");
    }

    for (destination, source) in
        [("192.0.2.11", "192.0.2.1"), ("198.51.100.1", "192.0.2.1"), ("2001:db8::11", "2001:db8::1")]
    {
        let selected = holder.run(move || source_for(destination.parse().unwrap())).unwrap();
        assert_eq!(selected.to_string(), source);
    }
    let network = holder.run(Network::read).unwrap();
    assert_eq!(network.addresses.iter().filter(|assigned| assigned.is_primary).count(), 2);

    for text in FLOATING {
        assert!(holder.run(move || remove(text.parse().unwrap())).unwrap());
        assert!(!holder.ip("address show").contains(text));
    }
}

#[test]
fn an_unsuitable_address_is_refused_and_an_own_one_is_never_removed() {
    let Some([host, _other]) = connected_hosts() else { return };

    for (address, expected) in [
        ("192.0.2.1", "192.0.2.1 is one of the node's own addresses"),
        ("2001:db8::1", "2001:db8::1 is one of the node's own addresses"),
        ("192.0.2.255", "192.0.2.255 is the network or broadcast address of 192.0.2.0/24"),
        ("198.51.100.1", "no interface is in a network that contains 198.51.100.1"),
    ] {
        let address = address.parse().unwrap();
        assert_eq!(host.select(address).unwrap_err().to_string(), expected);
        assert!(!host.run(move || remove(address)).unwrap());
    }
}

#[test]
fn a_pause_drops_only_new_connections_to_the_floating_address() {
    let Some([holder, client]) = connected_hosts() else { return };
    let listener = holder.run(|| TcpListener::bind("[::]:80")).unwrap();

    for (floating, own) in FLOATING.into_iter().zip(["192.0.2.1", "2001:db8::1"]) {
        let target = SocketAddr::new(floating.parse().unwrap(), 80);
        holder.with_binding(target.ip(), |binding| binding.add(LIFETIME));
        let open = client.run(move || TcpStream::connect(target)).unwrap();
        let (accepted, _) = listener.accept().unwrap();

        holder.run(move || pause_connections(&[target.ip()].into())).unwrap();
        let delayed = client.run(move || TcpStream::connect_timeout(&target, Duration::from_millis(100)));
        assert_eq!(delayed.unwrap_err().kind(), io::ErrorKind::TimedOut);
        client.run(move || TcpStream::connect((own, 80))).unwrap();
        drop(open);
        accepted.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        assert_eq!(accepted.peek(&mut [0]).unwrap(), 0, "the end of the open connection arrives");

        holder.run(resume_connections).unwrap();
        client.run(move || TcpStream::connect(target)).unwrap();
        for _ in 0..2 {
            listener.accept().unwrap();
        }
    }
}
