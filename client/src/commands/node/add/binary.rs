//! Selects the binary for each architecture: a file that the user named, this binary, or a signed release. New nodes
//! get the version that the cluster runs, so that adding a node never starts an upgrade.

use std::env::consts::{ARCH, OS};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::release::Release;
use orca_model::spec::Update;

use super::arguments::SetupArgs;
use crate::build_marker;
use crate::exit::Failure;
use crate::release_source::Source;

pub const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Valid even if the file of this process has been replaced.
const OWN_BINARY: &str = "/proc/self/exe";

/// A file to send to a host.
#[derive(Debug)]
pub struct Payload {
    pub bytes: Bytes,
    pub checksum: String,
    /// The path of the binary, if the file is an archive.
    pub path_in_archive: Option<String>,
}

impl Payload {
    pub fn is_unoptimized(&self) -> bool {
        build_marker::is_unoptimized(&self.bytes)
    }
}

/// The payload for each of these architectures. `configured` are the `[update]` settings of the cluster. This binary is
/// a candidate only if it `contains_server`.
pub async fn load(
    architectures: SortedSet<&str>,
    version: &str,
    args: &SetupArgs,
    configured: Option<Update>,
    contains_server: bool,
) -> Result<SortedMap<String, Payload>, Failure> {
    let mut payloads = read_files(&args.binaries).await?;
    for architecture in architectures {
        if payloads.contains_key(architecture) {
            continue;
        }
        let payload = if contains_server && can_use_own_binary(architecture, version, args) {
            read_own().await?
        } else {
            Box::pin(download(architecture, version, args, configured.clone())).await.map_err(|failure| {
                failure
                    .with_cause(format!(
                        "a host needs Orca {version} for Linux on {architecture}; {}",
                        describe_own(contains_server)
                    ))
                    .with_fix("or specify a binary with --binary FILE")
            })?
        };
        payloads.insert(architecture.to_owned(), payload);
    }
    Ok(payloads)
}

/// The binaries that the user named, by architecture.
pub async fn read_files(files: &[PathBuf]) -> Result<SortedMap<String, Payload>, Failure> {
    let mut payloads = SortedMap::new();
    for file in files {
        let payload = read(file).await?;
        let architecture = node_architecture(&payload.bytes).map_err(|cause| {
            Failure::invalid_input(format!("{} cannot be installed on a node", file.display()))
                .with_cause(cause)
                .with_fix("specify the complete `orca` binary for Linux with --binary, or a release with --from")
        })?;
        payloads.insert(architecture.to_owned(), payload);
    }
    Ok(payloads)
}

pub async fn read_own() -> Result<Payload, Failure> {
    read(Path::new(OWN_BINARY)).await
}

pub fn describe_own(contains_server: bool) -> String {
    let content = if contains_server { "Orca" } else { "only the client of Orca" };
    format!("this binary is {content} {OWN_VERSION} for {OS} on {ARCH}")
}

fn can_use_own_binary(architecture: &str, version: &str, args: &SetupArgs) -> bool {
    architecture == ARCH && version == OWN_VERSION && args.from.is_none()
}

async fn read(file: &Path) -> Result<Payload, Failure> {
    let bytes = tokio::fs::read(file).await.map_err(|error| {
        Failure::invalid_input(format!("cannot read {}", file.display())).with_cause(error.to_string())
    })?;
    let checksum = hex::encode(digest(&SHA256, &bytes));
    Ok(Payload { bytes: bytes.into(), checksum, path_in_archive: None })
}

/// The architecture of a binary that can run a node, as `uname -m` names it, or the reason why it cannot.
fn node_architecture(binary: &[u8]) -> Result<&'static str, &'static str> {
    const UNSUPPORTED: &str = "it is not a binary for a supported architecture";

    let architecture = match binary {
        // Mach-O with one architecture, or with several.
        [0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, ..] => return Err("it is a binary for macOS"),
        [b'M', b'Z', ..] => return Err("it is a binary for Windows"),
        // 64-bit, little-endian ELF. Linux uses the System V and the GNU ABI.
        [0x7f, b'E', b'L', b'F', 2, 1, _, 0 | 3, ..] => match binary.get(18..20) {
            Some([62, 0]) => "x86_64",
            Some([183, 0]) => "aarch64",
            Some([243, 0]) => "riscv64",
            _ => return Err(UNSUPPORTED),
        },
        [0x7f, b'E', b'L', b'F', 2, 1, ..] => return Err("it is a binary for an operating system other than Linux"),
        _ => return Err(UNSUPPORTED),
    };
    if build_marker::is_client_only(binary) { Err("it contains only the client") } else { Ok(architecture) }
}

async fn download(
    architecture: &str,
    version: &str,
    args: &SetupArgs,
    configured: Option<Update>,
) -> Result<Payload, Failure> {
    let source = Source::new(args.from.as_deref(), args.key.as_deref(), configured)?;
    // A new host has no key of its own, so only this machine can verify the release.
    source.required_key()?;

    let releases = source.list().await?.releases;
    let release = select_release(&releases, architecture, version, source.file.as_deref()).ok_or_else(|| {
        Failure::general(format!("{} lists no matching release for {architecture}", source.index))
            .with_fix("specify another release with --from URL")
    })?;
    let path_in_archive = Some(format!("orca-{}-{}/orca", release.version, release.target));
    Ok(Payload { bytes: source.archive(release).await?, checksum: release.sha256.clone(), path_in_archive })
}

/// An archive that the user named determines the version for all architectures.
fn select_release<'a>(
    releases: &'a [Release],
    architecture: &str,
    version: &str,
    file: Option<&str>,
) -> Option<&'a Release> {
    let version = match file {
        Some(file) => releases.iter().find(|release| release.file == file)?.version.clone(),
        None => version.parse().ok()?,
    };
    let target = format!("{architecture}-linux");
    releases.iter().find(|release| release.target == target && release.version == version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_binary_is_used_only_for_its_own_architecture_and_version() {
        let args = SetupArgs::default();
        assert!(can_use_own_binary(ARCH, OWN_VERSION, &args));
        assert!(!can_use_own_binary("s390x", OWN_VERSION, &args) && !can_use_own_binary(ARCH, "0.0.0", &args));
        assert!(!can_use_own_binary(ARCH, OWN_VERSION, &SetupArgs { from: Some("dist".to_owned()), ..args }));
    }

    #[tokio::test]
    async fn a_client_without_the_server_does_not_send_itself() {
        let args = SetupArgs::default();
        let failure = load([ARCH].into(), OWN_VERSION, &args, None, false).await.unwrap_err();
        assert!(failure.fixes.iter().any(|fix| fix.contains("--binary")), "{failure:?}");
    }

    #[test]
    fn only_a_complete_binary_for_linux_can_run_a_node() {
        let elf = |abi: u8, machine: u8| [&b"\x7fELF\x02\x01\x01"[..], &[abi], &[0; 10], &[machine, 0]].concat();
        assert_eq!(node_architecture(&elf(0, 62)), Ok("x86_64"));
        assert_eq!(node_architecture(&elf(3, 183)), Ok("aarch64"));

        let client_only = [elf(0, 62), std::hint::black_box(b"orca-build:client-only").to_ascii_uppercase()].concat();
        for (binary, cause) in [
            (&client_only[..], "only the client"),
            (&elf(9, 62), "other than Linux"),
            (b"\xcf\xfa\xed\xfe\x0c\0\0\x01", "macOS"),
            (b"MZ\x90\0", "Windows"),
            (&elf(0, 62)[..19], "supported architecture"),
            (b"#!/bin/sh\nexec orca\n", "supported architecture"),
        ] {
            assert!(node_architecture(binary).unwrap_err().contains(cause), "{cause}");
        }
    }

    /// The archive for a host of a cluster that runs 1.0.0, from a list that also has 2.0.0.
    fn selected_file(arch: &str, named_archive: Option<&str>) -> Option<String> {
        let checksum = "0".repeat(64);
        let lines = [("1.0.0", "x86_64"), ("1.0.0", "aarch64"), ("2.0.0", "x86_64"), ("2.0.0", "aarch64")]
            .map(|(version, arch)| format!("{version} {arch}-linux {checksum} orca-{version}-{arch}\n"));
        let releases = orca_model::release::read(&format!("orca-releases 1\n{}", lines.concat())).unwrap();
        select_release(&releases, arch, "1.0.0", named_archive).map(|release| release.file.clone())
    }

    #[test]
    fn a_release_has_the_architecture_of_the_host_and_the_version_of_the_cluster() {
        assert_eq!(selected_file("aarch64", None).as_deref(), Some("orca-1.0.0-aarch64"));
        assert_eq!(selected_file("aarch64", Some("orca-2.0.0-x86_64")).as_deref(), Some("orca-2.0.0-aarch64"));
        assert_eq!(selected_file("riscv64", None), None);
        assert_eq!(selected_file("x86_64", Some("orca-3.0.0-x86_64")), None);
    }
}
