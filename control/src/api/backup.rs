//! Requests about backups. Whoever may stop a service may back it up; whoever may remove it with its data may replace
//! them; the key of the repository is for administrators.

mod keeper;

use std::sync::Arc;

use orca_cluster::command::{Announcement, Command};
use orca_cluster::event::Kind;
use orca_cluster::id::ServiceName;
use orca_cluster::secret::Opaque;
use orca_cluster::status;
use orca_wire::message::backup::{BackupList, BackupStep};
use orca_wire::message::client::{Refused, Response};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::{Answer, Core, Items, STREAM_QUEUE, conflict, invalid};
use crate::auth::{Caller, Object, Verb};
pub use keeper::schedule::keep;
pub use keeper::state::fetch as state;
use keeper::{Listed, Tell};

/// A password that somebody could guess is none.
const KEY_LENGTH_MIN: usize = 8;

pub async fn list(core: &Core, caller: &Caller) -> Answer {
    core.authorise(caller, Verb::See, Object::from(caller.project.as_ref()))?;
    let Listed { snapshots, states, unread } = match keeper::list(core).await {
        Ok(listed) => listed,
        // What the state knows is worth seeing all the same.
        Err(refused) => Listed { unread: vec![refused.message], ..Listed::default() },
    };
    let state = core.read().await?;
    let mut volumes = status::backup::all(&state, snapshots);
    volumes.retain(|one| caller.sees(state.owner(&one.backup.volume.project)));
    let repository = state.settings.backup.as_ref().map(|backup| backup.repository.to_string());
    // Of the whole cluster.
    let states = match caller.project {
        None => status::backup::states(&state, states.into_iter().map(|(_, backup)| backup).collect()),
        Some(_) => Vec::new(),
    };
    Ok(Response::Backups(Box::new(BackupList { repository, volumes, states, unread })))
}

fn object(service: Option<&ServiceName>) -> Object<'_> {
    Object::from(service.map(|service| &service.project))
}

pub fn create(core: &Arc<Core>, caller: &Caller, service: Option<ServiceName>) -> Result<Items<BackupStep>, Refused> {
    core.authorise(caller, Verb::Operate, object(service.as_ref()))?;
    let ((tell, items), core) = (mpsc::channel(STREAM_QUEUE), core.clone());
    tokio::spawn(async move { end(&tell, keeper::create::create(&core, service.as_ref(), &tell).await).await });
    Ok(items)
}

pub fn drill(core: &Arc<Core>, caller: &Caller, service: Option<ServiceName>) -> Result<Items<BackupStep>, Refused> {
    core.authorise(caller, Verb::Operate, object(service.as_ref()))?;
    let ((tell, items), core) = (mpsc::channel(STREAM_QUEUE), core.clone());
    tokio::spawn(async move { end(&tell, keeper::drill::drill(&core, service.as_ref(), &tell).await).await });
    Ok(items)
}

pub fn restore(
    core: &Arc<Core>,
    caller: &Caller,
    service: ServiceName,
    snapshot: Option<String>,
) -> Result<Items<BackupStep>, Refused> {
    core.authorise(caller, Verb::Remove, Object::Project(&service.project))?;
    let ((tell, items), core, caller) = (mpsc::channel(STREAM_QUEUE), core.clone(), caller.clone());
    // By itself: a person who goes away leaves no service stopped.
    tokio::spawn(async move {
        end(&tell, keeper::restore::restore(&core, &caller, &service, snapshot, &tell).await).await;
    });
    Ok(items)
}

/// After the last step: why there is no more, if that is no good end. They may have gone.
async fn end(tell: &Tell, done: Result<(), Refused>) {
    if let Err(refused) = done {
        let _ = tell.send(Err(refused)).await;
    }
}

/// What opens the repository without this cluster.
pub async fn key(core: &Core, caller: &Caller, set: Option<Opaque>) -> Answer {
    core.authorise(caller, Verb::ChangeNodes, Object::Cluster)?;
    let text = |bytes: Opaque| String::from_utf8(bytes.0).map(Zeroizing::new);
    let set = set.map(text).transpose().map_err(|_| invalid("the key is not UTF-8".to_owned(), None))?;
    if set.as_ref().is_some_and(|key| key.len() < KEY_LENGTH_MIN || key.trim() != key.as_str()) {
        let message = format!("the key has fewer than {KEY_LENGTH_MIN} characters, or begins or ends with a space");
        return Err(invalid(message, None));
    }
    let did = if set.is_some() { "set" } else { "displayed" };
    if let Some(key) = set {
        let hint = "try again when it is done";
        let busy = |_| conflict("the key was not changed: a backup, drill or restore is under way".to_owned(), hint);
        let _turn = core.backups.try_lock().map_err(busy)?;
        keeper::name_work(core, "a change of the repository's key".to_owned());
        keeper::check_password(core, &key).await?;
        keeper::set_password(core, Some(key)).await?;
    }
    let state = core.read().await?;
    let Some(key) = keeper::password(core, &state)? else {
        return Ok(Response::BackupKey { repository: None, key: None });
    };
    let text = format!("key of the backup repository {did}");
    let announcement = Announcement { kind: Kind::BackupKeyUsed, service: None, replica: None, text };
    core.propose(caller, Command::Announce(vec![announcement])).await?;
    let repository = state.settings.backup.as_ref().map(|backup| backup.repository.to_string());
    Ok(Response::BackupKey { repository, key: Some(key.to_string()) })
}
