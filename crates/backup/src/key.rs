//! Unlocks a repository. Every backup needs its key file and its `config`, so each has a spare copy, which is used if the
//! original is corrupt or missing. restic ignores the copies.

use bytes::Bytes;
use orca_model::backup::repository::{BadFile, FileProblem};
use rustic_core::repofile::MasterKey;
use rustic_core::{FileType, Id, RusticResult};

use crate::codec::{self, Cipher, hash};
use crate::corruption::bad_file;
use crate::store::{self, Store};

const SPARE_KEYS: &str = "orca/spare/keys";
const SPARE_CONFIGS: &str = "orca/spare/config";
const KEYS: &str = "keys/";

/// The master key, and intact copies of the two files that are needed to obtain and use it.
#[derive(Clone)]
pub struct UnlockedKey {
    pub master_key: MasterKey,
    pub key_file: Bytes,
    pub config_file: Bytes,
    /// The originals that were found to be bad.
    pub bad_files: Vec<BadFile>,
}

#[derive(Debug, thiserror::Error)]
pub enum UnlockError {
    #[error("the password opens no key file")]
    WrongPassword,
    #[error(
        "the repository is corrupt: {0}, and there is no spare copy that `orca backup repair` could use; restore the \
         file from a copy of the repository, or set another `repository`"
    )]
    NoSpare(BadFile),
    #[error("{}", store::short_message(.0))]
    Store(#[from] Box<rustic_core::RusticError>),
}

/// The key files of a directory.
#[derive(Default)]
struct KeyFiles {
    intact: Vec<Bytes>,
    /// A change of a field such as the host name leaves such a file usable.
    changed: Vec<Bytes>,
    bad_files: Vec<BadFile>,
}

impl UnlockedKey {
    pub fn unlock(store: &dyn Store, password: &str) -> Result<UnlockedKey, UnlockError> {
        let KeyFiles { mut intact, changed, mut bad_files } = KeyFiles::read(store)?;
        if intact.is_empty() && bad_files.is_empty() {
            bad_files.push(BadFile { path: KEYS.to_owned(), problem: FileProblem::Missing });
        }
        // Otherwise a key that was removed with `restic key remove` would still open the repository.
        if !bad_files.is_empty() {
            intact.extend(read_spares(store, SPARE_KEYS)?);
        }

        let mut candidates = intact.iter().chain(&changed);
        let opened = candidates.find_map(|file| Some((codec::open_key_file(file, password)?, file.clone())));
        let Some((master_key, key_file)) = opened else {
            let cause = bad_files.into_iter().next().filter(|_| intact.is_empty());
            return Err(cause.map_or(UnlockError::WrongPassword, UnlockError::NoSpare));
        };

        let config_file = read_config(store, &Cipher::new(&master_key), &mut bad_files)?;
        Ok(UnlockedKey { master_key, key_file, config_file, bad_files })
    }

    /// Writes the spare copies unless they are intact, and removes outdated ones.
    pub fn store_spares(&self, store: &dyn Store) -> RusticResult<()> {
        // Clusters that share the repository can have different keys.
        store_spare(store, SPARE_KEYS, &self.key_file, &store.list(FileType::Key)?)?;
        store_spare(store, SPARE_CONFIGS, &self.config_file, &[])
    }

    /// Writes the key file and `config` if they are not intact.
    pub fn restore_originals(&self, store: &dyn Store) -> RusticResult<()> {
        write_if_different(store, &store::path(FileType::Key, &hash(&self.key_file)), &self.key_file)?;
        write_if_different(store, &store::path(FileType::Config, &Id::default()), &self.config_file)
    }
}

impl KeyFiles {
    fn read(store: &dyn Store) -> RusticResult<KeyFiles> {
        let mut files = KeyFiles::default();
        for id in store.list(FileType::Key)? {
            match store.read_full(FileType::Key, &id) {
                Ok(content) if hash(&content) == id => files.intact.push(content),
                Ok(content) => {
                    files.changed.push(content);
                    files.bad_files.push(bad_file(FileType::Key, &id, FileProblem::Corrupt));
                }
                Err(error) => {
                    let problem = FileProblem::Unreadable(store::access_failure(&error));
                    files.bad_files.push(bad_file(FileType::Key, &id, problem));
                }
            }
        }
        Ok(files)
    }
}

pub fn has_spare_config(store: &dyn Store) -> RusticResult<bool> {
    Ok(!store.list_files(SPARE_CONFIGS)?.is_empty())
}

/// The content of `config`, or of its spare copy. A bad original is added to `bad_files`.
fn read_config(store: &dyn Store, cipher: &Cipher, bad_files: &mut Vec<BadFile>) -> Result<Bytes, UnlockError> {
    let problem = match store.read_file(&store::path(FileType::Config, &Id::default()))? {
        Some(content) if cipher.decode_file(&content).is_ok() => return Ok(content),
        Some(_) => FileProblem::Corrupt,
        None => FileProblem::Missing,
    };

    let original = bad_file(FileType::Config, &Id::default(), problem);
    bad_files.push(original.clone());
    let spare = read_spares(store, SPARE_CONFIGS)?.into_iter().find(|content| cipher.decode_file(content).is_ok());
    spare.ok_or(UnlockError::NoSpare(original))
}

/// The intact files of a directory with spare copies.
fn read_spares(store: &dyn Store, directory: &str) -> RusticResult<Vec<Bytes>> {
    let mut spares = Vec::new();
    for (id, _) in store.list_files(directory)? {
        spares.extend(store.read_file(&store::file_path(directory, &id))?.filter(|content| hash(content) == id));
    }
    Ok(spares)
}

/// Stores a spare copy, and removes the others of its directory unless they are in `kept`.
fn store_spare(store: &dyn Store, directory: &str, content: &Bytes, kept: &[Id]) -> RusticResult<()> {
    let id = hash(content);
    write_if_different(store, &store::file_path(directory, &id), content)?;

    for (other, _) in store.list_files(directory)? {
        if other != id && !kept.contains(&other) {
            store.remove_file(&store::file_path(directory, &other))?;
        }
    }
    Ok(())
}

fn write_if_different(store: &dyn Store, path: &str, content: &Bytes) -> RusticResult<()> {
    match store.read_file(path)? {
        Some(stored) if stored == *content => Ok(()),
        Some(_) | None => store.write_file(path, content.clone()),
    }
}
