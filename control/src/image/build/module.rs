//! Builds the component of a service that has both `module` and `build`. The node returns the file instead of keeping an
//! image, and the leader stores it like an uploaded module. A revision records the fingerprint of the source, so the same
//! source is not built again.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use orca_model::id::{Label, ServiceName};
use orca_model::image::build::Manifest;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::spec::{Module, Service, Source};
use orca_model::state::State;
use orca_source::{Context, modes};
use orca_wire::Stream;
use orca_wire::message::build::{BuildOutcome, BuildResult, TRANSFER_PAUSE_MAX};
use orca_wire::message::client::Refused;
use orca_wire::stream::StreamError;

use super::Build;
use super::name::{module_fingerprint, needs_build};
use crate::module::check_and_store;
use crate::refusal::blob_refusal;

impl Build<'_> {
    pub(super) async fn build_module(
        &mut self,
        path: &str,
        manifest: &Manifest,
        files: Option<&Arc<Context>>,
    ) -> Result<BuildResult, Refused> {
        let manifest = modes::normalize(manifest);
        let fingerprint = module_fingerprint(&self.request.spec, &manifest, path);
        let result = |outcome, digest| BuildResult {
            image: fingerprint.clone(),
            module: Some(digest),
            outcome,
            commit: None,
            warnings: Vec::new(),
        };

        let state = self.core.read().await?;
        if let Some(digest) = find_digest(&state, &self.request.service.project, &fingerprint)
            && !self.request.rebuild
            && self.core.blobs.has(digest).map_err(blob_refusal)?
        {
            return Ok(result(BuildOutcome::Unchanged, digest.to_owned()));
        }

        let (outcome, component) = Box::pin(self.check_or_run(fingerprint.clone(), manifest, files)).await?;
        let Some(component) = component else { return Ok(result(outcome, fingerprint.clone())) };
        let name = format!("{path}, which the build of {} produced,", self.request.service);
        Ok(result(outcome, check_and_store(self.core, self.caller, &name, component).await?))
    }
}

/// The newest module of the project that was built from this source.
fn find_digest<'a>(state: &'a State, project: &Label, fingerprint: &str) -> Option<&'a str> {
    let services = state.services.iter().filter(|(name, _)| name.project == *project);
    let records = services.flat_map(|(_, deployed)| deployed.revisions.values());
    let modules = records.filter_map(|record| match &record.spec.source {
        Source::Module(Module { digest: Some(digest), built_from: Some(source), .. }) if source == fingerprint => {
            Some((record.at, digest.as_str()))
        }
        Source::Module(_) | Source::Image(_) => None,
    });
    modules.max().map(|(_, digest)| digest)
}

/// Whether the service is a module that has the result of its build.
pub(super) fn is_built(state: &State, name: &ServiceName, service: &Service) -> bool {
    let Source::Module(Module { digest: Some(_), .. }) = &service.source else { return false };
    let deployed =
        state.services.get(name).map(|deployed| deployed.spec()).filter(|spec| spec.source == service.source);
    let builds = deployed.and_then(|spec| spec.build.as_deref()).zip(service.build.as_deref());

    !builds.is_some_and(|(old, new)| needs_build(old, new))
}

/// Reads the component that a node sends.
pub(super) async fn receive(node: &mut Stream, size: u64) -> Result<Bytes, StreamError> {
    let mut component = BytesMut::new();
    while (component.len() as u64) < size.min(MODULE_BYTES_MAX) {
        component.extend_from_slice(&node.next_bytes_with_timeout(TRANSFER_PAUSE_MAX).await?);
    }
    Ok(component.freeze())
}
