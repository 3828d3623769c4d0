//! Runs the fuzz targets in `tests/fuzz` under the system's libFuzzer, with a stable compiler. The corpus and the
//! inputs that fail are kept in `target/fuzz`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::cargo::{cargo, run};
use crate::test::target;

pub const TARGETS: [&str; 4] = ["expansion", "http_framing", "packet", "wire_frames"];

/// The path of a libFuzzer archive to use instead of Debian 12's.
const LIBFUZZER_VARIABLE: &str = "ORCA_LIBFUZZER";
const DEBIAN_LIBFUZZER: &str = "/usr/lib/llvm-14/lib/libFuzzer.a";
/// The limit on the memory of a fuzzer. A failed allocation aborts it, and libFuzzer saves the input.
const MEMORY_KIB_MAX: u64 = 1 << 20;
/// The compiler flags that add the coverage instrumentation by which libFuzzer finds new inputs.
const FLAGS: [&str; 7] = [
    "-Copt-level=1",
    "-Cdebug-assertions=on",
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

pub fn test(root: &Path, only: Option<&str>, seconds: u32) -> Result<()> {
    let directory = root.join(target(root)).join("fuzz");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let fuzzer = directory.join("fuzzer");
    build(root, &fuzzer)?;

    for name in TARGETS.into_iter().filter(|name| only.is_none_or(|only| only == *name)) {
        let corpus = directory.join(name);
        fs::create_dir_all(&corpus).with_context(|| format!("cannot create {}", corpus.display()))?;

        // A shell limits the memory with `ulimit`, because libFuzzer checks its own limit only once a second.
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("ulimit -d {MEMORY_KIB_MAX} && exec \"$@\""), "sh"]).arg(&fuzzer);
        command.current_dir(&directory).env("ORCA_FUZZ_TARGET", name);
        command.args([format!("-max_total_time={seconds}"), format!("-artifact_prefix={name}-")]);
        // libFuzzer reads both directories, and writes new inputs only to the first.
        command.arg("-timeout=10").arg(corpus).arg(root.join("tests/fuzz/seeds").join(name));
        run(&mut command).with_context(|| {
            let inputs = directory.display();
            let fuzzer = fuzzer.display();
            format!("the input is saved in {inputs}; repeat it with `ORCA_FUZZ_TARGET={name} {fuzzer} FILE`")
        })?;
    }
    Ok(())
}

/// Builds the targets as an instrumented static library, and links it with libFuzzer into the executable `fuzzer`.
fn build(root: &Path, fuzzer: &Path) -> Result<()> {
    let libfuzzer = std::env::var_os(LIBFUZZER_VARIABLE).map_or_else(|| PathBuf::from(DEBIAN_LIBFUZZER), PathBuf::from);
    ensure!(
        libfuzzer.is_file(),
        "{} is missing; run `sudo apt-get install libfuzzer-14-dev g++`, or set {LIBFUZZER_VARIABLE} to the path of libFuzzer.a",
        libfuzzer.display()
    );

    let host = Command::new("rustc").args(["--print", "host-tuple"]).output().context("cannot run rustc")?;
    ensure!(host.status.success(), "`rustc --print host-tuple` failed: {}", host.status);
    let host = String::from_utf8_lossy(&host.stdout).trim().to_owned();

    // With an explicit target, the flags do not apply to build scripts and procedural macros.
    let mut library = cargo(root, &["rustc", "--package", "orca-fuzz", "--crate-type", "staticlib", "--target", &host]);
    run(library.env("RUSTFLAGS", FLAGS.join(" ")))?;

    let library = root.join(target(root)).join(host).join("debug/liborca_fuzz.a");
    let mut link = Command::new("c++");
    run(link.arg(libfuzzer).arg(library).args(["-pthread", "-ldl", "-o"]).arg(fuzzer))
}
