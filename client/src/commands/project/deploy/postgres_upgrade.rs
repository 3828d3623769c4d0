//! `--upgrade-postgres`: has the leader convert and deploy the databases before the rest of a project is deployed.

use orca_wire::message::backup::BackupStep;
use orca_wire::message::client::{Deploy, Request};

use crate::commands::storage::backup::show;
use crate::commands::wait::with_progress;
use crate::exit::Failure;
use crate::output::Output;
use crate::session::{ResponseStream, ResponseStreamError, Session};

/// Follows the upgrades of the deploys that request them. With `is_dry_run`, they are only tested.
pub async fn run(session: &Session, output: &Output, deploys: &[Deploy], is_dry_run: bool) -> Result<(), Failure> {
    for deploy in deploys.iter().filter(|deploy| deploy.upgrade_postgres) {
        let request = Request::UpgradePostgres { deploy: Box::new(deploy.clone()), is_dry_run };
        follow(session, output, &request).await.map_err(explain_unknown_outcome)?;
    }
    Ok(())
}

async fn follow(session: &Session, output: &Output, request: &Request) -> Result<(), Failure> {
    let mut stream = session.follow(request).await?;
    loop {
        let step = with_progress(output, "This step of the upgrade continues", next_step(&mut stream)).await;
        match step.map_err(|error| error.into_wait_failure(session))? {
            Some(step) if output.json => output.print_json("backup", &step),
            Some(step) => show(output, &step),
            None => return Ok(()),
        }
    }
}

async fn next_step(stream: &mut ResponseStream) -> Result<Option<BackupStep>, ResponseStreamError> {
    loop {
        match stream.next().await? {
            Some(BackupStep::Progress { .. } | BackupStep::KeepAlive) => {}
            step => return Ok(step),
        }
    }
}

fn explain_unknown_outcome(failure: Failure) -> Failure {
    if !failure.is_transient() {
        return failure;
    }
    failure
        .with_cause("a new leader finishes an upgrade whose data is converted, and otherwise starts the old version")
        .with_fix("repeat the command, which skips a finished upgrade")
        .with_see_also("orca operation ls")
}
