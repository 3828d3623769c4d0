//! Reads a signed release from a web server or a directory.

use std::fs;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use hyper::{StatusCode, Uri};
use minisign_verify::PublicKey;
use orca_model::collections::SortedMap;
use orca_model::release::{self, ARCHIVE_BYTES_MAX, LIST_BYTES_MAX, Release};
use orca_model::spec::Update;
use orca_outbound::{Client, Limits};
use orca_transfer::release::{BUILT_IN_KEY, is_signed};
use orca_wire::cause::error_chain;

use crate::exit::Failure;

pub const LIST_FILE: &str = "releases.txt";
const LIST_LIMITS: Limits = Limits { timeout: Duration::from_secs(20), bytes: LIST_BYTES_MAX };
const ARCHIVE_LIMITS: Limits = Limits { timeout: Duration::from_secs(30 * 60), bytes: ARCHIVE_BYTES_MAX };
/// Set by `cargo xtask dist`.
const BUILT_IN_INDEX: Option<&str> = option_env!("ORCA_RELEASE_INDEX");

/// The location of a release list, and the key that verifies it.
#[derive(Debug)]
pub struct Source {
    /// The URL or path of the list.
    location: String,
    /// The location without credentials, for output.
    pub index: String,
    /// The archive that the user named, which selects a version.
    pub file: Option<String>,
    /// The Base64 text of the public key, and the parsed key.
    key: Option<(String, PublicKey)>,
    /// The files of a release that exists only in this process, by name.
    files: SortedMap<String, Bytes>,
}

#[derive(Debug)]
pub struct SignedList {
    pub text: String,
    pub signature: String,
    pub releases: Vec<Release>,
}

impl Source {
    /// Options take precedence over the cluster's settings, and those over the built-in values.
    pub fn new(from: Option<&str>, key: Option<&str>, configured: Option<Update>) -> Result<Source, Failure> {
        let (index, configured_key) = configured.map_or((None, None), |Update { index, key }| (Some(index), key));
        let from = from.or(index.as_deref()).or(BUILT_IN_INDEX).ok_or_else(|| {
            Failure::invalid_input("no release list is configured")
                .with_fix("specify the list with --from URL, or set `index` under [update] in cluster.toml")
                .with_fix("to install a binary that you built on a cluster: orca update --ssh HOST...")
        })?;

        let (location, file) = if from.ends_with(".txt") {
            (from.to_owned(), None)
        } else if from.ends_with(".tar.gz") {
            (sibling_location(from, LIST_FILE), from.rsplit('/').next().map(str::to_owned))
        } else {
            (format!("{}/{LIST_FILE}", from.trim_end_matches('/')), None)
        };
        Ok(Source {
            index: display_location(&location),
            location,
            file,
            key: public_key(key, configured_key.as_deref())?,
            files: SortedMap::new(),
        })
    }

    /// `files` has [`LIST_FILE`], its signature and the archives.
    pub fn in_memory(files: SortedMap<String, Bytes>) -> Source {
        Source { location: LIST_FILE.to_owned(), index: "the local release".to_owned(), file: None, key: None, files }
    }

    async fn read(&self, location: &str, limits: Limits) -> Result<Bytes, Failure> {
        match self.files.get(location) {
            Some(bytes) => Ok(bytes.clone()),
            None => fetch(location, limits).await,
        }
    }

    /// The public key in Base64. A command in which no node verifies the list must not continue without one.
    pub fn required_key(&self) -> Result<&str, Failure> {
        self.key.as_ref().map(|(text, _)| text.as_str()).ok_or_else(|| {
            Failure::invalid_input("there is no public key to verify the release list")
                .with_cause("this build of Orca has no built-in key")
                .with_fix(
                    "specify the release publisher's key with --key, or with `key` under [update] in cluster.toml",
                )
        })
    }

    /// Fetches the release list, and verifies its signature if this machine has a key.
    pub async fn list(&self) -> Result<SignedList, Failure> {
        let Source { location, index, .. } = self;
        let text = String::from_utf8_lossy(&self.read(location, LIST_LIMITS).await?).into_owned();
        let signature =
            String::from_utf8_lossy(&self.read(&format!("{location}.minisig"), LIST_LIMITS).await?).into_owned();
        if self.key.as_ref().is_some_and(|(_, key)| !is_signed(key, &text, &signature)) {
            return Err(Failure::general(format!("{index} is not signed by the expected key and was ignored"))
                .with_fix("confirm the key with the release publisher before you install anything from this source"));
        }

        let releases = release::read(&text)
            .map_err(|error| Failure::general(format!("{index} cannot be read")).with_cause(error.to_string()))?;
        Ok(SignedList { text, signature, releases })
    }

    pub async fn archive(&self, release: &Release) -> Result<Bytes, Failure> {
        let location = sibling_location(&self.location, &release.file);
        let bytes = self.read(&location, ARCHIVE_LIMITS).await?;
        if hex::encode(digest(&SHA256, &bytes)) != release.sha256 {
            return Err(Failure::general(format!("{} is corrupt", display_location(&location)))
                .with_cause("its checksum differs from the release list")
                .with_fix("download the release again"));
        }
        Ok(bytes)
    }
}

/// The location of the file `name` in the same directory as `location`.
fn sibling_location(location: &str, name: &str) -> String {
    location.rsplit_once('/').map_or_else(|| name.to_owned(), |(directory, _)| format!("{directory}/{name}"))
}

/// A path, or a URL without its user name and password.
fn display_location(location: &str) -> String {
    if !location.contains("://") {
        return location.to_owned();
    }
    location.parse().map_or_else(|_| "the URL".to_owned(), |uri| orca_outbound::without_credentials(&uri).to_string())
}

fn public_key(key_or_file: Option<&str>, configured: Option<&str>) -> Result<Option<(String, PublicKey)>, Failure> {
    let text = match (key_or_file, configured.or(BUILT_IN_KEY)) {
        (Some(key), _) if Update::is_key(key) => key.to_owned(),
        (Some(file), _) => fs::read_to_string(file).map_err(|error| {
            Failure::invalid_input(format!("{file} is neither a public key nor a readable key file"))
                .with_cause(error.to_string())
        })?,
        (None, Some(key)) => key.to_owned(),
        (None, None) => return Ok(None),
    };

    // In a key file, a comment line precedes the key.
    let text = text.trim().lines().next_back().unwrap_or_default();
    let key = PublicKey::from_base64(text);
    let key = key.map_err(|error| {
        Failure::invalid_input("this is not a valid minisign public key").with_cause(error.to_string())
    })?;
    Ok(Some((text.to_owned(), key)))
}

async fn fetch(location: &str, limits: Limits) -> Result<Bytes, Failure> {
    if !location.contains("://") {
        return tokio::fs::read(location)
            .await
            .map(Bytes::from)
            .map_err(|error| fetch_failure(location, error.to_string()));
    }

    let uri = location.parse::<Uri>();
    let uri = uri.map_err(|error| Failure::invalid_input(format!("{}: {error}", display_location(location))))?;
    let response =
        Client::new(None).download(&uri, limits).await.map_err(|error| fetch_failure(location, error_chain(&error)))?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(fetch_failure(location, format!("the server responded with {status}"))),
    }
}

fn fetch_failure(location: &str, cause: String) -> Failure {
    Failure::general(format!("{} cannot be fetched", display_location(location))).with_cause(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_is_named_by_its_directory_its_list_or_an_archive() {
        for (from, index, file) in [
            ("https://example.com/orca/", "https://example.com/orca/releases.txt", None),
            ("https://user:password@example.com/orca", "https://example.com/orca/releases.txt", None),
            ("dist/list.txt", "dist/list.txt", None),
            ("/dist/orca-1.tar.gz", "/dist/releases.txt", Some("orca-1.tar.gz")),
            ("orca-1.tar.gz", "releases.txt", Some("orca-1.tar.gz")),
        ] {
            let source = Source::new(Some(from), None, None).unwrap();
            assert_eq!((source.index.as_str(), source.file.as_deref()), (index, file));
        }
    }

    #[test]
    fn verifying_the_release_list_needs_a_public_key() {
        if BUILT_IN_KEY.is_none() {
            let source = Source::new(Some("dist"), None, None).unwrap();
            assert!(source.required_key().unwrap_err().message.contains("no public key"));
        }
        assert!(public_key(Some("/no/such/file"), None).is_err());
    }
}
