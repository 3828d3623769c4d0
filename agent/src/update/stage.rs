//! Verifies a release and unpacks its binary next to the installed one.
//!
//! A node trusts only the key in its own binary and the keys in its own key file. It never uses a key from a request or
//! from the cluster's settings, because the caller can choose those.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use minisign_verify::PublicKey;
use orca_model::release::installation::{InstallPhase, Installation};
use orca_model::release::{self, ARCHIVE_BYTES_MAX, Release, Version};
use orca_model::spec::Update;
use orca_model::version::ClusterVersion;
use orca_transfer::release::{BUILT_IN_KEY, is_signed};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::store::{OWN_BINARY, Store, UpdateError, UpdateRecord, path_error, sha256, sync};
use super::unit::{self, OwnUnit, run};

const KEY_FILE: &str = "/etc/orca/release.pub";
/// The longest wait between two parts of an archive.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub fn trusted_keys() -> Result<Vec<PublicKey>, UpdateError> {
    let text = match fs::read_to_string(KEY_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(path_error("read", Path::new(KEY_FILE)))?,
    };
    let mut keys: Vec<&str> = text.lines().map(str::trim).filter(|line| Update::is_key(line)).collect();
    keys.extend(BUILT_IN_KEY);
    Ok(keys.into_iter().filter_map(|key| PublicKey::from_base64(key).ok()).collect())
}

/// Returns the entry of the signed list for `file`, if this node may install it.
pub fn verify(
    keys: &[PublicKey],
    release_list: &str,
    signature: &str,
    file: &str,
    running_version: &str,
) -> Result<Release, UpdateError> {
    if !keys.iter().any(|key| is_signed(key, release_list, signature)) {
        return Err(UpdateError::Failed(format!(
            "the release is not signed by a key that this node trusts; to trust its publisher, add the public key to \
             {KEY_FILE} on every node"
        )));
    }

    let releases = release::read(release_list).map_err(|error| UpdateError::Failed(error.to_string()))?;
    let target = release::current_platform();
    let release = releases.into_iter().find(|release| release.file == file && release.target == target);
    let release = release.ok_or_else(|| UpdateError::Failed(format!("the list has no {file} for {target}")))?;

    // An old release has a valid signature too, but may have known vulnerabilities or be unable to open the data.
    if running_version.parse::<Version>().is_ok_and(|running_version| release.version < running_version) {
        let version = release.version;
        return Err(UpdateError::Failed(format!(
            "it runs Orca {running_version}, and does not downgrade to {version}"
        )));
    }
    Ok(release)
}

/// Receives the archive into a file without a name, so that an interrupted transfer leaves nothing behind.
pub async fn receive(store: &Store, release: &Release, stream: &mut Stream) -> Result<File, UpdateError> {
    let receive_error = |cause: &str| UpdateError::Failed(format!("cannot receive {}: {cause}", release.file));

    let path = store.directory.join(format!("archive-{:x}", rand::random::<u64>()));
    let mut options = tokio::fs::OpenOptions::new();
    let mut file =
        options.read(true).write(true).create_new(true).open(&path).await.map_err(path_error("create", &path))?;
    tokio::fs::remove_file(&path).await.map_err(path_error("remove", &path))?;

    let mut digest = Context::new(&SHA256);
    let mut size = 0;
    loop {
        let next =
            timeout(STALL_TIMEOUT, stream.next_bytes()).await.map_err(|_| receive_error("the transfer stalled"))?;
        let Some(bytes) = next.map_err(|error| receive_error(&error_chain(&error)))? else { break };
        size += bytes.len();
        if size > ARCHIVE_BYTES_MAX {
            return Err(receive_error("it is too large"));
        }
        digest.update(&bytes);
        file.write_all(&bytes).await.map_err(path_error("write", &path))?;
    }
    file.flush().await.map_err(path_error("write", &path))?;

    if hex::encode(digest.finish()) != release.sha256 {
        return Err(receive_error("its checksum differs from the signed list; download the release again"));
    }
    Ok(file.into_std().await)
}

/// Writes the new binary and a copy of the running one, whose SHA-256 is `running_digest`.
pub fn unpack(
    current: Option<&UpdateRecord>,
    release: &Release,
    archive: File,
    running_digest: &str,
) -> Result<UpdateRecord, UpdateError> {
    if let Some(UpdateRecord { installation, .. }) = current
        && !matches!(installation.phase, InstallPhase::Staged | InstallPhase::RolledBack)
    {
        return Err(UpdateError::Failed(format!(
            "the update to {} is not finished; run `orca update` with that release, or `orca update --rollback`",
            installation.version
        )));
    }

    let OwnUnit { name, program } = unit::own_unit()?;
    let mut record = UpdateRecord {
        installation: Installation {
            version: release.version.to_string(),
            archive: release.sha256.clone(),
            binary: String::new(),
            phase: InstallPhase::Staged,
            cause: None,
        },
        unit: name,
        program,
        previous_binary: running_digest.to_owned(),
        previous_cluster_version: ClusterVersion::NEWEST,
    };

    // After a rollback, the staged or the previous binary can be a link to the installed one.
    record.remove_binaries();
    record.installation.binary = write_binaries(&record, release, archive).inspect_err(|_| record.remove_binaries())?;
    Ok(record)
}

/// Returns the SHA-256 of the new binary.
fn write_binaries(record: &UpdateRecord, release: &Release, mut archive: File) -> Result<String, UpdateError> {
    let staged_path = record.staged_path();
    let previous_path = record.previous_path();
    archive.rewind().map_err(path_error("read", Path::new(&release.file)))?;
    let output = File::create(&staged_path).map_err(path_error("create", &staged_path))?;
    let member = format!("orca-{}-{}/orca", release.version, release.target);
    run(Command::new("tar").args(["-xzOf", "-", &member]).stdin(archive).stdout(output))
        .map_err(path_error("unpack", Path::new(&release.file)))?;

    fs::copy(OWN_BINARY, &previous_path).map_err(path_error("write", &previous_path))?;
    for file in [&staged_path, &previous_path] {
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).map_err(path_error("change the mode of", file))?;
        sync(file)?;
    }
    // After a power cut, the guard starts from the previous binary.
    previous_path.parent().map_or(Ok(()), sync)?;

    // This detects a missing library or an old glibc before any node is changed.
    let version = run(Command::new("timeout").arg("20").arg(&staged_path).arg("--version").stdin(Stdio::null()))
        .map_err(path_error("run the binary of", Path::new(&release.file)))?;
    if version != format!("orca {}", release.version) {
        return Err(UpdateError::Failed(format!("the binary in {} is not Orca {}", release.file, release.version)));
    }
    sha256(&staged_path)
}

#[cfg(test)]
mod tests {
    use minisign::KeyPair;

    use super::*;

    #[test]
    fn a_node_accepts_only_a_signed_release_for_its_platform_that_is_not_older() {
        let KeyPair { pk, sk } = KeyPair::generate_unencrypted_keypair().unwrap();
        let other_key = KeyPair::generate_unencrypted_keypair().unwrap().pk;
        let [key, other_key] = [&pk, &other_key].map(|key| [PublicKey::from_base64(&key.to_base64()).unwrap()]);
        let target = release::current_platform();
        let checksum = "0".repeat(64);
        let release_list =
            format!("orca-releases 1\n2.0.0 {target} {checksum} orca-a\n2.0.0 other-linux {checksum} orca-b\n");
        let signature =
            minisign::sign(Some(&pk), &sk, io::Cursor::new(&release_list), None, None).unwrap().into_string();

        for running in ["1.0.0", "2.0.0"] {
            assert_eq!(verify(&key, &release_list, &signature, "orca-a", running).unwrap().file, "orca-a");
        }

        for (result, cause) in [
            (verify(&[], &release_list, &signature, "orca-a", "1.0.0"), "not signed"),
            (verify(&other_key, &release_list, &signature, "orca-a", "1.0.0"), "not signed"),
            (verify(&key, &release_list.replace("2.0.0", "3.0.0"), &signature, "orca-a", "1.0.0"), "not signed"),
            (verify(&key, &release_list, "<html>", "orca-a", "1.0.0"), "not signed"),
            (verify(&key, &release_list, &signature, "orca-b", "1.0.0"), "has no orca-b"),
            (verify(&key, &release_list, &signature, "orca-a", "2.0.1"), "does not downgrade"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
