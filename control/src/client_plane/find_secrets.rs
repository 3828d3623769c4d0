//! Tells a client which values of secrets the result of a read contains, so that it can hide them in whatever text it
//! makes of that result. The client learns no value that the result does not contain.

mod log_search;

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
use crate::dispatch::reply::{Item, Items, Reply, send_response};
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
    let (state, vault, owned_caller) = (core.raft.state(), Arc::clone(&core.vault), caller.clone());
    let opening = orca_task::spawn_blocking(move || Redactor::for_caller(&state, &vault, &owned_caller));
    let redactor = opening.await.map_err(search_failure)?.map_err(vault_refusal)?;

    let reply = match read {
        Request::SearchLogs(search) if search.selection.pattern.is_some() => {
            let records = Box::pin(log_search::search(core, caller, *search, &redactor)).await?;
            Reply::Items(stream::iter(records).map(|record| Ok(Item::LogRecord(record))).boxed())
        }
        read => Box::pin(dispatch(core, caller, DeployOrigin::Cli, read)).await?,
    };
    let (json, reply) = match reply {
        Reply::Response(response) => (encode(&*response), Reply::Response(response)),
        Reply::Items(items) => collect(items).await?,
        Reply::Upload(_) | Reply::Session(_) => {
            return Err(invalid_request("this read cannot be searched for secrets".to_owned(), None));
        }
    };

    let values = orca_task::spawn_blocking(move || redactor.find_in_json(&json)).await.map_err(search_failure)?;
    Ok((values, reply))
}

fn search_failure(error: impl std::fmt::Display) -> Refused {
    operation_failed(format!("cannot search for secrets: {error}"))
}

fn check_size(bytes: usize) -> Result<(), Refused> {
    if bytes > ITEMS_BYTES_MAX {
        let message = format!("the result is larger than {} MiB", ITEMS_BYTES_MAX >> 20);
        return Err(invalid_request(message, Some("select fewer services or lines")));
    }
    Ok(())
}

/// The items as JSON, and a reply that repeats them.
async fn collect<'a>(mut items: Items) -> Result<(String, Reply<'a>), Refused> {
    let mut json = String::new();
    let mut collected = Vec::new();
    while let Some(item) = items.next().await.transpose()? {
        json += &encode(&item);
        check_size(json.len())?;
        collected.push(Ok(item));
    }
    Ok((json, Reply::Items(stream::iter(collected).boxed())))
}

fn encode(message: &impl serde::Serialize) -> String {
    serde_json::to_string(message).expect("a message has text as keys")
}
