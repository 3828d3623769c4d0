//! The cgroup programs that rewrite socket destinations as [`orca_ebpf::direct`] decides. They run for every process, change
//! only the sockets of containers that the loader has admitted, and never reject a call.
//!
//! The object also contains the [socket lookup](lookup) program.

#![no_std]
#![no_main]

mod lookup;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, bpf_sock_addr};
use aya_ebpf::helpers::{bpf_get_netns_cookie, bpf_get_socket_cookie};
use aya_ebpf::macros::{cgroup_sock_addr, map};
use aya_ebpf::maps::{HashMap, LruHashMap};
use aya_ebpf::programs::SockAddrContext;
use orca_ebpf::direct::{self, CALLERS_MAX, PEERS_MAX, Peer, Remote, Replicas, SERVICES_MAX, Service, Tables};

/// The network of each admitted container, by the cookie of its network namespace.
#[map]
static CALLERS: LruHashMap<u64, u32> = LruHashMap::with_max_entries(CALLERS_MAX, 0);
#[map]
static REPLICAS: HashMap<Service, Replicas> = HashMap::with_max_entries(SERVICES_MAX, BPF_F_NO_PREALLOC);
/// The requested destination, by socket and selected replica.
#[map]
static PEERS: LruHashMap<Peer, Remote> = LruHashMap::with_max_entries(PEERS_MAX, 0);

/// The return value that allows the system call.
const PROCEED: i32 = 1;

#[cgroup_sock_addr(connect4)]
pub fn connect4(context: SockAddrContext) -> i32 {
    redirect(&V4(context), |_| false)
}

/// Dual-stack clients connect to IPv4-mapped addresses.
#[cgroup_sock_addr(connect6)]
pub fn connect6(context: SockAddrContext) -> i32 {
    redirect(&V6(context), |_| false)
}

/// Runs for datagrams of unconnected sockets, including those to IPv4-mapped addresses.
#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(context: SockAddrContext) -> i32 {
    // SAFETY: the value is only compared. If a concurrent update makes the comparison fail, it is written again.
    redirect(&V4(context), |(peer, requested)| unsafe { PEERS.get(peer) } == Some(requested))
}

#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(context: SockAddrContext) -> i32 {
    restore(&V4(context))
}

#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(context: SockAddrContext) -> i32 {
    restore(&V6(context))
}

#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(context: SockAddrContext) -> i32 {
    restore(&V4(context))
}

#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(context: SockAddrContext) -> i32 {
    restore(&V6(context))
}

/// Replaces a virtual address with that of a replica, and records the original. `is_recorded` avoids a map update for every
/// datagram.
#[inline(always)]
fn redirect(socket: &impl Socket, is_recorded: impl Fn((&Peer, &Remote)) -> bool) -> i32 {
    let Some(requested) = socket.remote() else { return PROCEED };
    let context = socket.context();
    // SAFETY: both helpers take the context that the program was given.
    let (namespace, cookie) =
        unsafe { (bpf_get_netns_cookie(context.cast()), || bpf_get_socket_cookie(context.cast())) };
    let Some(replica) = direct::select(&Maps, namespace, cookie, requested) else { return PROCEED };

    let peer = Peer { socket: cookie(), replica };
    if !is_recorded((&peer, &requested)) {
        // If this fails, the application sees the replica's address.
        let _ = PEERS.insert(peer, requested, 0);
    }
    socket.set_remote(replica);
    PROCEED
}

/// Returns the requested address to the application in place of the replica's.
#[inline(always)]
fn restore(socket: &impl Socket) -> i32 {
    let Some(replica) = socket.remote() else { return PROCEED };
    // SAFETY: the helper takes the context that the program was given.
    let cookie = unsafe { bpf_get_socket_cookie(socket.context().cast()) };
    // SAFETY: only the least recently used element is reused, and this lookup marks the element as used.
    if let Some(requested) = unsafe { PEERS.get(Peer { socket: cookie, replica }) } {
        socket.set_remote(*requested);
    }
    PROCEED
}

struct Maps;

impl Tables for Maps {
    #[inline(always)]
    fn caller(&self, namespace: u64) -> Option<u32> {
        // SAFETY: an aligned integer is read atomically.
        unsafe { CALLERS.get(namespace) }.copied()
    }

    #[inline(always)]
    fn replicas(&self, service: &Service) -> Option<&Replicas> {
        // SAFETY: the loader replaces elements whole, and the kernel frees an old one only when no program uses it any more.
        unsafe { REPLICAS.get(service) }
    }
}

/// The address that an application passes to a system call or receives from it. The verifier allows only accesses of one
/// 32-bit word.
trait Socket {
    fn context(&self) -> *mut bpf_sock_addr;
    /// `None` if it is not an IPv4 address.
    fn remote(&self) -> Option<Remote>;
    fn set_remote(&self, remote: Remote);
}

struct V4(SockAddrContext);
struct V6(SockAddrContext);

impl Socket for V4 {
    #[inline(always)]
    fn context(&self) -> *mut bpf_sock_addr {
        self.0.as_ptr().cast()
    }

    #[inline(always)]
    fn remote(&self) -> Option<Remote> {
        let context = self.context();
        // SAFETY: the kernel gives the program a valid context.
        unsafe {
            let address = (&raw const (*context).user_ip4).read_volatile();
            Some(Remote { address, port: (&raw const (*context).user_port).read_volatile() })
        }
    }

    #[inline(always)]
    fn set_remote(&self, remote: Remote) {
        let context = self.context();
        // SAFETY: as for reading.
        unsafe {
            (&raw mut (*context).user_ip4).write_volatile(remote.address);
            (&raw mut (*context).user_port).write_volatile(remote.port);
        }
    }
}

impl Socket for V6 {
    #[inline(always)]
    fn context(&self) -> *mut bpf_sock_addr {
        self.0.as_ptr().cast()
    }

    #[inline(always)]
    fn remote(&self) -> Option<Remote> {
        let context = self.context();
        // SAFETY: the kernel gives the program a valid context.
        unsafe {
            let word = |index: usize| (&raw const (*context).user_ip6[index]).read_volatile();
            if word(0) != 0 || word(1) != 0 || word(2) != 0xffff_u32.to_be() {
                return None;
            }
            Some(Remote { address: word(3), port: (&raw const (*context).user_port).read_volatile() })
        }
    }

    #[inline(always)]
    fn set_remote(&self, remote: Remote) {
        let context = self.context();
        // SAFETY: as for reading.
        unsafe {
            (&raw mut (*context).user_ip6[3]).write_volatile(remote.address);
            (&raw mut (*context).user_port).write_volatile(remote.port);
        }
    }
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // Unreachable: the verifier would reject a program that can panic.
    loop {}
}
