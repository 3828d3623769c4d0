//! Writes Ethernet frames to the tap device or packet socket that `bench/network` passes as standard input, and prints
//! their number. FILE contains frames of LENGTH bytes, which are repeated.
//!
//! It uses only the standard library, because the benchmark compiles this file with `rustc`.

#![expect(clippy::print_stdout, reason = "the count is the program's output")]

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::num::{NonZeroU32, NonZeroUsize};
use std::os::fd::AsFd as _;
use std::thread;
use std::time::{Duration, Instant};

/// The number of frames between two readings of the clock.
const BURST: u32 = 64;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, length, seconds, rate_max] = arguments.as_slice() else {
        return Err("usage: frame_load FILE LENGTH SECONDS FRAMES_PER_SECOND_MAX".into());
    };

    let bytes = fs::read(file)?;
    let length: NonZeroUsize = length.parse()?;
    let rate_max: NonZeroU32 = rate_max.parse()?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut device = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut frames = bytes.chunks_exact(length.get()).cycle();

    let start = Instant::now();
    let mut count = 0_u64;
    while start.elapsed() < duration {
        for _ in 0..BURST {
            device.write_all(frames.next().ok_or("the file contains no frame")?)?;
        }
        count += u64::from(BURST);
        if let Some(ahead) = (Duration::from_secs(count) / rate_max.get()).checked_sub(start.elapsed()) {
            thread::sleep(ahead);
        }
    }

    println!("{count}");
    Ok(())
}
