//! The file that `orca snapshot save` and state backups write: a Raft snapshot, and the Wasm modules that it
//! references.
//!
//! Without modules, and in a version 1 cluster, the file is the snapshot alone, which earlier releases can restore. Otherwise
//! it is a [frame](crate::store::frame) of parts, each with its length in eight bytes before it: the snapshot, then a digest
//! and the content of each module.

use bytes::Bytes;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ServiceName;
use orca_model::state::State;
use orca_wire::cause::error_chain;
use tokio::io::AsyncReadExt as _;

use crate::raft::codec::CodecError;
use crate::raft::{Raft, RestoredStore};
use crate::store::blob::{BlobError, Blobs};
use crate::store::frame::{self, Kind};

/// The total size limit for the Wasm modules of older revisions, which only a rollback needs. The file is built in
/// memory.
const ROLLBACK_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug)]
pub struct Archive<'a> {
    pub store: RestoredStore,
    /// The content of each module, by digest.
    modules: SortedMap<&'a str, &'a [u8]>,
}

#[derive(Debug)]
pub struct ExportedArchive {
    pub file: Vec<u8>,
    /// Services whose module this server does not have.
    pub without_module: Vec<ServiceName>,
}

impl<'a> Archive<'a> {
    pub fn read(file: &'a [u8]) -> Result<Archive<'a>, CodecError> {
        // The snapshot's decoder reports every kind of corruption.
        let Ok(payload) = frame::open(Kind::Archive, file) else {
            return Ok(Archive { store: RestoredStore::read(file)?, modules: SortedMap::new() });
        };

        let parts = split_parts(payload).ok_or_else(malformed_error)?;
        let (snapshot, pairs) = parts.split_first().ok_or_else(malformed_error)?;
        let modules = pairs.chunks(2).map(|pair| Some((str::from_utf8(pair.first()?).ok()?, *pair.get(1)?)));
        let modules = modules.collect::<Option<_>>().ok_or_else(malformed_error)?;
        Ok(Archive { store: RestoredStore::read(snapshot)?, modules })
    }

    /// Services whose module is not in the file.
    pub fn without_module(&self) -> Vec<ServiceName> {
        services_without_module(&self.store.state, |digest| self.modules.contains_key(digest))
    }

    /// Stores the modules, each checked against its digest.
    pub async fn unpack(&self, blobs: &Blobs) -> Result<(), BlobError> {
        let referenced = self.modules.keys().copied().collect();

        for (digest, content) in &self.modules {
            let mut upload = blobs.receive(digest, content.len() as u64, &referenced).await?;
            upload.push(&Bytes::copy_from_slice(content)).await?;
            upload.finish().await?;
        }
        Ok(())
    }
}

fn malformed_error() -> CodecError {
    CodecError::Contradiction { subject: "snapshot", reason: "its list of modules is malformed" }
}

pub async fn export(raft: &Raft, blobs: &Blobs) -> Result<ExportedArchive, String> {
    let snapshot = raft.snapshot().await.map_err(|error| error_chain(&error))?;
    let state = RestoredStore::read(&snapshot).map_err(|error| error_chain(&error))?.state;

    let revisions = state.services.values().flat_map(|deployed| deployed.revisions.values().rev());
    let all_digests: Vec<&str> = revisions.flat_map(|record| record.spec.source.module_digests()).collect();
    if all_digests.is_empty() {
        return Ok(ExportedArchive { file: snapshot, without_module: Vec::new() });
    }

    let records = state.services.values().flat_map(|deployed| deployed.target_and_fallback_records());
    let current_digests: SortedSet<&str> = records.flat_map(|record| record.spec.source.module_digests()).collect();
    let mut payload = Vec::new();
    let mut included = SortedSet::new();
    let mut budget = ROLLBACK_BYTES_MAX;
    push_part(&mut payload, &snapshot);

    for digest in all_digests {
        let Some((mut file, size)) = blobs.read(digest).await.map_err(|error| error_chain(&error))? else { continue };
        let cost = if current_digests.contains(digest) { 0 } else { size };
        if cost > budget || !included.insert(digest) {
            continue;
        }

        budget -= cost;
        let mut content = Vec::new();
        file.read_to_end(&mut content).await.map_err(|error| format!("cannot read module {digest}: {error}"))?;
        push_part(&mut payload, digest.as_bytes());
        push_part(&mut payload, &content);
    }

    let without_module = services_without_module(&state, |digest| included.contains(digest));
    Ok(ExportedArchive { file: frame::seal_for(state.version, Kind::Archive, &payload), without_module })
}

fn services_without_module(state: &State, has_module: impl Fn(&str) -> bool) -> Vec<ServiceName> {
    let services = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let lacking =
        services.filter(|(_, deployed)| deployed.spec().source.module_digests().any(|digest| !has_module(digest)));
    lacking.map(|(name, _)| name.clone()).collect()
}

fn push_part(payload: &mut Vec<u8>, part: &[u8]) {
    payload.extend_from_slice(&(part.len() as u64).to_le_bytes());
    payload.extend_from_slice(part);
}

fn split_parts(mut payload: &[u8]) -> Option<Vec<&[u8]>> {
    let mut parts = Vec::new();
    while !payload.is_empty() {
        let (length, rest) = payload.split_first_chunk::<8>()?;
        let (part, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
        parts.push(part);
        payload = rest;
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_are_read_as_written_and_a_truncated_list_is_refused(parts in vec(vec(any::<u8>(), 0..20), 1..6)) {
            let mut payload = Vec::new();
            for part in &parts {
                push_part(&mut payload, part);
            }
            prop_assert_eq!(split_parts(&payload).unwrap(), parts);
            prop_assert_eq!(split_parts(&payload[..payload.len() - 1]), None);
            prop_assert!(Archive::read(&frame::seal(Kind::Archive, &payload)).is_err());
        }
    }
}
