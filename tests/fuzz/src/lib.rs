//! Fuzz targets for the eBPF packet parser, HTTP/1 framing, wire frames and the expansion of configuration files.
//!
//! `cargo xtask long fuzz` builds this crate as a static library with coverage instrumentation, and links it with the
//! system's libFuzzer. The normal test suite runs each target on its seeds and on fixed mutations of them.

// The source of the eBPF packet parser is compiled into this crate. It imports `aya_ebpf::bindings`,
// `aya_ebpf::programs` and `crate::tables`, so this crate poses as `aya_ebpf` and provides substitutes for the three.
extern crate self as aya_ebpf;

mod bindings;
mod expansion;
mod http_framing;
mod packet;
mod programs;
#[cfg(test)]
mod seeds;
mod tables;
mod wire_frames;

use std::ffi::c_int;
use std::sync::LazyLock;
use std::{env, slice};

/// Panics if the input reveals a bug. Otherwise returns whether the input is valid.
type Check = fn(&[u8]) -> bool;

/// Each name is also a directory in `tests/fuzz/seeds`.
const TARGETS: [(&str, Check); 4] = [
    ("expansion", expansion::check),
    ("http_framing", http_framing::check),
    ("packet", packet::check),
    ("wire_frames", wire_frames::check),
];

static SELECTED_CHECK: LazyLock<Check> = LazyLock::new(|| {
    let name = env::var("ORCA_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|(known, _)| *known == name);
    target.expect("ORCA_FUZZ_TARGET must be the name of a directory in tests/fuzz/seeds").1
});

/// The entry point that libFuzzer calls for each input. A panic aborts the process, and libFuzzer saves the input.
///
/// # Safety
/// `data` must point to `size` readable bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn LLVMFuzzerTestOneInput(data: *const u8, size: usize) -> c_int {
    if size > 0 {
        // SAFETY: the caller guarantees that the bytes are readable.
        let input = unsafe { slice::from_raw_parts(data, size) };
        (*SELECTED_CHECK)(input);
    }
    0
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{TARGETS, seeds};

    #[test]
    fn each_target_passes_on_its_seeds_and_their_mutations() {
        for (name, check) in TARGETS {
            seeds::run(&Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(name), check);
        }
    }
}
