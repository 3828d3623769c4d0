//! Selects the binary for each architecture: a file that the user named, this binary, or a signed release. New nodes
//! get the version that the cluster runs, so that adding a node never starts an upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use orca_model::release::Release;
use orca_model::spec::Update;

use super::arguments::SetupArgs;
use crate::commands::client::update::source::Source;
use crate::exit::Failure;

pub const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Valid even if the file of this process has been replaced.
const OWN_BINARY: &str = "/proc/self/exe";

/// Only an unoptimized binary contains these bytes.
#[cfg(debug_assertions)]
static UNOPTIMIZED_MARKER: [u8; 22] = *b"ORCA-BUILD:UNOPTIMIZED";

/// A file to send to a host.
#[derive(Debug)]
pub struct Payload {
    pub bytes: Bytes,
    pub checksum: String,
    /// The path of the binary, if the file is an archive.
    pub path_in_archive: Option<String>,
}

impl Payload {
    /// Whether this is a binary of a development profile.
    pub fn is_unoptimized(&self) -> bool {
        // The reference keeps the marker in the binary.
        #[cfg(debug_assertions)]
        std::hint::black_box(&UNOPTIMIZED_MARKER);

        // The marker is converted at run time, so that an optimized binary does not contain it as a constant.
        let marker = std::hint::black_box("orca-build:unoptimized").to_ascii_uppercase();
        memchr::memmem::find(&self.bytes, marker.as_bytes()).is_some()
    }
}

/// The payload for each of these architectures. `configured` are the `[update]` settings of the cluster. This binary is
/// a candidate only if it `contains_server`.
pub async fn load(
    architectures: BTreeSet<&str>,
    version: &str,
    args: &SetupArgs,
    configured: Option<Update>,
    contains_server: bool,
) -> Result<BTreeMap<String, Payload>, Failure> {
    let mut payloads = BTreeMap::new();
    for file in &args.binaries {
        let payload = read(file).await?;
        let architecture = architecture_of(&payload.bytes).ok_or_else(|| {
            Failure::invalid_input(format!("{} is not a binary for a supported architecture", file.display()))
                .with_fix("specify an `orca` executable, or a release archive with --from")
        })?;
        payloads.insert(architecture.to_owned(), payload);
    }

    for architecture in architectures {
        if payloads.contains_key(architecture) {
            continue;
        }
        let payload = if contains_server && can_use_own_binary(architecture, version, args) {
            read(Path::new(OWN_BINARY)).await?
        } else {
            Box::pin(download(architecture, version, args, configured.clone())).await.map_err(|failure| {
                failure
                    .with_cause(format!(
                        "a host needs Orca {version} for {architecture}; this is {OWN_VERSION} for {ARCH}"
                    ))
                    .with_fix("or specify a binary with --binary FILE")
            })?
        };
        payloads.insert(architecture.to_owned(), payload);
    }
    Ok(payloads)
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

/// The architecture in the header of a 64-bit, little-endian ELF file, as `uname -m` names it.
fn architecture_of(binary: &[u8]) -> Option<&'static str> {
    match binary.get(18..20).filter(|_| binary.starts_with(b"\x7fELF\x02\x01"))? {
        [62, 0] => Some("x86_64"),
        [183, 0] => Some("aarch64"),
        [243, 0] => Some("riscv64"),
        _ => None,
    }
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
    use std::io::Read as _;

    use super::*;

    #[test]
    fn this_binary_is_used_only_for_its_own_architecture_and_version() {
        let args = SetupArgs::default();
        assert!(can_use_own_binary(ARCH, OWN_VERSION, &args));
        assert!(!can_use_own_binary("s390x", OWN_VERSION, &args) && !can_use_own_binary(ARCH, "0.0.0", &args));
        assert!(!can_use_own_binary(ARCH, OWN_VERSION, &SetupArgs { from: Some("dist".to_owned()), ..args }));
    }

    #[tokio::test]
    async fn only_a_development_build_counts_as_unoptimized() {
        assert_eq!(read(Path::new(OWN_BINARY)).await.unwrap().is_unoptimized(), cfg!(debug_assertions));
        assert!(!read(Path::new("/bin/sh")).await.unwrap().is_unoptimized());
    }

    #[tokio::test]
    async fn a_client_without_the_server_does_not_send_itself() {
        let args = SetupArgs::default();
        let failure = load([ARCH].into(), OWN_VERSION, &args, None, false).await.unwrap_err();
        assert!(failure.fixes.iter().any(|fix| fix.contains("--binary")), "{failure:?}");
    }

    #[test]
    fn the_architecture_is_read_from_the_header() {
        let mut header = [0; 20];
        std::fs::File::open(OWN_BINARY).unwrap().read_exact(&mut header).unwrap();
        assert_eq!(architecture_of(&header), Some(ARCH));
        header[18] = 183;
        assert_eq!(architecture_of(&header), Some("aarch64"));
        assert_eq!(architecture_of(&header[..19]), None);
        assert_eq!(architecture_of(b"#!/bin/sh\nexec orca \"$@\"\n"), None);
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
