//! `update --ssh`: makes a release from local binaries, and signs it with a key that exists only in this process. Root
//! access through `ssh` adds that key to each node until the release is staged. The rest is an ordinary update, so an API
//! token alone still installs only what a node's own keys have signed.

use std::env::consts::ARCH;
use std::io;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use minisign::KeyPair;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::NodeId;
use orca_model::release::Version;
use orca_model::status::NodeStatus;
use orca_wire::message::call;

use super::UpdateArgs;
use super::cluster::TemporaryTrust;
use crate::build_marker;
use crate::commands::node::add::binary::{self, Payload};
use crate::commands::node::add::plan::Host;
use crate::commands::node::add::ssh::Ssh;
use crate::commands::node::add::{self, Payloads};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::release_source::{LIST_FILE, Source};
use crate::session::Session;

/// The connections to all nodes, and the public key of the release.
#[derive(Debug)]
pub struct NodeKeys {
    connections: Vec<Ssh>,
    key: String,
}

/// Checks the hosts and the binaries, and changes nothing.
pub async fn prepare(
    session: &Session,
    args: &UpdateArgs,
    contains_server: bool,
    output: &Output,
) -> Result<(Source, NodeKeys), Failure> {
    let mut binaries = binary::read_files(&args.binaries).await?;
    let cluster = session.call(call::Whoami).await?.cluster_id;
    let nodes = session.call(call::Nodes).await?;
    let (hosts, connections) = Box::pin(add::connect(&args.ssh_hosts, &args.ssh, output)).await?;
    check_hosts(&hosts, &cluster, &nodes)?;

    let architectures: SortedSet<&str> = hosts.iter().map(|host| host.facts.architecture.as_str()).collect();
    binaries.retain(|architecture, _| architectures.contains(architecture.as_str()));
    for architecture in architectures {
        if binaries.contains_key(architecture) {
            continue;
        }
        if !contains_server || architecture != ARCH {
            return Err(Failure::invalid_input(format!(
                "there is no binary for the nodes with Linux on {architecture}"
            ))
            .with_cause(binary::describe_own(contains_server))
            .with_fix("build Orca on such a machine and pass it with --binary FILE, or use a release with --from"));
        }
        binaries.insert(architecture.to_owned(), binary::read_own().await?);
    }
    if binaries.values().any(Payload::is_unoptimized) {
        output.warn(add::UNOPTIMIZED_WARNING);
    }

    let version = common_version(&binaries)?;
    // The connection to the cluster needs this thread.
    let signing = orca_task::spawn_blocking(move || sign_release(&version, &binaries));
    let signed = signing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    let (files, key) =
        signed.map_err(|error| Failure::general("cannot sign the binary").with_cause(error.to_string()))?;
    Ok((Source::in_memory(files), NodeKeys { connections, key }))
}

/// The hosts must be exactly the nodes of the cluster.
fn check_hosts(hosts: &[Host], cluster: &str, nodes: &[NodeStatus]) -> Result<(), Failure> {
    if let Some(host) = hosts.iter().find(|host| !nodes.iter().any(|node| Some(node.id) == node_id(host, cluster))) {
        return Err(Failure::new(Exit::Conflict, format!("{} is not a node of this cluster", host.destination))
            .with_fix("omit the host, or select its cluster with --context"));
    }

    let missing = nodes.iter().filter(|node| !hosts.iter().any(|host| node_id(host, cluster) == Some(node.id)));
    let missing: Vec<&str> = missing.map(|node| node.name.as_str()).collect();
    if !missing.is_empty() {
        return Err(Failure::invalid_input(format!("--ssh lists no host for {}", missing.join(", ")))
            .with_fix("list the host of every node, because all nodes get the same version"));
    }
    Ok(())
}

fn node_id(host: &Host, cluster: &str) -> Option<NodeId> {
    host.facts.orca.member.filter(|member| member.cluster.to_string() == cluster).map(|member| member.node)
}

fn common_version(binaries: &Payloads) -> Result<Version, Failure> {
    let mut versions = SortedSet::new();
    for (architecture, binary) in binaries {
        versions.insert(build_marker::version(&binary.bytes).ok_or_else(|| {
            Failure::invalid_input(format!("the binary for {architecture} is not Orca 0.2 or later"))
                .with_fix("pass the `orca` binary of a current build with --binary FILE")
        })?);
    }

    let names: Vec<String> = versions.iter().map(ToString::to_string).collect();
    versions.pop_first().filter(|_| versions.is_empty()).ok_or_else(|| {
        Failure::invalid_input(format!("the binaries have different versions: {}", names.join(", ")))
            .with_fix("build all of them from the same source")
    })
}

/// Returns the files of the release, and the public key.
fn sign_release(version: &Version, binaries: &Payloads) -> io::Result<(SortedMap<String, Bytes>, String)> {
    let mut files = SortedMap::new();
    let mut list = "orca-releases 1\n".to_owned();
    for (architecture, binary) in binaries {
        let name = format!("orca-{version}-{architecture}-linux");
        let archive = archive(&format!("{name}/orca"), &binary.bytes)?;
        let checksum = hex::encode(digest(&SHA256, &archive));
        list.push_str(&format!("{version} {architecture}-linux {checksum} {name}.tar.gz\n"));
        files.insert(format!("{name}.tar.gz"), archive.into());
    }

    let KeyPair { pk, sk } = KeyPair::generate_unencrypted_keypair().map_err(io::Error::other)?;
    let signature = minisign::sign(Some(&pk), &sk, list.as_bytes(), None, None).map_err(io::Error::other)?;
    files.insert(format!("{LIST_FILE}.minisig"), signature.into_string().into());
    files.insert(LIST_FILE.to_owned(), list.into());
    Ok((files, pk.to_base64()))
}

/// The same binary always gives the same archive, by which a repeated command recognizes the nodes that have it.
fn archive(path: &str, binary: &[u8]) -> io::Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(binary.len() as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);

    let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    builder.append_data(&mut header, path, binary)?;
    builder.into_inner()?.finish()
}

impl TemporaryTrust for NodeKeys {
    async fn grant(&self) -> Result<(), Failure> {
        for ssh in &self.connections {
            ssh.call("add the key of the update", &["set_update_key", &self.key], b"").await?;
        }
        Ok(())
    }

    async fn revoke(&self, output: &Output) {
        for ssh in &self.connections {
            // A key that remains has signed only this release, and the next update replaces it.
            if let Err(failure) = ssh.call("remove the key of the update", &["set_update_key"], b"").await {
                output.warn(&format!("{}; it is in /etc/orca/release.pub", failure.message));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binaries(versions: &[(&str, &str)]) -> Payloads {
        let payloads = versions.iter().map(|(architecture, version)| {
            let bytes =
                format!("orca-build:{}={version};", std::hint::black_box("version")).to_ascii_uppercase().into();
            ((*architecture).to_owned(), Payload { bytes, checksum: String::new(), path_in_archive: None })
        });
        payloads.collect()
    }

    #[test]
    fn all_binaries_have_one_version() {
        let version = |versions| common_version(&binaries(versions)).map(|version| version.to_string());
        assert_eq!(version(&[("aarch64", "1.2.0"), ("x86_64", "1.2.0")]).unwrap(), "1.2.0");
        assert!(version(&[("aarch64", "1.2.0"), ("x86_64", "1.3.0")]).unwrap_err().message.contains("1.2.0, 1.3.0"));
        assert!(version(&[("x86_64", "")]).unwrap_err().message.contains("not Orca 0.2 or later"));
    }

    #[tokio::test]
    async fn each_run_has_a_new_key_and_the_same_archives() {
        let binaries = binaries(&[("aarch64", "1.2.0"), ("x86_64", "1.2.0")]);
        let version = "1.2.0".parse().unwrap();
        let (files, key) = sign_release(&version, &binaries).unwrap();
        let (other_files, other_key) = sign_release(&version, &binaries).unwrap();
        assert_eq!(files[LIST_FILE], other_files[LIST_FILE]);

        let source = Source::in_memory(files);
        let list = source.list().await.unwrap();
        let is_signed = |key: &str| {
            let key = minisign_verify::PublicKey::from_base64(key).unwrap();
            orca_transfer::release::is_signed(&key, &list.text, &list.signature)
        };
        assert!(is_signed(&key) && !is_signed(&other_key));

        assert_eq!(list.releases.len(), 2);
        for release in &list.releases {
            source.archive(release).await.unwrap();
        }
    }
}
