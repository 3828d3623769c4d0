//! Replicates Wasm modules to every server. The state references modules by digest and their content is stored outside
//! Raft, so it must be copied separately to survive the loss of a server.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use orca_wire::cause::chain;
use orca_wire::message::agent::Blob;
use orca_wire::message::client::Refused;
use orca_wire::message::peer::{KeepModuleResponse, PeerRequest};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::core::Core;
use crate::raft::{Member, RaftId};
use crate::refusal::failed;
use crate::store::blob::referenced_modules;

/// The timeout for transferring one module between servers.
const TRANSFER_MAX: Duration = Duration::from_secs(60);

/// The interval between checks for missing modules.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Requests that other servers fetch these modules from this one, and waits until a majority of the voters has them.
pub async fn replicate_to_majority(core: &Core, digests: &BTreeSet<String>) -> Result<(), Refused> {
    let voters = core.raft.metrics().voters;
    let others: Vec<Member> = core.raft.members().into_iter().filter(|member| member.id != core.raft.id()).collect();
    let needed = voters.len() / 2;
    if digests.is_empty() || needed == 0 {
        return Ok(());
    }

    let other_voters = others.iter().filter(|server| voters.contains(&server.id));
    let mut requests: FuturesUnordered<_> = other_voters.map(|server| request_copies(core, server, digests)).collect();
    let mut copy_count = 0;
    let mut errors = Vec::new();
    while let Some(result) = requests.next().await {
        match result {
            Ok(()) => copy_count += 1,
            Err(error) => errors.push(error),
        }
        if copy_count >= needed {
            // The remaining servers fetch them automatically.
            return Ok(());
        }
    }

    Err(failed(format!("the modules could not be copied to a majority of the servers: {}", errors.join("; "))))
}

async fn request_copies(core: &Core, server: &Member, digests: &BTreeSet<String>) -> Result<(), String> {
    for digest in digests {
        let copying = async {
            let request = PeerRequest::KeepModule { digest: digest.clone() };
            let mut stream = core.peers.open_request(server, &request).await.map_err(|error| error.to_string())?;
            match stream.next_within(TRANSFER_MAX).await.map_err(|error| chain(&error))? {
                KeepModuleResponse::Stored => Ok(()),
                KeepModuleResponse::Failed { failed } => Err(failed),
            }
        };
        copying.await.map_err(|reason| format!("{}: {reason}", server.name))?;
    }
    Ok(())
}

/// Ensures that a module is stored locally. The requesting server has it.
pub async fn ensure_stored(core: &Core, from: RaftId, digest: &str) -> KeepModuleResponse {
    let storing = async {
        if core.blobs.has(digest).map_err(|error| chain(&error))? {
            return Ok(());
        }
        let from = core.raft.members().into_iter().find(|member| member.id.node() == from.node());
        match fetch(core, &from.ok_or("the requesting server is not a member yet")?, digest).await? {
            true => Ok(()),
            false => Err("the requesting server does not have the module".to_owned()),
        }
    };
    match storing.await {
        Ok(()) => KeepModuleResponse::Stored,
        Err(failed) => KeepModuleResponse::Failed { failed },
    }
}

/// Gets a module from another server; false if it has none.
async fn fetch(core: &Core, from: &Member, digest: &str) -> Result<bool, String> {
    let request = PeerRequest::Module { digest: digest.to_owned() };
    let mut stream = core.peers.open_request(from, &request).await.map_err(|error| error.to_string())?;
    let size = match stream.next_within(TRANSFER_MAX).await.map_err(|error| chain(&error))? {
        Blob::Missing => return Ok(false),
        Blob::Found { size } => size,
    };

    // The module is about to be referenced, so the limit on unreferenced modules does not apply.
    let referenced = BTreeSet::from([digest]);
    let mut upload = core.blobs.receive(digest, size, &referenced).await.map_err(|error| chain(&error))?;
    while !upload.is_complete() {
        let Some(bytes) = stream.next_bytes().await.map_err(|error| chain(&error))? else { break };
        upload.push(&bytes).await.map_err(|error| chain(&error))?;
    }

    upload.finish().await.map_err(|error| chain(&error))?;
    Ok(true)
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
                    match timeout(TRANSFER_MAX, fetch(&core, server, digest)).await {
                        Ok(Ok(true)) => {
                            debug!(digest, from = server.name, "module copied");
                            is_missing = false;
                            break;
                        }
                        Ok(Ok(false)) | Err(_) => {}
                        Ok(Err(error)) => warn!(digest, from = server.name, error, "a module could not be copied"),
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
