//! Replicates Wasm modules to every server. The state references modules by digest and their content is stored outside
//! Raft, so it must be copied separately to survive the loss of a server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use orca_model::collections::SortedSet;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::Blob;
use orca_wire::message::client::Refused;
use orca_wire::message::peer::{KeepModuleResponse, PeerRequest};
use orca_wire::stream::StreamError;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::core::Core;
use crate::raft::{CallError, Member, RaftId};
use crate::refusal::operation_failed;
use crate::store::blob::{BlobError, referenced_modules};

/// The timeout for transferring one module between servers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between checks for missing modules.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The failure to copy a module between servers.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Request(#[from] CallError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Store(#[from] BlobError),
    /// The other server's error message.
    #[error("{0}")]
    Failed(String),
    #[error("the requesting server is not a member yet")]
    NotMember,
    #[error("the requesting server does not have the module")]
    Missing,
}

/// Requests that other servers fetch these modules from this one, and waits until a majority of the voters has them.
pub async fn replicate_to_majority(core: &Core, digests: &SortedSet<String>) -> Result<(), Refused> {
    let voters = core.raft.metrics().voters;
    let others: Vec<Member> = core.raft.members().into_iter().filter(|member| member.id != core.raft.id()).collect();
    let needed = voters.len() / 2;
    if digests.is_empty() || needed == 0 {
        return Ok(());
    }

    let other_voters = others.iter().filter(|server| voters.contains(&server.id));
    let mut requests: FuturesUnordered<_> =
        other_voters.map(|server| request_copies(core, server, digests).map(move |result| (server, result))).collect();
    let mut copy_count = 0;
    let mut errors = Vec::new();
    while let Some((server, result)) = requests.next().await {
        match result {
            Ok(()) => copy_count += 1,
            Err(error) => errors.push(format!("{}: {}", server.name, error_chain(&error))),
        }
        if copy_count >= needed {
            // The remaining servers fetch them automatically.
            return Ok(());
        }
    }

    Err(operation_failed(format!(
        "the modules could not be copied to a majority of the servers: {}",
        errors.join("; ")
    )))
}

async fn request_copies(core: &Core, server: &Member, digests: &SortedSet<String>) -> Result<(), CopyError> {
    for digest in digests {
        let request = PeerRequest::KeepModule { digest: digest.clone() };
        let mut stream = core.peers.open_request(server, &request).await?;
        match stream.next_with_timeout(TRANSFER_TIMEOUT).await? {
            KeepModuleResponse::Stored => {}
            KeepModuleResponse::Failed { reason: failed } => return Err(CopyError::Failed(failed)),
        }
    }
    Ok(())
}

/// Ensures that a module is stored locally. The requesting server has it.
pub async fn ensure_stored(core: &Core, from: RaftId, digest: &str) -> KeepModuleResponse {
    match fetch_if_missing(core, from, digest).await {
        Ok(()) => KeepModuleResponse::Stored,
        Err(error) => KeepModuleResponse::Failed { reason: error_chain(&error) },
    }
}

async fn fetch_if_missing(core: &Core, from: RaftId, digest: &str) -> Result<(), CopyError> {
    if core.blobs.reserve(digest)? {
        return Ok(());
    }

    let from = core.raft.members().into_iter().find(|member| member.id.node() == from.node());
    let is_found = fetch(core, &from.ok_or(CopyError::NotMember)?, digest).await?;
    if is_found { Ok(()) } else { Err(CopyError::Missing) }
}

/// Fetches a module from another server. Returns `false` if that server does not have it.
async fn fetch(core: &Core, from: &Member, digest: &str) -> Result<bool, CopyError> {
    let request = PeerRequest::Module { digest: digest.to_owned() };
    let mut stream = core.peers.open_request(from, &request).await?;
    let size = match stream.next_with_timeout(TRANSFER_TIMEOUT).await? {
        Blob::Missing => return Ok(false),
        Blob::Found { size } => size,
    };

    // The module is about to be referenced, so the limit on unreferenced modules does not apply.
    let referenced = SortedSet::from([digest]);
    let mut upload = core.blobs.receive(digest, size, &referenced).await?;
    while !upload.is_complete() {
        let Some(bytes) = stream.next_bytes().await? else { break };
        upload.push(&bytes).await?;
    }

    upload.finish().await?;
    Ok(true)
}

/// Continuously removes the modules of revisions that are no longer retained.
pub async fn remove_unused_modules(core: Arc<Core>) -> Infallible {
    const SWEEP_INTERVAL: Duration = Duration::from_secs(10 * 60);

    loop {
        sleep(SWEEP_INTERVAL).await;
        crate::module::remove_unused(&core).await;
    }
}

/// Continuously fetches modules that the state references and this server lacks.
pub async fn fetch_missing_modules(core: Arc<Core>) -> Infallible {
    let mut states = core.raft.watch();
    loop {
        let state = states.borrow_and_update().clone();
        let others: Vec<Member> =
            core.raft.members().into_iter().filter(|member| member.id != core.raft.id()).collect();
        let mut is_missing = false;
        if !others.is_empty() {
            for digest in referenced_modules(&state) {
                if core.blobs.has(digest).unwrap_or(true) {
                    continue;
                }
                is_missing = true;
                for server in &others {
                    match timeout(TRANSFER_TIMEOUT, fetch(&core, server, digest)).await {
                        Ok(Ok(true)) => {
                            debug!(digest, from = server.name, "module copied");
                            is_missing = false;
                            break;
                        }
                        Ok(Ok(false)) | Err(_) => {}
                        Ok(Err(error)) => {
                            warn!(
                                digest,
                                from = server.name,
                                error = error_chain(&error),
                                "a module could not be copied"
                            )
                        }
                    }
                }
            }
        }

        sleep(CHECK_INTERVAL).await;
        if !is_missing && states.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
