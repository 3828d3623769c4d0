//! `volume use`: makes other copies of volumes current, and waits until their services run on them.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_cluster::verdict::AwaitedChange;
use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::volume::VolumeStatus;
use orca_model::volume::label::CopyId;
use orca_model::volume::status::{ListedVolume, StoredAt};
use orca_wire::message::call;

use super::output::node_label;
use super::{fetch_volumes, has_current_copy, join_names};
use crate::commands::wait::{WaitLimit, reconnect, rollout};
use crate::commands::{connect_session_for_wait, report_change};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::progress::ServiceDependencies;
use crate::output::text::Text;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Args)]
pub struct VolumeUseArgs {
    /// ID of a copy, from `orca volume ls`. Name several to switch the volumes of a service together
    #[arg(value_name = "COPY", required = true)]
    pub copies: Vec<String>,
}

/// A copy that the command names.
struct NamedCopy<'a> {
    volume: &'a ListedVolume,
    stored: &'a StoredAt,
}

impl NamedCopy<'_> {
    fn is_current(&self) -> bool {
        has_current_copy(self.volume) && self.volume.stored == *self.stored
    }

    fn describe(&self) -> String {
        let is_unrecorded = self.volume.unrecorded.iter().any(|copy| copy.stored == *self.stored);
        let warning = if is_unrecorded { ", which has no record and may be incomplete," } else { "" };
        format!("the {} on {}{warning} for {}", self.stored.location, node_label(self.stored), self.volume.name)
    }
}

pub async fn run(args: &VolumeUseArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let mut volumes = fetch_volumes(&session).await?;
    if let Some(project) = session.scope().selected() {
        volumes.retain(|volume| volume.name.project == *project);
    }

    let copies = args.copies.iter().map(|id| find_copy(&volumes, id)).collect::<Result<Vec<_>, _>>()?;
    let Some(first) = copies.first() else { return Err(Failure::invalid_input("name a copy".to_owned())) };

    let replaced: Vec<&ListedVolume> =
        copies.iter().filter(|copy| !copy.is_current()).map(|copy| copy.volume).collect();
    let services: SortedSet<ServiceName> = replaced.iter().flat_map(|volume| volume.services.clone()).collect();
    let described = copies.iter().map(NamedCopy::describe).collect::<Vec<_>>().join(", and ");
    let restart_notice = match services.is_empty() {
        true => String::new(),
        false => format!(" This restarts {}.", join_names(&services)),
    };
    output.confirm(&format!("Use {described}?{restart_notice} All other copies are kept."))?;

    let ids: Vec<CopyId> = copies.iter().map(|copy| copy.stored.copy_id.clone()).collect();
    let request = call::UseVolumeCopies { volume: first.volume.name.clone(), copies: ids.clone() };
    let change = session.call(request).await?;
    let generation = change.generation();

    let mut limit = WaitLimit::start(global.timeout);
    let switched = limit.run(Box::pin(wait_for_switch(&session, &ids, output))).await;
    switched.map_err(|reason| reason.failure("the switch continues").with_fix("orca volume ls"))??;

    let kept = replaced.iter().filter(|volume| volume.status == VolumeStatus::Ready);
    let undo_ids: Vec<String> = kept.map(|volume| volume.stored.copy_id.to_string()).collect();
    if !undo_ids.is_empty() {
        output.print_notice(&Text::plain(format!(
            "The previous data is kept; to return to it: orca volume use {}",
            undo_ids.join(" ")
        )));
    }

    let message = format!("Using {}", join_names(&ids));
    if services.is_empty() {
        return report_change(output, change, &message);
    }

    output.print_notice(&Text::plain(message));
    let awaited = services.into_iter().map(|service| (service, AwaitedChange::Settled)).collect();
    rollout::wait_with_limit(&session, output, awaited, ServiceDependencies::new(), generation, &mut limit)
        .await
        .report(output)
}

fn find_copy<'a>(volumes: &'a [ListedVolume], id: &str) -> Result<NamedCopy<'a>, Failure> {
    let found = volumes.iter().find_map(|volume| Some(NamedCopy { volume, stored: volume.find_copy(id)? }));
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no copy `{id}`"))
            .with_fix("`orca volume ls` shows the ID of each copy in its COPY column")
    })
}

/// Waits until the copies are current. The leader completes the switch, so a lost connection only delays the wait.
async fn wait_for_switch(session: &Session, ids: &[CopyId], output: &Output) -> Result<(), Failure> {
    loop {
        let volumes = match fetch_volumes(session).await {
            Ok(volumes) => volumes,
            Err(failure) => {
                reconnect(session, output, failure).await?;
                continue;
            }
        };

        let copies = ids.iter().map(|id| find_copy(&volumes, &id.0)).collect::<Result<Vec<_>, _>>()?;
        if copies.iter().all(|copy| !copy.volume.switching) {
            return match copies.iter().find(|copy| !copy.is_current()) {
                Some(copy) => {
                    Err(Failure::new(Exit::Conflict, format!("the switch of {} was cancelled", copy.volume.name))
                        .with_fix("`orca events` shows the reason"))
                }
                None => Ok(()),
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
