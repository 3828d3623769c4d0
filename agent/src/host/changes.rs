//! Waits for changes to the host's devices, addresses, routes, tc filters or nftables rules, which the kernel announces over
//! netlink. The notifications are not parsed: the caller reads the current state.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;

const GROUPS: libc::c_int = libc::RTMGRP_LINK
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV6_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_ROUTE
    | libc::RTMGRP_TC;
const FIREWALL_GROUPS: libc::c_int = 1 << (libc::NFNLGRP_NFTABLES - 1);
/// One change, such as a new device, causes several notifications. Those within this time are handled together.
const BATCH_TIME: Duration = Duration::from_millis(50);

/// A subscription in the network namespace of the thread that created it.
#[derive(Debug)]
pub struct HostChanges {
    socket: AsyncFd<OwnedFd>,
    batch_time: Duration,
}

impl HostChanges {
    /// Subscribes to everything except nftables.
    pub fn subscribe() -> io::Result<HostChanges> {
        HostChanges::open(None, GROUPS, BATCH_TIME)
    }

    /// Needs `CAP_NET_ADMIN`. A transaction is announced when it is complete, so nothing is waited for.
    pub fn subscribe_to_firewall() -> io::Result<HostChanges> {
        HostChanges::open(Some(NETFILTER), FIREWALL_GROUPS, Duration::ZERO)
    }

    fn open(protocol: Option<Protocol>, groups: libc::c_int, batch_time: Duration) -> io::Result<HostChanges> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        bind(&socket, &SocketAddrNetlink::new(0, groups.cast_unsigned()))?;
        // SAFETY: the descriptor is owned by the `AsyncFd`, and is neither closed nor replaced until that is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(HostChanges { socket, batch_time })
    }

    /// Completes after the next change. No change is lost if the future is dropped.
    pub async fn next(&self) {
        // An error means that the runtime is shutting down.
        let Ok(mut readiness) = self.socket.readable().await else { return std::future::pending().await };
        sleep(self.batch_time).await;
        // Each call discards one notification. ENOBUFS reports that some were lost, and the queue is not empty.
        while let Ok(_) | Err(Errno::NOBUFS) = recv(self.socket.get_ref(), &mut [0_u8; 1], RecvFlags::empty()) {}
        readiness.clear_ready();
    }
}

/// Never completes without a subscription.
pub async fn next_change(changes: Option<&HostChanges>) {
    match changes {
        Some(changes) => changes.next().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;

    use rustix::thread::{UnshareFlags, unshare_unsafe};
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_new_address_wakes_the_subscriber_once() {
        let test = thread::spawn(|| {
            // SAFETY: only the network namespace of this new thread changes.
            if unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.is_err() {
                return false;
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let changes = HostChanges::subscribe().unwrap();
                let added = Command::new("ip").args(["address", "add", "192.0.2.1/32", "dev", "lo"]).status();
                assert!(added.expect("iproute2 is installed").success());
                timeout(Duration::from_secs(20), changes.next()).await.unwrap();
                tokio::time::pause();
                assert!(timeout(Duration::from_secs(3600), changes.next()).await.is_err());
            });
            true
        });

        if !test.join().unwrap() {
            orca_tests::docker::record_skip("creating a network namespace needs root");
        }
    }
}
