//! Creates or updates a preview with copies of its project's volumes, as an [operation](crate::operation).
//!
//! The copies have unique names and are attached only by the log entry that creates the preview, so no container sees a
//! partial one.

use futures_util::future::BoxFuture;
use orca_cluster::preview::data::select_originals;
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutServices;
use orca_model::operation::{OperationKind, OperationStep};
use orca_wire::message::client::{PreviewRequest, Reason, Refused, Response};

use super::commit;
use crate::auth::Caller;
use crate::core::{ApiResult, Core};
use crate::operation::{self, OperationRequest, StepContext, Steps};
use crate::refusal::operation_failed;
use crate::volume::copy::{self, VolumeCopies};

struct PreviewSteps<'a> {
    caller: &'a Caller,
    request: &'a PreviewRequest,
    preview: &'a PutServices,
    originals: SortedSet<VolumeName>,
    copies: VolumeCopies,
    response: Option<Response>,
}

/// Stores the preview whose validated services are `preview`.
pub async fn create(core: &Core, caller: &Caller, request: &PreviewRequest, preview: &PutServices) -> ApiResult {
    let params = &request.params;
    let originals =
        select_originals(&core.raft.state(), &params.from, &preview.project, &preview.services, request.with_data);
    if originals.is_empty() {
        return commit(core, caller, request, &SortedMap::new()).await;
    }

    let kind = OperationKind::PreviewCopy { project: params.from.clone(), preview: params.name.clone() };
    let mut steps = PreviewSteps {
        caller,
        request,
        preview,
        originals: originals.clone(),
        copies: SortedMap::new(),
        response: None,
    };
    let operation_request = OperationRequest { kind, caller: caller.actor(), volume_sets: vec![originals] };
    operation::run(core, operation_request, &mut steps).await?;

    steps.response.ok_or_else(|| operation_failed("the copy has no result".to_owned()))
}

impl Steps for PreviewSteps<'_> {
    fn execute<'a>(&'a mut self, context: &'a StepContext<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(self.execute_step(context))
    }

    fn interruption_reason(&self) -> Reason {
        Reason::NoQuorum
    }
}

impl PreviewSteps<'_> {
    async fn execute_step(&mut self, context: &StepContext<'_>) -> Result<(), Refused> {
        match context.operation.step {
            OperationStep::Copy => self.copies = copy::create(context, self.originals.clone(), self.preview).await?,
            OperationStep::Switch => {
                self.response = Some(commit(context.core, self.caller, self.request, &self.copies).await?);
            }
            _ => return Err(context.unexpected_step()),
        }
        Ok(())
    }
}
