//! Tells a client which values of secrets the result of a read contains, so that it can hide them in whatever text it
//! makes of that result. The client learns no value that the result does not contain.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use orca_model::operation::deploy::DeployOrigin;
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::message::client::{Refused, Request, Response};
use orca_wire::stream::StreamError;

use super::send::send_reply;
use crate::auth::Caller;
use crate::core::Core;
use crate::dispatch::dispatch;
use crate::dispatch::reply::{Items, Reply, send_response};
use crate::llm::Redactor;
use crate::refusal::{invalid_request, operation_failed};
use crate::secret::vault_refusal;

/// The items of a stream are held in memory until all of them have been searched.
const ITEMS_BYTES_MAX: usize = 8 << 20;

pub(super) async fn execute(
    core: &Arc<Core>,
    caller: &Caller,
    client_version: ClusterVersion,
    read: Request,
    mut stream: Stream,
) -> Result<(), StreamError> {
    match search(core, caller, read).await {
        Ok((values, reply)) => {
            stream.send(&Response::FoundSecrets { values }).await?;
            send_reply(core, stream, Ok(reply), client_version).await
        }
        Err(refused) => send_response(stream, Err(refused)).await,
    }
}

async fn search<'a>(
    core: &'a Arc<Core>,
    caller: &'a Caller,
    read: Request,
) -> Result<(Vec<String>, Reply<'a>), Refused> {
    let (json, reply) = match Box::pin(dispatch(core, caller, DeployOrigin::Cli, read)).await? {
        Reply::Response(response) => (encode(&*response), Reply::Response(response)),
        Reply::Items(items) => collect(items).await?,
        Reply::Upload(_) | Reply::Session(_) => {
            return Err(invalid_request("this read cannot be searched for secrets".to_owned(), None));
        }
    };

    let (state, vault, caller) = (core.raft.state(), Arc::clone(&core.vault), caller.clone());
    let searching = orca_task::spawn_blocking(move || {
        Redactor::for_caller(&state, &vault, &caller).map(|redactor| redactor.find_in_json(&json))
    });
    let values = searching.await.map_err(|error| operation_failed(format!("cannot search for secrets: {error}")))?;
    Ok((values.map_err(vault_refusal)?, reply))
}

/// The items as JSON, and a reply that repeats them.
async fn collect<'a>(mut items: Items) -> Result<(String, Reply<'a>), Refused> {
    let mut json = String::new();
    let mut collected = Vec::new();
    while let Some(item) = items.next().await.transpose()? {
        json += &encode(&item);
        if json.len() > ITEMS_BYTES_MAX {
            let message = format!("the result is larger than {} MiB", ITEMS_BYTES_MAX >> 20);
            return Err(invalid_request(message, Some("select fewer services or lines")));
        }
        collected.push(Ok(item));
    }
    Ok((json, Reply::Items(stream::iter(collected).boxed())))
}

fn encode(message: &impl serde::Serialize) -> String {
    serde_json::to_string(message).expect("a message has text as keys")
}
