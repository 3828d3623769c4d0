//! The programs that execute the decisions of [`orca_ebpf::short_path`].

#![no_std]
#![no_main]

use aya_ebpf::bindings::sk_action::SK_PASS;
use aya_ebpf::bindings::{BPF_F_INGRESS, BPF_F_NO_PREALLOC, BPF_NOEXIST, BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB};
use aya_ebpf::helpers::bpf_get_netns_cookie;
use aya_ebpf::macros::{map, sk_msg, sock_ops};
use aya_ebpf::maps::{HashMap, SockHash};
use aya_ebpf::programs::{SkMsgContext, SockOpsContext};
use orca_ebpf::short_path::{CONNECTIONS_MAX, Connection, endpoint, replica_key};

/// The proxy adds each entry before it connects.
#[map]
static CONNECTIONS: HashMap<u64, Connection> = HashMap::with_max_entries(CONNECTIONS_MAX, BPF_F_NO_PREALLOC);
/// The kernel removes a socket from this table when it is closed.
#[map]
static SOCKETS: SockHash<u64> = SockHash::with_max_entries(2 * CONNECTIONS_MAX, 0);

/// The return value with which a `sock_ops` program changes nothing.
const PROCEED: u32 = 1;

/// The endpoints of the socket of a context. The verifier allows only reads of whole fields. An IPv6 socket with an IPv4
/// peer has the same fields as an IPv4 socket.
macro_rules! endpoints {
    ($context:expr) => {
        // SAFETY: the kernel gives the program a valid context.
        unsafe {
            (
                endpoint(
                    u32::from_be((&raw const (*$context).local_ip4).read_volatile()),
                    (&raw const (*$context).local_port).read_volatile() as u16,
                ),
                endpoint(
                    u32::from_be((&raw const (*$context).remote_ip4).read_volatile()),
                    u32::from_be((&raw const (*$context).remote_port).read_volatile()) as u16,
                ),
            )
        }
    };
}

/// Adds the replica's socket before the replica can accept it. A thread that already waits in `recv` on a socket outside
/// the map would never get redirected data.
#[sock_ops]
pub fn pair(context: SockOpsContext) -> u32 {
    if context.op() != BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB {
        return PROCEED;
    }

    let (local, remote) = endpoints!(context.ops);
    let Some(connection) = connection(remote) else { return PROCEED };
    // SAFETY: the helper takes the context that the program was given, and nothing else refers to that context.
    let (namespace, socket) = unsafe { (bpf_get_netns_cookie(context.ops.cast()), &mut *context.ops) };

    if connection.awaits(local, namespace) && SOCKETS.update(replica_key(remote), socket, BPF_NOEXIST.into()).is_ok() {
        connection.is_paired = 1;
    }
    PROCEED
}

/// Runs for each message that a socket of the map sends. A message for which no peer was selected takes TCP.
#[sk_msg]
pub fn redirect(context: SkMsgContext) -> u32 {
    let (local, remote) = endpoints!(context.msg);

    if let Some(connection) = connection(local) {
        connection.send_request(|| select_peer(&context, replica_key(local)));
    } else if let Some(connection) = connection(remote) {
        connection.send_response(context.size(), || select_peer(&context, remote));
    }
    SK_PASS
}

#[inline(always)]
fn connection(proxy: u64) -> Option<&'static mut Connection> {
    // SAFETY: the kernel frees an element only when no program uses it. Its fields are aligned integers, and the two sides
    // of an exchange take turns.
    CONNECTIONS.get_ptr_mut(proxy).map(|connection| unsafe { &mut *connection })
}

#[inline(always)]
fn select_peer(context: &SkMsgContext, key: u64) -> bool {
    SOCKETS.redirect_msg(context, key, BPF_F_INGRESS.into()) == SK_PASS.into()
}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // Unreachable: the verifier would reject a program that can panic.
    loop {}
}
