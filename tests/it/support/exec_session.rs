//! A process in a container that responds to each line of its input with one line.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use super::cluster::Cluster;
use super::wait::WAIT_TIMEOUT;

#[derive(Debug)]
pub struct ExecSession {
    child: Child,
    lines: Receiver<String>,
}

impl ExecSession {
    pub fn start(cluster: &Cluster, machine: u8, container: &str, words: &[&str]) -> ExecSession {
        let mut command = cluster.machine(machine).command("docker").unwrap();
        command.args(["exec", "-i", container]).args(words);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || output.lines().map_while(Result::ok).all(|line| sender.send(line).is_ok()));
        ExecSession { child, lines }
    }

    /// Keeps one HTTP connection open. The first line is its peer address; each input line is a path to request.
    pub fn connect(cluster: &Cluster, machine: u8, container: &str, to: &str) -> ExecSession {
        ExecSession::start(cluster, machine, container, &["/orca-test-app", "talk", to])
    }

    pub fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// The next line, or a description of why there is none.
    pub fn receive(&mut self) -> String {
        let line = self.lines.recv_timeout(WAIT_TIMEOUT);
        line.map_or_else(|error| format!("no response: {error}"), |line| line.trim().to_owned())
    }

    /// Sends a line and returns the response.
    pub fn request(&mut self, line: &str) -> String {
        self.send(line);
        self.receive()
    }
}

impl Drop for ExecSession {
    /// The process exits when its input closes, also inside the container. After a failure it may be blocked instead.
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        if thread::panicking() {
            drop(self.child.kill());
        }
        drop(self.child.wait());
    }
}
