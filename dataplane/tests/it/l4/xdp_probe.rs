//! Tests a device whose driver accepts an XDP program, with a neighbour that responds to ARP requests.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;

use orca_dataplane::l4::{Config, EbpfBalancer, Hook, XdpMode};
use rustix::ioctl::{Setter, ioctl};

use crate::topology::Topology;

/// `TUNSETIFF` of linux/if_tun.h, and `IFF_TAP | IFF_NO_PI`.
const TUNSETIFF: u32 = 0x4004_54ca;
const TAP_FLAGS: u16 = 0x1002;
/// The EtherType of ARP, and the field offsets in an ARP frame.
const ARP: [u8; 2] = [8, 6];
const OPERATION_OFFSET: usize = 21;

/// A file for reading and writing the frames of a tap device in this network.
fn open_tap(name: &str) -> File {
    let file = OpenOptions::new().read(true).write(true).open("/dev/net/tun").unwrap();
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&TAP_FLAGS.to_ne_bytes());
    // SAFETY: this operation reads a structure of 40 bytes: a name of 16 and the flags.
    unsafe { ioctl(&file, Setter::<TUNSETIFF, _>::new(request)) }.unwrap();
    file
}

/// Responds to ARP requests for any address while `should_respond` returns true.
fn respond_to_arp(mut device: File, should_respond: impl Fn() -> bool, responded: mpsc::Sender<()>) {
    let mut frame = [0; 2048];
    // The read fails when the device is removed.
    while let Ok(length) = device.read(&mut frame) {
        if length < 42 || frame[12..14] != ARP || frame[OPERATION_OFFSET] != 1 || !should_respond() {
            continue;
        }

        let requester = frame[22..32].to_vec();
        let target = frame[38..42].to_vec();
        let own_mac = [2, 0, 0, 0, 0, 1];
        let reply = [&requester[..6], &own_mac, &ARP, &frame[14..20], &[0, 2], &own_mac, &target, &requester].concat();
        if device.write_all(&reply).is_err() {
            return;
        }
        // The receiver waits only for the first response.
        let _ = responded.send(());
    }
}

/// The hook reported for a device that, if `loses_packets` is set, drops all packets once a program is attached.
fn reported_hook(loses_packets: bool) -> Option<Hook> {
    let topology = Topology::new()?;
    let mut pins = topology.config.pins.clone();
    pins.as_mut_os_string().push("-tap");
    let config =
        Config { pins: pins.clone(), devices: vec!["tap0".to_owned()], addresses: Vec::new(), xdp: XdpMode::On };

    let tap = topology.node.run_in_namespace(|| open_tap("tap0"));
    topology.node.ip("addr add 10.77.0.1/24 dev tap0");
    topology.node.ip("link set tap0 up");

    let (sender, responded) = mpsc::channel();
    thread::spawn(move || respond_to_arp(tap, || !loses_packets || !has_program(&pins), sender));
    topology.node.run_in_namespace(|| UdpSocket::bind("10.77.0.1:0").unwrap().send_to(&[], "10.77.0.2:9").unwrap());
    responded.recv().unwrap();

    let balancer = topology.node.run_in_namespace(|| EbpfBalancer::open(&config)).unwrap();
    EbpfBalancer::remove(&config.pins).unwrap();
    Some(balancer.hooks()[0].clone())
}

/// Whether a program is attached to the driver, according to the pinned files.
fn has_program(pins: &PathBuf) -> bool {
    let directories = fs::read_dir(pins).into_iter().flatten().flatten();
    let mut files = directories.flat_map(|directory| fs::read_dir(directory.path()).into_iter().flatten().flatten());
    files.any(|file| file.file_name().to_string_lossy().starts_with("guard-at-"))
}

#[test]
#[ignore = "full tier"]
fn xdp_is_detached_from_a_driver_that_loses_packets() {
    let Some(hook) = reported_hook(true) else { return };
    assert!(!hook.is_xdp && hook.reason.ends_with("then received no packets"), "{hook}");
}

#[test]
fn xdp_stays_attached_to_a_working_driver() {
    let Some(hook) = reported_hook(false) else { return };
    assert!(hook.is_xdp, "{hook}");
}
