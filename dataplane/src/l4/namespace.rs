//! The network namespaces and the control group in which programs act on sockets.

use std::fs::{self, File};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;
use std::{io, thread};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::unavailable::{Unavailable, rejection_error};

/// Runs a function in a network namespace. A temporary thread enters it, so that this one stays in its own.
pub fn run_in<T: Send>(namespace: &File, function: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("namespace".to_owned()).spawn_scoped(scope, || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            function()
        })?;
        thread.join().map_err(|_| io::Error::other("the thread that entered the network namespace panicked"))?
    })
}

/// The cgroup v2 root. On some systems Docker uses v1, but every process is in both hierarchies.
pub fn cgroup_root() -> Result<File, Unavailable> {
    let mounts = fs::read_to_string("/proc/self/mounts").map_err(rejection_error)?;
    let path = mounts.lines().find_map(|line| {
        let mut words = line.split(' ').skip(1);
        let path = words.next()?;
        let kind = words.next()?;
        (kind == "cgroup2").then(|| PathBuf::from(path))
    });

    let path = path.ok_or(Unavailable::NoControlGroups)?;
    File::open(path).map_err(rejection_error)
}

/// The cookie of this thread's network namespace, which is unique until reboot.
pub fn namespace_cookie() -> io::Result<u64> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;

    // SAFETY: the descriptor is open as long as `socket` lives, and the kernel writes no more than `length` bytes, which is
    // the size of `cookie`; any bytes are a number.
    let result = unsafe {
        let value = (&raw mut cookie).cast();
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_NETNS_COOKIE, value, &raw mut length)
    };
    if result == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}
