//! Receives and checks the Wasm modules that deploys refer to: uploads, the results of builds, and pulls from a
//! [`registry`].

pub mod pull;

use std::fmt::Display;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use orca_model::collections::SortedMap;
use orca_model::id::Label;
use orca_model::spec::{Module, Service, Source};
use orca_source::component::{describe_invalid, find_build_time_variables, join_names};
use orca_task::spawn_blocking;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Refused, Response};
use tokio::io::AsyncReadExt as _;
use tracing::warn;

use crate::auth::{Caller, Object, Verb};
use crate::core::{ApiResult, Core};
use crate::refusal::{blob_refusal, invalid_request, operation_failed};
use crate::store::blob::{Upload, referenced_modules};

/// Maximum digests per query: more than the number of modules in any project.
const DIGESTS_MAX: usize = 1_000;

/// Refuses services whose module or files this server does not have.
pub fn check_modules(core: &Core, services: &SortedMap<Label, Service>) -> Result<(), Refused> {
    let mut missing = Vec::new();
    for (label, service) in services {
        let Source::Module(module) = &service.source else { continue };
        if module.digest.is_none() || (module.files_digest.is_none() && !module.files.is_empty()) {
            return Err(invalid_request(format!("service {label}: module {} has no digest", module.path), None));
        }

        for digest in service.source.module_digests() {
            if !core.blobs.reserve(digest).map_err(blob_refusal)? {
                missing.push(format!("{} of service {label} (sha256:{digest})", module.path));
            }
        }
    }

    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("these modules have not been uploaded yet: {}", missing.join(", "));
    Err(invalid_request(message, Some("upload them first, as `orca deploy` does")))
}

/// Refuses a service that sets a variable which its module has read during the build, and so never reads again.
pub async fn check_build_time_variables(core: &Core, services: &SortedMap<Label, Service>) -> Result<(), Refused> {
    for (label, service) in services.iter().filter(|(_, service)| !service.env.is_empty()) {
        let Source::Module(Module { digest: Some(digest), path, .. }) = &service.source else { continue };
        let Some((mut file, _)) = core.blobs.read(digest).await.map_err(blob_refusal)? else { continue };
        let unreadable = |error: &dyn Display| operation_failed(format!("{path} cannot be checked: {error}"));
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).await.map_err(|error| unreadable(&error))?;

        let variables = Vec::from_iter(service.env.keys().cloned());
        let found = spawn_blocking(move || find_build_time_variables(&bytes, &variables)).await;
        let names = found.map_err(|error| unreadable(&error))?;
        if !names.is_empty() {
            let names = join_names(&names);
            let message = format!("service {label} sets {names}, but {path} has read that at import, during its build");
            return Err(invalid_request(
                message,
                Some("read it in a function that runs for a request, and build again"),
            ));
        }
    }
    Ok(())
}

pub fn missing_modules(core: &Core, caller: &Caller, digests: Vec<String>) -> ApiResult {
    core.authorize(caller, Verb::UploadModule, Object::Cluster)?;
    if digests.len() > DIGESTS_MAX {
        return Err(invalid_request(
            format!("there are {} digests; the limit for one request is {DIGESTS_MAX}", digests.len()),
            None,
        ));
    }

    let mut missing = Vec::new();
    for digest in digests {
        if !core.blobs.reserve(&digest).map_err(blob_refusal)? {
            missing.push(digest);
        }
    }
    Ok(Response::MissingModules { digests: missing })
}

/// Starts receiving a module upload.
pub async fn receive_module(core: &Core, caller: &Caller, digest: &str, size: u64) -> Result<Upload, Refused> {
    core.authorize(caller, Verb::UploadModule, Object::Cluster)?;
    let state = core.raft.state();
    core.blobs.receive(digest, size, &referenced_modules(&state)).await.map_err(blob_refusal)
}

/// Stores an uploaded module and removes unreferenced ones.
pub async fn store_module(core: &Core, upload: Upload) -> ApiResult {
    upload.finish().await.map_err(blob_refusal)?;

    remove_unused(core).await;
    Ok(Response::Done { generation: core.raft.state().generation })
}

/// Removes the modules that no revision refers to, except for recent uploads.
pub async fn remove_unused(core: &Core) {
    let state = core.raft.state();
    let blobs = core.blobs.clone();
    match spawn_blocking(move || blobs.sweep(&referenced_modules(&state))).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn!(error = error_chain(&error), "old modules could not be removed"),
        Err(error) => warn!(%error, "old modules could not be removed"),
    }
}

/// Stores a module that is in memory, unless this server has it.
pub async fn store_bytes(core: &Core, caller: &Caller, digest: &str, bytes: &Bytes) -> Result<(), Refused> {
    if core.blobs.reserve(digest).map_err(blob_refusal)? {
        return Ok(());
    }
    let mut upload = receive_module(core, caller, digest, bytes.len() as u64).await?;
    upload.push(bytes).await.map_err(blob_refusal)?;
    store_module(core, upload).await.map(drop)
}

/// Stores a component that no client has checked, and returns its digest. `name` is the subject of an error message.
pub async fn check_and_store(core: &Core, caller: &Caller, name: &str, bytes: Bytes) -> Result<String, Refused> {
    let content = bytes.clone();
    let checked = spawn_blocking(move || (sha256_hex(&content), describe_invalid(&content))).await;
    let (digest, problem) = checked.map_err(|error| operation_failed(format!("{name} cannot be checked: {error}")))?;
    if let Some((description, fix)) = problem {
        return Err(invalid_request(format!("{name} is {description}"), Some(fix)));
    }

    store_bytes(core, caller, &digest, &bytes).await?;
    Ok(digest)
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}
