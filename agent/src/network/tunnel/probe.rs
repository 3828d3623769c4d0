//! Sends probes through the tunnel. The peer's kernel returns each one unchanged, also while Orca is not running there.
//!
//! The socket is read only when the task wakes for another reason, so a response costs no wake-up.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use orca_dataplane::tunnel::{DEVICE, PROBE_PORT};
use rustix::net::netdevice::name_to_index;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::SockRef;
use tracing::trace;

use super::path::ProbeSize;

/// The IPv4 and UDP headers.
const HEADERS_LENGTH: usize = 28;
const TOKEN_LENGTH: usize = 16;
/// More than a round of the largest cluster produces.
const RESPONSES_MAX: usize = 256;

#[derive(Debug)]
pub struct Prober {
    socket: UdpSocket,
    /// The port to which probes are sent.
    port: u16,
    /// The full-size payload. It starts with a random token, which alone is the small payload.
    payload: Vec<u8>,
}

impl Prober {
    /// `address` is this node's tunnel address.
    pub fn open(address: Ipv4Addr, mtu: u32) -> io::Result<Prober> {
        let mut socket = UdpSocket::bind((address, 0))?;
        if socket.local_addr()?.port() == PROBE_PORT {
            // Responses to that port would be returned to the peer.
            socket = UdpSocket::bind((address, 0))?;
        }
        // Probes must not take the default route when the device has been removed.
        SockRef::from(&socket).bind_device(Some(DEVICE.as_bytes()))?;
        Prober::new(socket, PROBE_PORT, mtu)
    }

    fn new(socket: UdpSocket, port: u16, mtu: u32) -> io::Result<Prober> {
        socket.set_nonblocking(true)?;
        // Sets DF and ignores a cached path MTU, so that recovery is noticed.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        let mut payload = rand::random::<[u8; TOKEN_LENGTH]>().to_vec();
        payload.resize((mtu as usize).saturating_sub(HEADERS_LENGTH).max(TOKEN_LENGTH + 1), 0);
        Ok(Prober { socket, port, payload })
    }

    /// A probe that cannot be sent counts as lost.
    pub fn send(&self, peer: Ipv4Addr, size: ProbeSize) {
        if let Err(error) = self.socket.send_to(self.payload(size), (peer, self.port)) {
            trace!(%peer, %error, "cannot send a tunnel probe");
        }
    }

    /// The responses since the last call, each with the tunnel address of its peer.
    pub fn responses(&self) -> Vec<(Ipv4Addr, ProbeSize)> {
        let mut buffer = vec![0; self.payload.len() + 1];
        let mut responses = Vec::new();
        for _ in 0..RESPONSES_MAX {
            let Ok((length, SocketAddr::V4(from))) = self.socket.recv_from(&mut buffer) else { break };
            let is_response = |size: &ProbeSize| from.port() == self.port && self.payload(*size) == &buffer[..length];
            responses.extend(
                [ProbeSize::Full, ProbeSize::Small].into_iter().find(is_response).map(|size| (*from.ip(), size)),
            );
        }
        responses
    }

    /// The index of the tunnel device, if it exists.
    pub fn device(&self) -> Option<u32> {
        name_to_index(&self.socket, DEVICE).ok()
    }

    fn payload(&self, size: ProbeSize) -> &[u8] {
        match size {
            ProbeSize::Small => &self.payload[..TOKEN_LENGTH],
            ProbeSize::Full => &self.payload,
        }
    }
}

/// Whether the tunnel device exists in this network namespace.
pub fn has_device() -> bool {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).is_ok_and(|socket| name_to_index(&socket, DEVICE).is_ok())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_unchanged_probes_count_as_responses() {
        let [socket, peer] = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        peer.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let prober = Prober::new(socket, peer.local_addr().unwrap().port(), 1420).unwrap();
        let mut buffer = [0; 2000];
        for (size, expected_length) in [(ProbeSize::Full, 1392), (ProbeSize::Small, TOKEN_LENGTH)] {
            prober.send(Ipv4Addr::LOCALHOST, size);
            let (length, from) = peer.recv_from(&mut buffer).unwrap();
            assert_eq!(length, expected_length);
            peer.send_to(&buffer[..length - 1], from).unwrap();
            peer.send_to(&buffer[..length], from).unwrap();
            let responses = (0..1_000_000).map(|_| prober.responses()).find(|responses| !responses.is_empty());
            assert_eq!(responses, Some(vec![(Ipv4Addr::LOCALHOST, size)]));
        }
    }
}
