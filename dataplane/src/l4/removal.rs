//! Conditional removal from a map that the programs write concurrently. The kernel has no such operation.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use aya::Pod;
use aya::maps::{HashMap, IterableMap, MapData, MapError};
use aya::sys::SyscallError;

const BPF_MAP_LOOKUP_AND_DELETE_ELEM: libc::c_int = 21;
const BPF_NOEXIST: u64 = 1;
/// The kernel's internal error for an unsupported operation. libc does not define it.
const ENOTSUPP: i32 = 524;

/// The part of `union bpf_attr` for operations on one entry.
#[repr(C)]
struct EntryRequest {
    descriptor: i32,
    padding: u32,
    key: u64,
    value: u64,
}

/// Removes an entry if its value is stale, and returns whether it did. If a program replaces the value between the check and
/// the removal, the replacement is inserted again, so it is absent only between two system calls. That needs Linux 5.14.
pub fn remove_if<K: Pod, V: Pod>(
    map: &mut HashMap<MapData, K, V>,
    key: &K,
    mut is_stale: impl FnMut(&V) -> bool,
) -> Result<bool, MapError> {
    let mut value = match map.get(key, 0) {
        Ok(value) if is_stale(&value) => value,
        Ok(_) | Err(MapError::KeyNotFound) => return Ok(false),
        Err(error) => return Err(error),
    };

    let result = match take(map, key, &mut value) {
        Ok(()) if is_stale(&value) => Ok(true),
        Ok(()) => map.insert(key, value, BPF_NOEXIST).map(|()| false),
        Err(error) if error_number(&error) == Some(ENOTSUPP) => map.remove(key).map(|()| true),
        Err(error) => Err(error),
    };
    match result {
        // Meanwhile the entry was removed or written again, or the map became full.
        Err(error) if matches!(error_number(&error), Some(libc::ENOENT | libc::EEXIST | libc::E2BIG)) => Ok(false),
        other => other,
    }
}

/// Atomically removes an entry and stores its last value in `value`.
fn take<K: Pod, V: Pod>(map: &mut HashMap<MapData, K, V>, key: &K, value: &mut V) -> Result<(), MapError> {
    let request = EntryRequest {
        descriptor: map.map().fd().as_fd().as_raw_fd(),
        padding: 0,
        key: std::ptr::from_ref(key) as u64,
        value: std::ptr::from_mut(value) as u64,
    };

    // SAFETY: aya checked that the map's keys and values have the sizes of `K` and `V`, and any bytes are a `V`. The request
    // and both references outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_MAP_LOOKUP_AND_DELETE_ELEM, &raw const request, size_of::<EntryRequest>())
    };
    if result < 0 {
        return Err(
            SyscallError { call: "bpf_map_lookup_and_delete_elem", io_error: io::Error::last_os_error() }.into()
        );
    }
    Ok(())
}

fn error_number(error: &MapError) -> Option<i32> {
    match error {
        MapError::SyscallError(error) => error.io_error.raw_os_error(),
        _ => None,
    }
}
