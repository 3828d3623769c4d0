//! Inspects a server through the files in its volume, which works without a session and without Docker.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use orca_backup::open_server_file;
use orca_model::postgres::standby::report::Lsn;

use super::observation::Finding;
use crate::directories::list_directories;
use crate::docker::WritingReplica;
use crate::postgres::server::ReadyServer;

/// The start script writes a base backup to this directory.
const PARTIAL_COPY: &str = ".orca-copy";
/// Bounds the work for a progress figure.
const MEASURED_FILES_MAX: usize = 100_000;

/// The layout of the start of `pg_control`, which is the same in releases 13 to 18.
const CONTROL_PREFIX_LENGTH: usize = 40;
const STATE_OFFSET: usize = 16;
const CHECKPOINT_OFFSET: usize = 32;
/// `DB_SHUTDOWNED`. A standby that was shut down has another state.
const STATE_SHUT_DOWN: u32 = 1;

/// The directories of a replica on the node. All methods block on the file system.
#[derive(Debug, Clone, Default)]
pub struct DataLocation {
    /// The root of its volume.
    pub root: Option<PathBuf>,
    /// Known once a server has run in it.
    data_directory: Option<PathBuf>,
}

impl DataLocation {
    /// The server that the replica runs, or the reason that it accepts no connections.
    pub fn find_server(&mut self, replica: WritingReplica) -> Result<ReadyServer, Finding> {
        let down = Finding::Down { shutdown_checkpoint: None };
        if let Some(directory) = &self.data_directory {
            return ReadyServer::find(directory, replica).ok_or(down);
        }

        let directories = self.root.as_deref().map(list_directories).unwrap_or_default();
        for directory in &directories {
            if let Some(server) = ReadyServer::find(directory, replica) {
                self.data_directory = Some(directory.clone());
                return Ok(server);
            }
        }

        let Some(copy) = directories.iter().find(|directory| directory.ends_with(PARTIAL_COPY)) else {
            return Err(down);
        };
        Err(Finding::Copying { copied_bytes: measure(directories.iter().filter(|other| other.starts_with(copy))) })
    }

    /// Whether a server has run, and has since removed its `postmaster.pid`, which is its last action.
    pub fn has_exited(&self) -> bool {
        self.data_directory.as_ref().is_some_and(|directory| !directory.join("postmaster.pid").exists())
    }

    pub fn has_standby_signal(&self) -> bool {
        self.data_directory.as_ref().is_none_or(|directory| directory.join("standby.signal").exists())
    }

    pub fn shutdown_checkpoint(&self) -> Option<Lsn> {
        read_shutdown_checkpoint(&self.data_directory.as_ref()?.join("global/pg_control"))
    }
}

fn measure<'a>(directories: impl Iterator<Item = &'a PathBuf>) -> u64 {
    let entries = directories.filter_map(|directory| fs::read_dir(directory).ok()).flatten().take(MEASURED_FILES_MAX);
    let sizes = entries.filter_map(|entry| entry.ok()?.metadata().ok()).map(|metadata| metadata.len());
    sizes.fold(0, u64::saturating_add)
}

fn read_shutdown_checkpoint(control_file: &Path) -> Option<Lsn> {
    let mut prefix = [0; CONTROL_PREFIX_LENGTH];
    open_server_file(control_file).ok()?.read_exact(&mut prefix).ok()?;

    let state = u32::from_ne_bytes(*prefix[STATE_OFFSET..].first_chunk()?);
    let checkpoint = u64::from_ne_bytes(*prefix[CHECKPOINT_OFFSET..].first_chunk()?);
    (state == STATE_SHUT_DOWN).then_some(Lsn(checkpoint))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn only_a_complete_control_file_of_a_stopped_primary_has_a_checkpoint(
            state in 0_u32..4,
            checkpoint: u64,
            length in 36_usize..48,
        ) {
            let bytes = [&[7; 16][..], &state.to_ne_bytes(), &[7; 12], &checkpoint.to_ne_bytes(), &[7; 8]].concat();
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(file.path(), &bytes[..length]).unwrap();

            let expected = (state == 1 && length >= 40).then_some(Lsn(checkpoint));
            prop_assert_eq!(read_shutdown_checkpoint(file.path()), expected);
        }
    }
}
