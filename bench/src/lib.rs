//! The benchmark harness: a real `orca server` in its own directory, driven through the real CLI and observed from
//! outside.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

/// The timeout for any operation; a longer one is not worth measuring.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval, which is also the resolution of measurements that poll.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// A server that is stopped when dropped. The caller must remove its Docker resources.
#[derive(Debug)]
pub struct Server {
    pub orca: PathBuf,
    pub directory: PathBuf,
    pub proxy: SocketAddr,
    pub process: Child,
}

impl Server {
    /// `name` becomes part of the directory name.
    pub fn start(orca: PathBuf, name: &str) -> Result<Server> {
        let directory = std::env::temp_dir().join(format!("orca-{name}"));
        fs::create_dir_all(&directory)?;

        let proxy = free_address()?;
        let control = free_address()?;
        let log = File::create(directory.join("log"))?;
        let mut command = Command::new(&orca);
        command.arg("server").arg("--data-dir").arg(directory.join("data"));
        command.args(["--http", &proxy.to_string(), "--listen", &control.to_string()]);
        command.env("HOME", &directory).env("ORCA_CONTEXT", directory.join("contexts.toml"));
        let process = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;

        let server = Server { orca, directory, proxy, process };
        wait_until("the server", || server.orca(&["status"]).is_ok())?;
        Ok(server)
    }

    /// Runs the CLI to completion.
    pub fn orca(&self, arguments: &[&str]) -> Result<()> {
        let mut command = Command::new(&self.orca);
        command.args(arguments).env("HOME", &self.directory).env("ORCA_CONTEXT", self.directory.join("contexts.toml"));
        let output = command.stdin(Stdio::null()).output()?;
        if output.status.success() {
            return Ok(());
        }

        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(format!("orca {}: {}\n{stdout}{stderr}", arguments.join(" "), output.status).into())
    }

    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<PathBuf> {
        let file = self.directory.join(name);
        fs::write(&file, bytes)?;
        Ok(file)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// `examples/hello`'s component.
pub fn hello_module() -> io::Result<Vec<u8>> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello/hello.wasm"))
}

/// A process's memory use according to `/proc`, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    pub resident: u64,
    pub proportional: u64,
    pub anonymous: u64,
}

impl Memory {
    pub fn of(process: u32) -> Result<Memory> {
        let text = fs::read_to_string(format!("/proc/{process}/smaps_rollup"))?;
        Ok(Memory {
            resident: smaps_field(&text, "Rss:")?,
            proportional: smaps_field(&text, "Pss:")?,
            anonymous: smaps_field(&text, "Anonymous:")?,
        })
    }
}

/// The value of a field of `smaps_rollup`, in bytes.
fn smaps_field(text: &str, name: &str) -> Result<u64> {
    let line = text.lines().find(|line| line.starts_with(name)).ok_or("a field of smaps_rollup is missing")?;
    Ok(line.split_whitespace().nth(1).ok_or("a field without a value")?.parse::<u64>()? * 1024)
}

/// The same component with an extra custom section, so that its digest differs.
pub fn with_unique_digest(module: &[u8], run: usize) -> Vec<u8> {
    let content = format!("{}-{run}", std::process::id());
    let name = b"run";
    let mut bytes = module.to_vec();
    bytes.extend([0, u8::try_from(1 + name.len() + content.len()).expect("a short section"), name.len() as u8]);
    bytes.extend(name);
    bytes.extend(content.as_bytes());
    bytes
}

/// An address that is currently free for both TCP and UDP.
pub fn free_address() -> io::Result<SocketAddr> {
    TcpListener::bind("127.0.0.1:0")?.local_addr()
}

/// Waits until a condition holds.
pub fn wait_until(label: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return Err(format!("{label} did not answer within {WAIT_TIMEOUT:?}").into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// A connection on which requests are sent one after another.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    host: String,
}

impl Client {
    /// Connects to a proxy for requests to `host`.
    pub fn connect(proxy: SocketAddr, host: &str) -> io::Result<Client> {
        let stream = TcpStream::connect(proxy)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Client { stream, host: host.to_owned() })
    }

    /// Sends the request, reads the whole response, and returns its status.
    pub fn get(&mut self, path: &str) -> io::Result<u16> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {}\r\n\r\n", self.host);
        self.stream.write_all(request.as_bytes())?;

        let mut response = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.stream.read(&mut buffer)?;
            response.extend_from_slice(&buffer[..read]);
            let text = String::from_utf8_lossy(&response);
            if let Some((head, body)) = text.split_once("\r\n\r\n") {
                let head = head.to_ascii_lowercase();
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let is_complete = match length {
                    Some(length) => body.len() >= length,
                    None => body.ends_with("0\r\n\r\n"),
                };
                if is_complete {
                    return head.get(9..12).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData.into());
                }
            }
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
