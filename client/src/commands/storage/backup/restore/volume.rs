//! The confirmation for the restore of a single volume or path.

use orca_model::backup::status::VolumeBackups;
use orca_wire::message::restore::VolumeRestore;

use super::consistency;
use super::moment::describe_source;
use crate::commands::storage::volume::{fetch_volumes, has_current_copy};
use crate::exit::Failure;
use crate::output::Output;
use crate::session::Session;

/// Names the data that is replaced, and the services that stop.
pub(super) async fn confirm(session: &Session, request: &VolumeRestore, output: &Output) -> Result<(), Failure> {
    let question = question(session, request).await?;
    if request.at.is_some() {
        return output.confirm(&question);
    }

    let is_restored = |volume: &VolumeBackups| volume.backup.volume == request.source.volume;
    Box::pin(consistency::confirm(session, output, &question, request.source.snapshot.as_deref(), &[&is_restored]))
        .await
}

async fn question(session: &Session, request: &VolumeRestore) -> Result<String, Failure> {
    let VolumeRestore { source, into, target, at } = request;
    let volumes = fetch_volumes(session).await?;
    let existing = volumes.iter().find(|volume| volume.name == *into && has_current_copy(volume));

    let backup = describe_source(source.snapshot.as_deref(), *at);
    let backup = format!("{backup} of {}", source.volume);
    let destination = target.as_ref().map(|target| format!(" on {}", target.node)).unwrap_or_default();

    let Some(existing) = existing else {
        let content = source.path.as_ref().map(|path| format!("only `{path}` of ")).unwrap_or_default();
        return Ok(format!("Create volume {into}{destination} from {content}{backup}?"));
    };

    let files = source.path.as_ref().map_or_else(|| "all files".to_owned(), |path| format!("`{path}`"));
    let services: Vec<String> = existing.services.iter().map(ToString::to_string).collect();
    let restart = if services.is_empty() { String::new() } else { format!(", and restart {}", services.join(", ")) };
    Ok(format!("Replace {files} in volume {into}{destination} from {backup}{restart}?"))
}
