//! Test restores.

use std::collections::BTreeSet;

use orca_cluster::backup::{Drill, Update};
use orca_cluster::id::ServiceName;
use orca_cluster::plan::backup::Batch;
use orca_wire::message::backup::{BackupStep, BackupTask};
use orca_wire::message::client::Refused;

use super::{Tell, UNSAID, access, ask, batches, check, host, note, say, state, turn};
use crate::api::Core;
use crate::clock::now;

/// Restores the newest backups on trial.
pub async fn drill(core: &Core, only: Option<&ServiceName>, tell: &Tell) -> Result<(), Refused> {
    check(core, only).await?;
    let _turn = turn(core, "a drill, which restores on trial and reads the whole repository", tell).await?;
    let state = core.read().await?;
    let access = access(core, &state)?;
    let mut checked = BTreeSet::new();
    for Batch { node, volumes, .. } in batches(core, only).await? {
        let mut left = volumes.clone();
        let place = access.repository.is_directory().then_some(node);
        let task = BackupTask::Drill { volumes, check: checked.insert(place), host: host(&state) };
        let mut asked = ask(core, node, &access, task).await;
        while let Some(step) = asked.next().await {
            if let BackupStep::Drilled { volume, drill } = &step {
                left.remove(volume);
                note(core, Update::Drilled { volume: volume.clone(), drill: drill.clone() }).await;
            }
            say(tell, step).await;
        }
        let why = asked.end().await.err().unwrap_or_else(|| UNSAID.to_owned());
        for volume in left {
            let drill = Drill { at: now(), snapshot: None, took_ms: 0, why: Some(why.clone()) };
            note(core, Update::Drilled { volume: volume.clone(), drill: drill.clone() }).await;
            say(tell, BackupStep::Drilled { volume, drill }).await;
        }
    }
    match only {
        None => state::drill(core, &access, tell).await,
        Some(_) => Ok(()),
    }
}
