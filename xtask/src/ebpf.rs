//! Builds the eBPF programs (`ebpf/src/kernel`) into the objects that `dataplane` embeds.
//!
//! The objects are committed, so that building Orca requires only stable Rust. A text file next to them records the
//! compiler, the linker and a hash of the sources. The hash can be checked anywhere. The objects can be compared only
//! with the same compiler and linker, because other versions produce different bytes.
//!
//! The linker reads LLVM bitcode, so it must use the same LLVM version as the compiler. It is therefore built against
//! the compiler's own LLVM library.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use object::{Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget, SectionKind, SymbolKind};

use crate::cargo::{cargo, run};
use crate::process::run_for_text;
use crate::test::target;

/// Each build target, and the path of its committed object.
const OBJECTS: [(&str, &str); 4] = [
    ("orca-kernel", "dataplane/src/l4/kernel.o"),
    ("orca-kernel-direct", "dataplane/src/l4/direct.o"),
    ("orca-kernel-tunnel", "dataplane/src/tunnel/tunnel.o"),
    ("orca-kernel-short-path", "dataplane/src/short_path/short_path.o"),
];
const BUILD_RECORD_PATH: &str = "dataplane/src/l4/kernel.txt";
const LINKER: &str = "bpf-linker";
const LINKER_VERSION: &str = "0.13.0";
/// The directory for the linker, below the target directory.
const TOOLS: &str = "ebpf-tools";
const TARGET: &str = "bpfel-unknown-none";
/// The size of a BPF instruction, and the first two bytes of a BPF-to-BPF call: `BPF_JMP | BPF_CALL` with the source register
/// `BPF_PSEUDO_CALL`.
const INSTRUCTION_SIZE: usize = 8;
const CALL: [u8; 2] = [0x85, 0x10];

/// Builds the objects and writes them where they are committed.
pub fn build(root: &Path) -> Result<()> {
    let compiler = compiler()?;
    if linker(root).is_none() {
        install_linker(root, &compiler)?;
    }
    let linker = linker(root).context("the linker was installed but fails to run")?;

    for (program, path) in OBJECTS {
        let object = compile(root, &linker, program)?;
        ensure_no_calls(&object).with_context(|| format!("{path} was not written"))?;
        fs::write(root.join(path), &object).with_context(|| format!("cannot write {path}"))?;
        eprintln!("{path} ({} KB)", object.len().div_ceil(1000));
    }

    let record = build_record(root, &compiler, &linker)?;
    fs::write(root.join(BUILD_RECORD_PATH), record).with_context(|| format!("cannot write {BUILD_RECORD_PATH}"))
}

/// Fails if the objects do not match the sources, as far as the installed tools can verify that.
pub fn check(root: &Path) -> Result<()> {
    let committed = fs::read_to_string(root.join(BUILD_RECORD_PATH))
        .with_context(|| format!("cannot read {BUILD_RECORD_PATH}; run `cargo xtask ebpf`"))?;
    let sources = sources_line(root)?;
    ensure!(
        committed.lines().any(|line| line == sources),
        "the eBPF objects were built from different sources; run `cargo xtask ebpf`"
    );

    for (_, path) in OBJECTS {
        let object = fs::read(root.join(path)).with_context(|| format!("cannot read {path}"))?;
        ensure_no_calls(&object).context(path)?;
    }

    let local_tools = compiler().and_then(|compiler| {
        let linker = linker(root).context("bpf-linker is not installed; `cargo xtask ebpf` installs it")?;
        Ok((build_record(root, &compiler, &linker)?, linker))
    });
    match local_tools {
        Ok((record, linker)) if record == committed => {
            for (program, path) in OBJECTS {
                let object = fs::read(root.join(path)).with_context(|| format!("cannot read {path}"))?;
                let built = compile(root, &linker, program)?;
                ensure!(built == object, "{path} does not match its sources; run `cargo xtask ebpf`");
                eprintln!("{path}: up to date");
            }
        }
        Ok(_) => eprintln!(
            "the eBPF sources are unchanged; the objects were not compared, because different tools built them:\n\
             {committed}"
        ),
        Err(error) => {
            eprintln!("the eBPF sources are unchanged; the objects were not compared: {error:#}");
        }
    }
    Ok(())
}

/// Fails if a program calls another BPF function. Older verifiers count more stack for a call chain than the kernel of the
/// build machine may, so such a program can load here and be rejected on a user's machine.
fn ensure_no_calls(object: &[u8]) -> Result<()> {
    let file = object::File::parse(object).context("not an ELF object")?;

    let mut calls = Vec::new();
    // `.text` holds no programs, only functions that they could call.
    for section in
        file.sections().filter(|section| section.kind() == SectionKind::Text && section.name() != Ok(".text"))
    {
        let offsets = (0_u64..).step_by(INSTRUCTION_SIZE).zip(section.data()?.chunks(INSTRUCTION_SIZE));
        for (offset, _) in offsets.filter(|(_, instruction)| instruction.starts_with(&CALL)) {
            let caller = file.symbols().find(|symbol| {
                let range = symbol.address()..symbol.address() + symbol.size();
                symbol.kind() == SymbolKind::Text
                    && symbol.section_index() == Some(section.index())
                    && range.contains(&offset)
            });
            let callee = section.relocations().find_map(|(relocation_offset, relocation)| match relocation.target() {
                RelocationTarget::Symbol(symbol) if relocation_offset == offset => file.symbol_by_index(symbol).ok(),
                _ => None,
            });
            let [caller, callee] = [caller, callee].map(|symbol| {
                let name = symbol.and_then(|symbol| symbol.name().ok()).filter(|name| !name.is_empty());
                name.map_or_else(|| "a function".to_owned(), |name| format!("`{name}`"))
            });
            calls.push(format!("{caller} calls {callee} at instruction {}", offset / INSTRUCTION_SIZE as u64));
        }
    }

    ensure!(
        calls.is_empty(),
        "BPF-to-BPF calls are not allowed: {}; mark functions #[inline(always)], and copy or clear memory word by word",
        calls.join(", ")
    );
    Ok(())
}

/// The build record that is written next to the object.
fn build_record(root: &Path, compiler: &Compiler, linker: &Path) -> Result<String> {
    let linker = run_for_text(Command::new(linker).arg("--version"))?;
    Ok(format!("compiler: {}\nlinker: {}\n{}\n", compiler.version, linker.trim(), sources_line(root)?))
}

/// The record's line with the hash of all files that the objects are built from, in the order of their names.
fn sources_line(root: &Path) -> Result<String> {
    let mut files = vec![root.join("ebpf/Cargo.toml")];
    let mut directories = vec![root.join("ebpf/src")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))? {
            let path = entry?.path();
            if path.is_dir() { directories.push(path) } else { files.push(path) }
        }
    }
    files.sort();

    let mut text = Vec::new();
    for file in files {
        text.extend(fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?);
    }

    let mut git = Command::new("git");
    let mut git = git.args(["hash-object", "--stdin"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    git.stdin.take().context("cannot open the standard input of git")?.write_all(&text)?;
    let output = git.wait_with_output()?;
    ensure!(output.status.success(), "git hash-object failed");
    Ok(format!("sources: {}", String::from_utf8_lossy(&output.stdout).trim()))
}

struct Compiler {
    version: String,
    sysroot: PathBuf,
}

fn compiler() -> Result<Compiler> {
    let version = run_for_text(Command::new("rustc").arg("--version"))?.trim().to_owned();
    let sysroot = PathBuf::from(run_for_text(Command::new("rustc").args(["--print", "sysroot"]))?.trim());
    if !sysroot.join("lib/rustlib/src/rust/library/core").is_dir() {
        bail!("the standard library source for {version} is missing; run `rustup component add rust-src`");
    }
    Ok(Compiler { version, sysroot })
}

/// The linker built by this task, if the right version is installed.
fn linker(root: &Path) -> Option<PathBuf> {
    let linker = tools(root).join("bin").join(LINKER);
    let version = run_for_text(Command::new(&linker).arg("--version")).ok()?;
    (version.trim() == format!("{LINKER} {LINKER_VERSION}")).then_some(linker)
}

fn install_linker(root: &Path, compiler: &Compiler) -> Result<()> {
    let libraries = tools(root).join("llvm/lib");
    fs::create_dir_all(&libraries)?;

    let mut major = None;
    for entry in fs::read_dir(compiler.sysroot.join("lib"))? {
        let entry = entry?;
        let name = entry.file_name();
        // Such as `libLLVM.so.22.1-rust-1.95.0-stable`. The linker loads it by this name at run time.
        let Some(version) = name.to_str().and_then(|name| name.strip_prefix("libLLVM.so.")) else { continue };
        major = version.split('.').next().map(str::to_owned);
        for name in ["libLLVM.so".as_ref(), name.as_os_str()] {
            let link = libraries.join(name);
            if link.symlink_metadata().is_ok() {
                fs::remove_file(&link)?;
            }
            symlink(entry.path(), &link)?;
        }
    }
    let major = major.with_context(|| format!("{} does not include a shared LLVM library", compiler.version))?;

    eprintln!("installing {LINKER} {LINKER_VERSION}, which takes several minutes");
    let mut install =
        cargo(root, &["install", LINKER, "--version", LINKER_VERSION, "--locked", "--no-default-features"]);
    install.args(["--features", &format!("llvm-{major}"), "--root"]).arg(tools(root));
    run(install.env("LLVM_PREFIX", tools(root).join("llvm")))
}

fn compile(root: &Path, linker: &Path, program: &str) -> Result<Vec<u8>> {
    let target = target(root).join("ebpf");
    let mut build = cargo(root, &["build", "--quiet", "--locked", "--package", "orca-ebpf", "--features", "kernel"]);
    build
        .args(["--bin", program, "--profile", "ebpf", "--target", TARGET, "-Z", "build-std=core", "--target-dir"])
        .arg(&target)
        // Compiling the library requires unstable features.
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_ENCODED_RUSTFLAGS", "-Ctarget-cpu=v3")
        .env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", linker);
    run(&mut build)?;

    let object = target.join(TARGET).join("ebpf").join(program);
    fs::read(&object).with_context(|| format!("cannot read {}", object.display()))
}

fn tools(root: &Path) -> PathBuf {
    target(root).join(TOOLS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_objects_have_no_calls_and_one_would_be_found() {
        let read = |path| fs::read(crate::root().join(path)).unwrap();
        for (_, path) in OBJECTS {
            ensure_no_calls(&read(path)).unwrap();
        }

        let mut changed = read(OBJECTS[0].1);
        let file = object::File::parse(changed.as_slice()).unwrap();
        let (start, _) = file.section_by_name("xdp.frags").unwrap().file_range().unwrap();
        changed[start as usize..][..CALL.len()].copy_from_slice(&CALL);
        let error = ensure_no_calls(&changed).unwrap_err().to_string();
        assert!(error.contains("`guard` calls a function at instruction 0"), "{error}");
    }
}
