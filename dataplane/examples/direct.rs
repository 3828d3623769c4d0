//! Compares the time to connect to a service's virtual address, which the kernel rewrites, with the time to connect to the
//! replica's own address. `bench/direct.sh` creates the two network namespaces.
//!
//!   direct CALLER REPLICA ADDRESS COUNT    the two namespace files, the replica's address and the number of rounds

#![expect(clippy::print_stdout, reason = "figures are all it is for")]

use std::error::Error;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use orca_dataplane::l4::direct::{Direct, Service};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 212, 0, 16), 5432);
/// The replica's own address is measured twice to show the noise between identical series.
const SERIES: [&str; 3] = ["own address", "own address again", "service address"];

/// Pinned eBPF programs that are removed after the measurement.
struct PinGuard(PathBuf);

impl Drop for PinGuard {
    fn drop(&mut self) {
        if let Err(error) = Direct::remove(&self.0) {
            eprintln!("{} is still there: {error}", self.0.display());
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [caller, replica, address, count] = &arguments[..] else { return Err("see the head of this file".into()) };
    let address: SocketAddrV4 = address.parse()?;
    let count: usize = count.parse()?;

    let pins = PinGuard(format!("/sys/fs/bpf/orca-bench-{}", std::process::id()).into());
    let mut direct = Direct::open(&pins.0)?;
    let network = Ipv4Addr::new(10, 9, 0, 0);
    direct.apply(&[Service {
        network,
        address: SERVICE,
        is_shared: false,
        needs_tunnel: false,
        replicas: vec![(address, 1)],
    }])?;
    direct.admit(File::open(caller)?, network)?;

    let listener = thread::scope(|scope| {
        let listen = || enter_namespace(replica).and_then(|()| TcpListener::bind(address));
        scope.spawn(listen).join().map_err(|_| io::Error::other("the replica panicked"))?
    })?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A disconnected caller needs no response.
            let _ = echo_byte(stream);
        }
    });

    enter_namespace(caller)?;
    let mut series = SERIES.map(|_| Vec::with_capacity(count));
    // Interleaved, so that all series run under the same conditions.
    for round in 0..count + count / 10 {
        for index in 0..SERIES.len() {
            let index = (index + round) % SERIES.len();
            let elapsed = measure_round_trip(if index == 2 { SERVICE } else { address })?;
            // The first rounds are a warm-up.
            if round >= count / 10 {
                series[index].push(elapsed);
            }
        }
    }

    let medians = series.map(|mut series| {
        series.sort_unstable();
        series[series.len() / 2].as_nanos() as f64 / 1000.0
    });
    for (name, median) in SERIES.iter().zip(medians) {
        println!("{name:<18} {median:8.2} µs   {:.3} x", median / medians[0]);
    }
    Ok(())
}

fn enter_namespace(path: &str) -> io::Result<()> {
    move_into_link_name_space(File::open(path)?.as_fd(), Some(LinkNameSpaceType::Network))?;
    Ok(())
}

fn echo_byte(mut stream: TcpStream) -> io::Result<()> {
    let mut byte = [0];
    stream.read_exact(&mut byte)?;
    stream.write_all(&byte)?;
    // Waits for the caller to close first, so that TIME_WAIT is on its side.
    stream.read(&mut byte).map(drop)
}

/// Connects, sends a byte and gets it back.
fn measure_round_trip(address: SocketAddrV4) -> io::Result<Duration> {
    let started_at = Instant::now();
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(&[1])?;
    stream.read_exact(&mut [0])?;
    let elapsed = started_at.elapsed();
    // A reset leaves no port in TIME_WAIT.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(elapsed)
}
