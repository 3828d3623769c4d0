//! Texts in an Orca binary that describe its build. They let the CLI examine a binary that it cannot run, such as one for
//! Linux on a Mac. A marker stays in the binary only because `black_box` refers to it.

use std::hint::black_box;

use memchr::memmem;
use orca_model::release::Version;

pub(crate) const VERSION: &str = concat!("ORCA-BUILD:VERSION=", env!("CARGO_PKG_VERSION"), ";");
const VERSION_LENGTH_MAX: usize = 64;

/// Only an unoptimized binary contains these bytes.
#[cfg(debug_assertions)]
static UNOPTIMIZED: [u8; 22] = *b"ORCA-BUILD:UNOPTIMIZED";

/// Whether this is a binary of a development profile.
pub fn is_unoptimized(binary: &[u8]) -> bool {
    #[cfg(debug_assertions)]
    black_box(&UNOPTIMIZED);
    after_marker(binary, "unoptimized").is_some()
}

pub fn is_client_only(binary: &[u8]) -> bool {
    after_marker(binary, "client-only").is_some()
}

/// `None` if the binary has no valid marker.
pub fn version(binary: &[u8]) -> Option<Version> {
    let rest = after_marker(binary, "version=")?;
    let length = rest.iter().take(VERSION_LENGTH_MAX).position(|byte| *byte == b';')?;
    str::from_utf8(&rest[..length]).ok()?.parse().ok()
}

/// The marker is converted at run time, so that the search does not add it to every binary.
fn after_marker<'a>(binary: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let marker = format!("orca-build:{}", black_box(name)).to_ascii_uppercase();
    memmem::find(binary, marker.as_bytes()).map(|start| &binary[start + marker.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_is_described_by_its_markers() {
        black_box(VERSION);
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(version(&own).unwrap().to_string(), env!("CARGO_PKG_VERSION"));
        assert_eq!((is_unoptimized(&own), is_client_only(&own)), (cfg!(debug_assertions), false));

        let other = std::fs::read("/bin/sh").unwrap();
        assert_eq!((version(&other), is_unoptimized(&other), is_client_only(&other)), (None, false, false));
    }
}
