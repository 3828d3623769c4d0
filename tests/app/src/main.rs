//! The service that the tests deploy, which misbehaves on command. It has no dependencies, so that it links statically
//! into an otherwise empty image.
//!
//! Without arguments it serves HTTP/1.1 on `BIND:PORT`, with one thread per connection. `PATHS` lists its endpoints and
//! [`Variables`] its settings. With an argument it is a command to exec inside the container: see [`command`].

mod command;
mod http;
mod reach;
mod resolver;
mod sha1;
mod sys;
mod websocket;

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{env, thread};

use self::http::{Request, Response};

const PATHS: &str = "\
/               hello, with the version
/healthz        200, or 503 after /unready
/version        $VERSION
/env?NAME       that variable, or 404
/file?PATH      that file, or 404
/peer           the address that the request came from
/source         $VERSION and that address
/headers        the request as it arrived
/echo           the request's body
/slow?MS        answers after so long
/big?KIB        so much body
/stream?N,MS    N chunks, one every MS milliseconds
/say?N,BYTES    prints N numbered lines, each of so many bytes
/ws             WebSocket, echoes messages
/two-lengths    a response that says two lengths
/status?CODE    answers with it
/exit?CODE      ends the process
/fail?CODE      prints $STDERR_AT_FAILURE, then exits with the code, or answers 500 without one
/crash          aborts
/eat?MIB        uses so much memory, all there is without a number
/hang           never answers
/unready /ready what /healthz says from now on
";

/// The time for connections to close after SIGTERM, so that no process is left behind forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Settings from the environment, read once. `EXIT_AT_START=CODE` logs one line and exits; `START_DELAY_MS` delays
/// listening; `IGNORE_SIGTERM=1` ignores SIGTERM; `EXTRA_PORT` serves HTTP on a second port, and UDP on both.
struct Variables {
    version: String,
    bind: String,
    port: u16,
    extra_port: Option<u16>,
    start_delay: Duration,
    exit_at_start: Option<u8>,
    ignore_sigterm: bool,
}

struct Server {
    version: String,
    ready: AtomicBool,
    draining: AtomicBool,
    connections: Mutex<HashMap<u64, Connection>>,
    connection_closed: Condvar,
    next_connection_id: AtomicU64,
    lines_printed: AtomicU64,
}

struct Connection {
    stream: TcpStream,
    state: ConnectionState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Idle,
    Request,
    WebSocket,
}

fn main() -> ExitCode {
    // These variables imitate the log of another application, for tests of the diagnosis.
    sys::print(env::var("STDOUT_AT_START").unwrap_or_default().as_bytes());
    eprint!("{}", env::var("STDERR_AT_START").unwrap_or_default());

    let arguments: Vec<String> = env::args().skip(1).collect();
    if let Some((name, rest)) = arguments.split_first() {
        return command::run(name, rest);
    }

    match serve(&Variables::read()) {
        Ok(code) => code,
        Err(error) => {
            log(&format!("cannot serve: {error}"));
            ExitCode::FAILURE
        }
    }
}

impl Variables {
    fn read() -> Variables {
        Variables {
            version: variable("VERSION").unwrap_or_else(|| "0".to_owned()),
            bind: variable("BIND").unwrap_or_else(|| "0.0.0.0".to_owned()),
            port: numeric_variable("PORT").and_then(|value| u16::try_from(value).ok()).unwrap_or(8080),
            extra_port: numeric_variable("EXTRA_PORT").and_then(|value| u16::try_from(value).ok()),
            start_delay: Duration::from_millis(numeric_variable("START_DELAY_MS").unwrap_or(0)),
            exit_at_start: numeric_variable("EXIT_AT_START").and_then(|value| u8::try_from(value).ok()),
            ignore_sigterm: variable("IGNORE_SIGTERM").is_some_and(|value| value != "0"),
        }
    }
}

fn numeric_variable(name: &str) -> Option<u64> {
    variable(name).and_then(|value| value.parse::<u64>().ok())
}

/// The value of an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn serve(variables: &Variables) -> io::Result<ExitCode> {
    let signals = sys::signals()?;
    if let Some(code) = variables.exit_at_start {
        log(&format!("fatal: told to exit with {code} at start"));
        return Ok(ExitCode::from(code));
    }

    thread::sleep(variables.start_delay);

    let listener = TcpListener::bind((variables.bind.as_str(), variables.port))?;
    log(&format!("version {} listening on http://{}", variables.version, listener.local_addr()?));
    let server = Arc::new(Server {
        version: variables.version.clone(),
        ready: AtomicBool::new(true),
        draining: AtomicBool::new(false),
        connections: Mutex::default(),
        connection_closed: Condvar::new(),
        next_connection_id: AtomicU64::new(0),
        lines_printed: AtomicU64::new(0),
    });
    let accepting = Arc::clone(&server);

    let address = listener.local_addr()?;
    thread::spawn(move || accept_connections(&accepting, listener));
    if let Some(extra_port) = variables.extra_port {
        let accepting = Arc::clone(&server);
        let listener = TcpListener::bind((address.ip(), extra_port))?;
        thread::spawn(move || accept_connections(&accepting, listener));
        for port in [address.port(), extra_port] {
            let socket = UdpSocket::bind((address.ip(), port))?;
            let version = variables.version.clone();
            thread::spawn(move || reach::serve_datagrams(&socket, &version));
        }
    }

    for signal in signals {
        log(&format!("got signal {signal}"));
        if !variables.ignore_sigterm {
            break;
        }
    }

    server.draining.store(true, Ordering::SeqCst);
    // Wakes the accepting thread, which closes its socket so that later clients are refused instead of left waiting.
    drop(TcpStream::connect((address.ip(), address.port())));

    let unfinished = server.drain();
    log(&format!("stopped, {unfinished} connections unfinished"));
    Ok(ExitCode::SUCCESS)
}

fn accept_connections(server: &Arc<Server>, listener: TcpListener) {
    for stream in listener.incoming() {
        if server.draining.load(Ordering::SeqCst) {
            return;
        }

        let Ok(stream) = stream else { continue };
        let server = Arc::clone(server);
        thread::spawn(move || {
            // An error means that the client disconnected.
            drop(server.serve_connection(stream));
        });
    }
}

impl Server {
    fn connections(&self) -> MutexGuard<'_, HashMap<u64, Connection>> {
        self.connections.lock().expect("no thread panics while it holds the connections")
    }

    fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let id = self.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let connection = Connection { stream: stream.try_clone()?, state: ConnectionState::Idle };
        self.connections().insert(id, connection);
        let result = self.serve_requests(id, &stream);
        self.connections().remove(&id);
        self.connection_closed.notify_all();
        result
    }

    fn serve_requests(&self, id: u64, stream: &TcpStream) -> io::Result<()> {
        let mut reader = http::Reader::new(stream);
        loop {
            if !reader.wait_for_request()? || !self.set_state(id, ConnectionState::Request) {
                return Ok(());
            }

            let Some(request) = reader.read_request()? else { return Ok(()) };
            if request.path == "/ws" {
                self.set_state(id, ConnectionState::WebSocket);
                return websocket::serve(stream, &mut reader, &request);
            }

            let wants_close = request.wants_close;
            let response = match request.path.as_str() {
                "/peer" => Response::text(200, format!("{}\n", stream.peer_addr()?.ip())),
                "/source" => Response::text(200, format!("{} {}\n", self.version, stream.peer_addr()?.ip())),
                _ => self.respond(&request),
            };

            let close = wants_close || self.draining.load(Ordering::SeqCst);
            response.write(stream, close, request.method == "HEAD")?;
            if close || !self.set_state(id, ConnectionState::Idle) {
                return Ok(());
            }
        }
    }

    /// Sets the state of a connection, and returns whether it may continue. An idle one may not once the server drains.
    fn set_state(&self, id: u64, state: ConnectionState) -> bool {
        let mut connections = self.connections();
        if state == ConnectionState::Idle && self.draining.load(Ordering::SeqCst) {
            return false;
        }

        match connections.get_mut(&id) {
            Some(connection) => connection.state = state,
            None => return false,
        }

        true
    }

    /// Closes idle connections, sends close frames on WebSockets and waits for requests. Returns how many did not
    /// finish.
    fn drain(&self) -> usize {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut connections = self.connections();
        for connection in connections.values() {
            // An error means that the connection is already closed.
            match connection.state {
                ConnectionState::Idle => drop(connection.stream.shutdown(Shutdown::Both)),
                ConnectionState::WebSocket => drop(websocket::send_going_away(&connection.stream)),
                ConnectionState::Request => {}
            }
        }

        while !connections.is_empty() {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            connections = self.connection_closed.wait_timeout(connections, remaining).expect("as in `connections`").0;
        }

        connections.len()
    }

    fn respond(&self, request: &Request) -> Response {
        let number_or = |default: u64| request.query.parse::<u64>().unwrap_or(default);

        match request.path.as_str() {
            "/" => Response::text(200, format!("hello from version {}\n", self.version)),
            "/healthz" if self.ready.load(Ordering::SeqCst) => Response::text(200, "ok\n"),
            "/healthz" => Response::text(503, "told to be unready\n"),
            "/ready" => self.set_ready(true),
            "/unready" => self.set_ready(false),
            "/version" => Response::text(200, format!("{}\n", self.version)),
            "/env" => Response::bytes_or_not_found(env::var(&request.query).ok().map(String::into_bytes)),
            "/file" => Response::bytes_or_not_found(std::fs::read(&request.query).ok()),
            "/headers" => Response::text(200, request.head.clone()),
            "/echo" => Response::bytes(200, request.body.clone()),
            "/slow" => {
                thread::sleep(Duration::from_millis(number_or(1000)));
                Response::text(200, "slow\n")
            }
            "/big" => {
                let size = usize::try_from(number_or(1024).min(1 << 20)).unwrap_or(0) << 10;
                Response::bytes(200, vec![b'x'; size])
            }
            "/stream" => {
                let (count, pause) = request.query.split_once(',').unwrap_or((&request.query, "100"));
                Response::stream(count.parse().unwrap_or(10), Duration::from_millis(pause.parse().unwrap_or(100)))
            }
            "/say" => {
                let (count, bytes) = request.query.split_once(',').unwrap_or((&request.query, "0"));
                Response::text(
                    200,
                    format!("said {}\n", self.print_lines(count.parse().unwrap_or(1), bytes.parse().unwrap_or(0))),
                )
            }
            "/two-lengths" => Response::two_lengths(),
            "/status" => Response::text(u16::try_from(number_or(200)).unwrap_or(200), "as asked\n"),
            "/exit" => {
                let code = i32::try_from(number_or(1)).unwrap_or(1);
                log(&format!("told to exit with {code}"));
                std::process::exit(code)
            }
            "/fail" => {
                eprint!("{}", env::var("STDERR_AT_FAILURE").unwrap_or_default());
                match request.query.parse() {
                    Ok(code) => std::process::exit(code),
                    Err(_) => Response::text(500, "Internal Server Error\n"),
                }
            }
            "/crash" => {
                log("told to crash");
                std::process::abort()
            }
            "/eat" => Response::text(200, format!("ate {} MiB\n", allocate_memory(number_or(u64::MAX)))),
            "/hang" => loop {
                thread::park();
            },
            _ => Response::text(404, format!("no such path; there are\n{PATHS}")),
        }
    }

    /// Prints lines that are numbered from 1 across all calls, and returns the total number of lines so far.
    fn print_lines(&self, count: u64, bytes: usize) -> u64 {
        let first = self.lines_printed.fetch_add(count, Ordering::SeqCst) + 1;
        for number in first..first + count {
            sys::print(format!("{:x<bytes$}\n", format!("line {number} ")).as_bytes());
        }
        first + count - 1
    }

    fn set_ready(&self, ready: bool) -> Response {
        self.ready.store(ready, Ordering::SeqCst);
        log(if ready { "told to be ready" } else { "told to be unready" });
        Response::text(200, "ok\n")
    }
}

/// Allocates this many MiB and never frees them.
fn allocate_memory(mebibytes: u64) -> u64 {
    log("told to eat memory");
    for _ in 0..mebibytes {
        let mut block = vec![0u8; 1 << 20];
        // Only pages that were written count.
        block.iter_mut().step_by(1024).for_each(|byte| *byte = 1);
        std::hint::black_box(Box::leak(block.into_boxed_slice()));
    }
    mebibytes
}

fn log(line: &str) {
    // A failure to write the log cannot be reported.
    drop(writeln!(io::stdout(), "{line}"));
}
