//! The TCP server and clients of `bench/network`. A client prints its results as one JSON object, and fails on any error
//! unless it counts errors.
//!
//! It uses only the standard library, because the benchmark compiles this file with `rustc`.

#![expect(clippy::print_stdout, reason = "the results are the program's output")]

use std::error::Error;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};
use std::{fs, thread};

const USAGE: &str = "usage: tcp_load serve PORT
       tcp_load round-trips|bulk HOST:PORT SECONDS
       tcp_load connections HOST:PORT SECONDS [ADDRESS:PORT]...
       tcp_load paced HOST:PORT SECONDS CONNECTIONS_PER_SECOND";

/// The first byte of a connection selects the server's behaviour.
const ECHO: u8 = b'e';
const CLOSE: u8 = b'c';
const BULK: u8 = b'b';

const MESSAGE_BYTES: usize = 64;
const BULK_BYTES: usize = 256 << 10;
/// The number of threads of the server, and of the `connections` client.
const THREADS: usize = 4;
const WARM_UP_ROUND_TRIPS: usize = 100;
/// Shorter than TCP's first retransmission of a SYN, so that a lost SYN counts as a failure.
const PACED_TIMEOUT: Duration = Duration::from_millis(900);
const TIMEOUT: Duration = Duration::from_secs(5);
/// The unit of /proc/stat.
const TICKS_PER_SECOND: f64 = 100.0;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [mode, target, seconds, rest @ ..] = arguments.as_slice() else {
        let ["serve", port] = arguments.as_slice() else { return Err(USAGE.into()) };
        return Ok(serve(port.parse()?)?);
    };

    let address = target.to_socket_addrs()?.find(SocketAddr::is_ipv4).ok_or("the host has no IPv4 address")?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let fields = match (*mode, rest) {
        ("round-trips", []) => round_trips(address, duration)?,
        ("bulk", []) => bulk(address, duration)?,
        ("connections", others) => {
            let others = others.iter().map(|other| other.parse());
            connections(&[Ok(address)].into_iter().chain(others).collect::<Result<Vec<_>, _>>()?, duration)?
        }
        ("paced", [rate]) => paced(address, duration, rate.parse()?),
        _ => return Err(USAGE.into()),
    };

    println!("{{{fields}}}");
    Ok(())
}

fn serve(port: u16) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    thread::scope(|scope| {
        for _ in 0..THREADS {
            // Clients report failed connections.
            scope.spawn(|| listener.incoming().for_each(|stream| drop(stream.and_then(respond))));
        }
    });
    Ok(())
}

fn respond(mut stream: TcpStream) -> io::Result<()> {
    let mut message = [0; MESSAGE_BYTES];
    stream.read_exact(&mut message)?;
    match message[0] {
        ECHO => loop {
            stream.write_all(&message)?;
            stream.read_exact(&mut message)?;
        },
        BULK => {
            let block = vec![0; BULK_BYTES];
            loop {
                stream.write_all(&block)?;
            }
        }
        _ => stream.write_all(&message),
    }
}

fn connect(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

fn round_trip(stream: &mut TcpStream, kind: u8) -> io::Result<()> {
    let mut message = [kind; MESSAGE_BYTES];
    stream.write_all(&message)?;
    stream.read_exact(&mut message)
}

/// Connects, exchanges one message, and waits until the server closes. TIME_WAIT then occupies no client port.
fn request(address: SocketAddr, timeout: Duration) -> io::Result<()> {
    let mut stream = connect(address, timeout)?;
    round_trip(&mut stream, CLOSE)?;
    match stream.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(io::Error::other("the server sent more than one message")),
    }
}

/// The number of processors, and their total idle time in seconds. A tickless kernel measures idle time exactly, but only
/// samples the other columns of /proc/stat.
fn idle_time() -> io::Result<(f64, f64)> {
    let text = fs::read_to_string("/proc/stat")?;
    let mut lines = text.lines().filter(|line| line.starts_with("cpu"));
    let idle_and_iowait = lines.next().unwrap_or_default().split_whitespace().skip(4).take(2);
    let ticks: Result<f64, _> = idle_and_iowait.map(str::parse::<f64>).sum();
    Ok((lines.count() as f64, ticks.map_err(io::Error::other)? / TICKS_PER_SECOND))
}

/// Reports the CPU time of the whole machine, which includes forwarders and the kernel's threads.
fn round_trips(address: SocketAddr, duration: Duration) -> io::Result<String> {
    let mut stream = connect(address, TIMEOUT)?;
    stream.set_nodelay(true)?;
    (0..WARM_UP_ROUND_TRIPS).try_for_each(|_| round_trip(&mut stream, ECHO))?;

    let start = Instant::now();
    let (processors, idle_before) = idle_time()?;
    let mut count = 0_u64;
    while start.elapsed() < duration {
        round_trip(&mut stream, ECHO)?;
        count += 1;
    }

    let seconds = start.elapsed().as_secs_f64();
    let (_, idle_after) = idle_time()?;
    let cpu = seconds * processors - (idle_after - idle_before);
    Ok(format!(r#""count": {count}, "seconds": {seconds}, "cpu_seconds": {cpu}"#))
}

fn bulk(address: SocketAddr, duration: Duration) -> io::Result<String> {
    let mut stream = connect(address, TIMEOUT)?;
    stream.write_all(&[BULK; MESSAGE_BYTES])?;
    let start = Instant::now();
    let mut block = vec![0; BULK_BYTES];
    let mut bytes = 0;
    while start.elapsed() < duration {
        stream.read_exact(&mut block)?;
        bytes += BULK_BYTES;
    }
    Ok(format!(r#""count": {bytes}, "seconds": {}"#, start.elapsed().as_secs_f64()))
}

/// Each thread uses all the targets in turn.
fn connections(targets: &[SocketAddr], duration: Duration) -> io::Result<String> {
    let start = Instant::now();

    let count: io::Result<u64> = thread::scope(|scope| {
        let offsets = (0..THREADS).map(|index| index * targets.len() / THREADS);
        let clients: Vec<_> =
            offsets.map(|offset| scope.spawn(move || request_repeatedly(targets, offset, start, duration))).collect();
        clients.into_iter().map(|client| client.join().expect("a client does not panic")).sum()
    });
    Ok(format!(r#""count": {}, "seconds": {}"#, count?, start.elapsed().as_secs_f64()))
}

/// Cycles through the targets, starting at `offset`, until `duration` has passed since `start`. Returns the number of requests.
fn request_repeatedly(targets: &[SocketAddr], offset: usize, start: Instant, duration: Duration) -> io::Result<u64> {
    let mut targets = targets.iter().cycle().skip(offset).take_while(|_| start.elapsed() < duration);
    targets.try_fold(0_u64, |count, target| request(*target, TIMEOUT).map(|()| count + 1))
}

/// Makes one request at a time, at no more than `rate` per second.
fn paced(address: SocketAddr, duration: Duration, rate: u32) -> String {
    let start = Instant::now();
    let interval = Duration::from_secs(1) / rate.max(1);
    let mut latencies = Vec::new();
    let mut failures = 0;
    while latencies.is_empty() || start.elapsed() < duration {
        let sent = Instant::now();
        failures += u32::from(request(address, PACED_TIMEOUT).is_err());
        latencies.push(sent.elapsed());
        thread::sleep(interval.saturating_sub(sent.elapsed()));
    }

    latencies.sort_unstable();
    let count = latencies.len();
    let p99 = latencies[(latencies.len() * 99).div_ceil(100) - 1].as_secs_f64();
    format!(r#""count": {count}, "failures": {failures}, "p99_seconds": {p99}"#)
}
