//! Checks the properties of the kernel on which the short path depends, with a connection on the loopback device. Fixes for
//! them were added to many stable kernels, so the version does not show whether a kernel has them.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use orca_ebpf::short_path::CREDIT_BYTES;
use rustix::io::ioctl_fionread;
use tokio::net::TcpSocket;
use tokio::task::spawn_blocking;

use super::programs::Programs;
use super::{Pairing, Route};
use crate::l4::Unavailable;

const TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST: &[u8] = b"request";
const RESPONSE_HEAD: &[u8] = b"response";

#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error("the kernel's self-test could not run")]
    Io(#[from] io::Error),
    #[error("this kernel does not {0}; a newer one is needed")]
    Lacks(&'static str),
}

pub async fn load_and_test() -> Result<Arc<Programs>, SelfTestError> {
    let programs = Arc::new(spawn_blocking(Programs::load).await.map_err(io::Error::other)??);

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, listener.local_addr()?.port());
    let route = Route::open(Arc::clone(&programs), address, &File::open("/proc/thread-self/ns/net")?)?;
    let (proxy, pairing) = route.connect(TcpSocket::new_v4()?).await?;
    let pairing = pairing.ok_or(SelfTestError::Lacks("accept a socket in a socket map"))?;
    let proxy = proxy.into_std()?;

    spawn_blocking(move || exchange(proxy, listener.accept()?.0, &pairing)).await.map_err(io::Error::other)??;
    Ok(programs)
}

fn exchange(mut proxy: TcpStream, mut replica: TcpStream, pairing: &Pairing) -> Result<(), SelfTestError> {
    proxy.set_nonblocking(false)?;
    for socket in [&proxy, &replica] {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
    }

    proxy.write_all(REQUEST)?;
    require(pairing.is_redirecting(), "redirect data between sockets")?;
    // nginx relies on this count for a head that is larger than its buffer.
    require(ioctl_fionread(&replica) == Ok(REQUEST.len() as u64), "count redirected data in FIONREAD")?;

    let mut request = [0; REQUEST.len()];
    let is_peeked = replica.peek(&mut request)? == REQUEST.len();
    require(is_peeked && pairing.has_unread_request(), "report unread redirected data")?;
    replica.read_exact(&mut request)?;
    require(request == REQUEST && !pairing.has_unread_request(), "report that redirected data was read")?;

    // The body exceeds the credit, so it takes TCP, like the close.
    let body = [0; CREDIT_BYTES as usize];
    replica.write_all(RESPONSE_HEAD)?;
    replica.write_all(&body)?;
    drop(replica);

    let mut response = Vec::new();
    proxy.read_to_end(&mut response)?;
    require(response == [RESPONSE_HEAD, &body].concat(), "deliver redirected data before TCP data")
}

fn require(holds: bool, property: &'static str) -> Result<(), SelfTestError> {
    if holds { Ok(()) } else { Err(SelfTestError::Lacks(property)) }
}
