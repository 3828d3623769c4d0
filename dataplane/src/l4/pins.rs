//! Pins maps and attached programs in the BPF file system, so that they outlive this process. Each combination of
//! network namespace and map layout has its own subdirectory, which prevents the reuse of incompatible objects.
//!
//! A [clsact filter](super::clsact) cannot be pinned. A symbolic link whose target is the filter's handle replaces the
//! pin. It is created before the filter and removed after it, so that no filter exists without a record.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use aya::pin::PinError;
use aya::programs::links::{FdLink, LinkError, PinnedLink};
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions};
use aya::programs::xdp::XdpLink;
use aya::programs::{
    CgroupAttachMode, CgroupSockAddr, LinkOrder, ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode,
};
use aya::sys::SyscallError;
use orca_model::collections::StableSort as _;
use rustix::fs::statfs;
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount};

use super::clsact::Filter;
use super::unavailable::{Unavailable, permission_error};
use crate::netlink;

/// The standard mount point of the BPF file system.
const BPF_MOUNT_POINT: &str = "/sys/fs/bpf";
/// `BPF_FS_MAGIC` of linux/magic.h.
const BPF_FS_MAGIC: u32 = 0xcafe_4a11;
/// Commands of bpf(2).
const BPF_OBJ_GET: libc::c_long = 7;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const BPF_LINK_DETACH: libc::c_long = 34;

/// The kernel interface by which a tc program is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcAttachment {
    Tcx,
    Clsact,
}

/// A failure to attach a program to a device.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Pin(#[from] PinError),
    #[error(transparent)]
    File(#[from] io::Error),
    #[error("the kernel does not support tcx, and adding a clsact filter (modules sch_ingress and cls_bpf) failed")]
    Clsact(#[source] io::Error),
}

/// The directory of this namespace and layout.
#[derive(Debug)]
pub struct Pins {
    directory: PathBuf,
    /// The inode number of the network namespace.
    namespace: u64,
    /// The directories of other layouts and namespaces, which are removed once the new maps are filled.
    stale_directories: Vec<PathBuf>,
}

/// The part of `union bpf_attr` for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C)]
struct InfoRequest {
    descriptor: i32,
    length: u32,
    address: u64,
}

impl Pins {
    pub fn open(node_directory: &Path) -> Result<Pins, Unavailable> {
        if node_directory.starts_with(BPF_MOUNT_POINT) && !is_on_bpf_file_system(Path::new(BPF_MOUNT_POINT)) {
            mount("bpf", BPF_MOUNT_POINT, "bpf", MountFlags::empty(), None).map_err(|error| match error {
                Errno::PERM => {
                    permission_error(format!("mounting {BPF_MOUNT_POINT}, which needs CAP_SYS_ADMIN,"), error.into())
                }
                error => pin_error(node_directory, error.into()),
            })?;
        }

        let namespace =
            fs::metadata("/proc/thread-self/ns/net").map_err(|source| pin_error(node_directory, source))?.ino();
        let directory = node_directory.join(format!("{}-{namespace}", orca_ebpf::LAYOUT));
        fs::create_dir_all(&directory).map_err(|source| pin_error(node_directory, source))?;
        if !is_on_bpf_file_system(&directory) {
            return Err(pin_error(node_directory, io::Error::other("the directory is not on a BPF file system")));
        }

        let mut stale_directories = Vec::new();
        for entry in fs::read_dir(node_directory).map_err(|source| pin_error(node_directory, source))? {
            stale_directories.push(entry.map_err(|source| pin_error(node_directory, source))?.path());
        }
        stale_directories.retain(|other| *other != directory);
        Ok(Pins { directory, namespace, stale_directories })
    }

    /// Removes all pins of a node. `stop` is called for each directory first. `orca dataplane off` and the server both do
    /// this, possibly at the same time.
    pub fn remove(node_directory: &Path, stop: impl Fn(&Path)) -> io::Result<()> {
        remove_directory(node_directory, |directory| {
            stop(directory);
            clear(directory)
        })
    }

    /// Pins the named maps of an earlier layout here too, unless they are absent there or exist here. The programs of
    /// both layouts then share them until [`Pins::remove_stale`].
    pub fn inherit<'a>(&self, layout: u32, names: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
        let earlier = self.directory.with_file_name(format!("{layout}-{}", self.namespace));
        for name in names {
            match fs::hard_link(earlier.join(name), self.path(name)) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists) => {}
                linked => linked?,
            }
        }
        Ok(())
    }

    /// Removes all pins of this layout and namespace.
    pub fn reset(&self) -> io::Result<()> {
        clear(&self.directory)?;
        fs::create_dir(&self.directory)
    }

    /// Removes the pins of other layouts and namespaces.
    pub fn remove_stale(&mut self) -> io::Result<()> {
        self.stale_directories.drain(..).try_for_each(|other| clear(&other))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The devices to which this program is attached, including devices that no longer exist.
    pub fn devices(&self, program: &str) -> io::Result<Vec<u32>> {
        let mut devices = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            let parts = name.to_str().and_then(|name| name.split_once(LINK_SEPARATOR));
            devices
                .extend(parts.filter(|(name, _)| *name == program).and_then(|(_, device)| device.parse::<u32>().ok()));
        }
        Ok(devices)
    }

    /// Whether another process has detached one of the programs from its device.
    pub fn has_detached_program(&self) -> io::Result<bool> {
        Ok(list_links_first(&self.directory)?.iter().any(|path| is_detached(path)))
    }

    /// Where the link of a program to a device is pinned.
    fn link(&self, program: &str, device: u32) -> PathBuf {
        self.path(&format!("{program}{LINK_SEPARATOR}{device}"))
    }

    pub fn detach(&self, program: &str, device: u32) -> io::Result<()> {
        detach(&self.link(program, device))
    }

    /// Attaches a program to a device's ingress. Another version of it is replaced atomically.
    pub fn attach(
        &self,
        name: &str,
        device: (u32, &str),
        program: &mut SchedClassifier,
    ) -> Result<TcAttachment, AttachError> {
        let path = self.link(name, device.0);
        let filter = match recorded_filter(&path) {
            Some(filter) => filter,
            None if attach_with_tcx(&path, device.1, program)? => return Ok(TcAttachment::Tcx),
            None => {
                let filter = Filter { device: device.0, handle: self.filter_handle(name) };
                symlink(filter.handle.to_string(), &path)?;
                filter
            }
        };

        if let Err(error) = filter.attach(program.fd()?.as_fd(), name) {
            // A record without a filter would be mistaken for an attached program.
            detach(&path)?;
            return Err(AttachError::Clsact(error));
        }
        Ok(TcAttachment::Clsact)
    }

    /// Differs between nodes, layouts and namespaces, so that their filters coexist on a device as tcx links do.
    fn filter_handle(&self, program: &str) -> u32 {
        let names = self.directory.iter().rev().take(2).flat_map(|name| name.as_bytes());
        let hash = names.chain(program.as_bytes()).fold(0, |hash, byte| orca_ebpf::hash::mix(hash ^ u64::from(*byte)));
        // With 0 the kernel would choose a handle.
        hash as u32 | 1
    }

    /// Attaches an XDP program in the driver. Returns true if the device had none before.
    pub fn attach_to_driver(&self, name: &str, device: u32, program: &mut Xdp) -> Result<bool, AttachError> {
        let path = self.link(name, device);
        let is_replaced = replace_program(&path, |old: XdpLink| {
            let id = program.attach_to_link(old)?;
            program.take_link(id)
        })?;
        if is_replaced {
            return Ok(false);
        }

        // A device has only one XDP program, so that of another layout is detached. Limits are briefly not enforced.
        for other in &self.stale_directories {
            detach(&other.join(format!("{name}{LINK_SEPARATOR}{device}")))?;
        }
        let id = program.attach_to_if_index(device, XdpMode::Driver)?;
        FdLink::try_from(program.take_link(id)?)?.pin(path)?;
        Ok(true)
    }

    /// Attaches a program to the sockets of a cgroup and its descendants. Another version also runs until it is
    /// replaced, but each ignores addresses that the other has rewritten.
    pub fn attach_to_sockets(
        &self,
        name: &str,
        cgroup: &File,
        program: &mut CgroupSockAddr,
    ) -> Result<(), AttachError> {
        let path = self.path(&format!("{name}{LINK_SEPARATOR}sockets"));
        let new = self.path(&format!("{name}{LINK_SEPARATOR}new"));
        // This pin is left over if a process exited between the two steps below.
        ignore_missing(fs::remove_file(&new))?;
        // A link is never exclusive, and the kernel accepts no flag to specify that.
        let id = program.attach(cgroup, CgroupAttachMode::Single)?;
        FdLink::try_from(program.take_link(id)?)?.pin(&new)?;
        Ok(fs::rename(new, path)?)
    }
}

fn pin_error(node_directory: &Path, source: io::Error) -> Unavailable {
    match source.kind() {
        io::ErrorKind::PermissionDenied => {
            permission_error(format!("access to `{}`", node_directory.display()), source)
        }
        _ => Unavailable::NoFileSystem { path: node_directory.to_owned(), source },
    }
}

/// Separates the program name from the device index; no map name contains it.
const LINK_SEPARATOR: &str = "-at-";

fn is_on_bpf_file_system(path: &Path) -> bool {
    statfs(path).is_ok_and(|stats| stats.f_type as u32 == BPF_FS_MAGIC)
}

/// Removes a directory of pins.
fn clear(directory: &Path) -> io::Result<()> {
    remove_directory(directory, detach)
}

/// Removes a directory whose entries another process may be adding or removing. Links are removed first, so that no
/// program runs without its maps.
fn remove_directory(directory: &Path, remove_entry: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    loop {
        let removed = list_links_first(directory)
            .and_then(|entries| entries.iter().try_for_each(|entry| remove_entry(entry)))
            .and_then(|()| fs::remove_dir(directory));
        match removed {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => return ignore_missing(removed),
        }
    }
}

fn list_links_first(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    entries.stable_sort_by_key(|entry| !entry.to_string_lossy().contains(LINK_SEPARATOR));
    Ok(entries)
}

pub(super) fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes a pin, and detaches the program if it is that of a link or a filter.
fn detach(path: &Path) -> io::Result<()> {
    match recorded_filter(path) {
        Some(filter) => filter.remove()?,
        None if device_of(path).is_some() => detach_link(path),
        None => {}
    }
    ignore_missing(fs::remove_file(path))
}

fn device_of(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.split_once(LINK_SEPARATOR)?.1.parse().ok()
}

fn recorded_filter(path: &Path) -> Option<Filter> {
    Some(Filter { device: device_of(path)?, handle: fs::read_link(path).ok()?.to_str()?.parse().ok()? })
}

/// Detaches a pinned link now. Removing the pin also does, but later, and until then the device accepts no other XDP program.
/// For that reason a failure here is harmless.
fn detach_link(path: &Path) {
    let Some(link) = open_link(path) else { return };
    // The start of `union bpf_attr`.
    let detach = [link.as_raw_fd()];
    // SAFETY: the kernel reads no more than the given size.
    unsafe { libc::syscall(libc::SYS_bpf, BPF_LINK_DETACH, detach.as_ptr(), size_of_val(&detach)) };
}

/// Whether the tcx or XDP link of a pin is known to have no device.
fn is_link_detached(path: &Path) -> bool {
    let Some(link) = open_link(path) else { return false };
    // The start of `struct bpf_link_info`: three IDs, padding, and the index of the device.
    let mut info = [0_u32; 6];
    let mut request = InfoRequest {
        descriptor: link.as_raw_fd(),
        length: size_of_val(&info) as u32,
        address: info.as_mut_ptr() as u64,
    };

    // SAFETY: the kernel writes no more than the given sizes, and both values outlive the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_OBJ_GET_INFO_BY_FD, &raw mut request, size_of::<InfoRequest>()) };
    result == 0 && info[4] == 0
}

fn open_link(path: &Path) -> Option<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    // The start of `union bpf_attr`: a path, a descriptor and flags.
    let get = [path.as_ptr() as u64, 0];
    // SAFETY: the kernel reads no more than the given size, and the path outlives the call. A result that is not negative is a
    // new descriptor that nothing else owns.
    unsafe {
        let link = libc::syscall(libc::SYS_bpf, BPF_OBJ_GET, get.as_ptr(), size_of_val(&get));
        (link >= 0).then(|| OwnedFd::from_raw_fd(link as i32))
    }
}

/// Whether the program of a pin is no longer attached to its device, although the device exists.
fn is_detached(path: &Path) -> bool {
    let Some(device) = device_of(path) else { return false };
    let is_detached = recorded_filter(path).map_or_else(|| is_link_detached(path), |filter| !filter.exists());

    is_detached && netlink::has_device(device)
}

/// Returns false if the kernel has no tcx. Its version does not show that, because distributions backport it.
fn attach_with_tcx(path: &Path, device: &str, program: &mut SchedClassifier) -> Result<bool, AttachError> {
    let is_replaced = replace_program(path, |old: SchedClassifierLink| {
        let id = program.attach_to_link(old)?;
        program.take_link(id)
    })?;
    if is_replaced {
        return Ok(true);
    }

    let options = TcAttachOptions::TcxOrder(LinkOrder::default());
    let id = match program.attach_with_options(device, TcAttachType::Ingress, options) {
        Err(error) if matches!(errno(&error), Some(Errno::INVAL | Errno::OPNOTSUPP)) => return Ok(false),
        id => id?,
    };
    FdLink::try_from(program.take_link(id)?)?.pin(path)?;
    Ok(true)
}

/// Replaces the program of a pinned link. Returns false if there is no link or its device no longer exists.
fn replace_program<L: TryFrom<FdLink, Error = LinkError>>(
    path: &Path,
    take_over: impl FnOnce(L) -> Result<L, ProgramError>,
) -> Result<bool, AttachError> {
    let Some(old) = open_pinned_link(path)? else { return Ok(false) };
    match take_over(old.try_into()?) {
        // The link is still pinned, so dropping it does not detach it.
        Ok(_) => Ok(true),
        // The device no longer exists.
        Err(error) if errno(&error) == Some(Errno::NOLINK) => {
            fs::remove_file(path)?;
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

fn open_pinned_link(path: &Path) -> Result<Option<FdLink>, LinkError> {
    match PinnedLink::from_pin(path) {
        Ok(link) => Ok(Some(link.into())),
        Err(LinkError::SyscallError(SyscallError { io_error, .. })) if io_error.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn errno(error: &ProgramError) -> Option<Errno> {
    let ProgramError::SyscallError(SyscallError { io_error, .. }) = error else { return None };
    Errno::from_io_error(io_error)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn create_pins(node_directory: &Path) {
        for layout in ["1-7", "2-7"] {
            fs::create_dir_all(node_directory.join(layout)).unwrap();
            fs::write(node_directory.join(layout).join("services"), "").unwrap();
        }
    }

    #[test]
    fn removal_succeeds_if_another_process_removes_the_pins_first() {
        let root = tempfile::tempdir().unwrap();
        let node_directory = root.path().join("node");
        create_pins(&node_directory);

        Pins::remove(&node_directory, |_| Pins::remove(&node_directory, |_| {}).unwrap()).unwrap();
        assert!(!node_directory.exists());
    }

    #[test]
    fn removal_includes_the_pins_that_another_process_adds_meanwhile() {
        let root = tempfile::tempdir().unwrap();
        let node_directory = root.path().join("node");
        create_pins(&node_directory);

        let is_added = Cell::new(false);
        let removed = Pins::remove(&node_directory, |_| {
            if !is_added.replace(true) {
                fs::create_dir(node_directory.join("3-7")).unwrap();
            }
        });
        removed.unwrap();
        assert!(!node_directory.exists());
    }
}
