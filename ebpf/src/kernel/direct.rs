//! The programs that see what sockets connect to, of all processes in a control group. They ask [`orca_ebpf::direct`], and
//! touch only the sockets of containers that the loader has named. They can forbid nothing.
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

/// Network namespaces by their cookies, and the network that their containers are in.
#[map]
static CALLERS: LruHashMap<u64, u32> = LruHashMap::with_max_entries(CALLERS_MAX, 0);
#[map]
static REPLICAS: HashMap<Service, Replicas> = HashMap::with_max_entries(SERVICES_MAX, BPF_F_NO_PREALLOC);
/// What the program of a socket asked for, by whom it got.
#[map]
static PEERS: LruHashMap<Peer, Remote> = LruHashMap::with_max_entries(PEERS_MAX, 0);

/// Of a program that lets everything go on.
const PROCEED: i32 = 1;

#[cgroup_sock_addr(connect4)]
pub fn connect4(context: SockAddrContext) -> i32 {
    lead(&V4(context), |_| false)
}

/// Programs that know both versions of IP ask for IPv4 addresses in their mapped form.
#[cgroup_sock_addr(connect6)]
pub fn connect6(context: SockAddrContext) -> i32 {
    lead(&V6(context), |_| false)
}

/// Datagrams of sockets that are not connected. Those to mapped addresses come by here too.
#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(context: SockAddrContext) -> i32 {
    // SAFETY: a value that is replaced meanwhile is read whole or compared in vain; then it is written again.
    lead(&V4(context), |(peer, asked)| unsafe { PEERS.get(peer) } == Some(asked))
}

#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(context: SockAddrContext) -> i32 {
    pretend(&V4(context))
}

#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(context: SockAddrContext) -> i32 {
    pretend(&V6(context))
}

#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(context: SockAddrContext) -> i32 {
    pretend(&V4(context))
}

#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(context: SockAddrContext) -> i32 {
    pretend(&V6(context))
}

/// Sends a socket to a replica instead of the service that it asks for. A socket that sends datagrams does so again and again,
/// and what it asked for is written once.
#[inline(always)]
fn lead(socket: &impl Socket, is_written: impl Fn((&Peer, &Remote)) -> bool) -> i32 {
    let Some(asked) = socket.remote() else { return PROCEED };
    let context = socket.context();
    // SAFETY: both helpers take the context that the program was given.
    let (namespace, cookie) =
        unsafe { (bpf_get_netns_cookie(context.cast()), || bpf_get_socket_cookie(context.cast())) };
    let Some(at) = direct::lead(&Maps, namespace, cookie, asked) else { return PROCEED };
    let peer = Peer { socket: cookie(), at };
    if !is_written((&peer, &asked)) {
        // If it fails, the program sees the replica's own address.
        let _ = PEERS.insert(peer, asked, 0);
    }
    socket.set_remote(at);
    PROCEED
}

/// Shows a program the address that it asked for, where it would see the replica's.
#[inline(always)]
fn pretend(socket: &impl Socket) -> i32 {
    let Some(at) = socket.remote() else { return PROCEED };
    // SAFETY: the helper takes the context that the program was given.
    let cookie = unsafe { bpf_get_socket_cookie(socket.context().cast()) };
    // SAFETY: an element is only reused when it is the one that was used least recently of very many.
    if let Some(asked) = unsafe { PEERS.get(Peer { socket: cookie, at }) } {
        socket.set_remote(*asked);
    }
    PROCEED
}

struct Maps;

impl Tables for Maps {
    #[inline(always)]
    fn network(&self, namespace: u64) -> Option<u32> {
        // SAFETY: a number is read whole.
        unsafe { CALLERS.get(namespace) }.copied()
    }

    #[inline(always)]
    fn replicas(&self, service: &Service) -> Option<&Replicas> {
        // SAFETY: the loader replaces elements whole, and the kernel frees an old one only when no program uses it any more.
        unsafe { REPLICAS.get(service) }
    }
}

/// The address that a program hands over, or is about to be given. The kernel allows no other access than to one whole
/// number at a time.
trait Socket {
    fn context(&self) -> *mut bpf_sock_addr;
    /// Nothing if it is not an IPv4 address.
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
            let word = |at: usize| (&raw const (*context).user_ip6[at]).read_volatile();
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
    // The kernel accepts no program that could come here, so the compiler has removed every way to it.
    loop {}
}
