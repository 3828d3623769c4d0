//! `rollback PROJECT/`: undoes the last deploy of a project. The cluster selects the services and their revisions.

use std::process::ExitCode;

use orca_model::command::put::ServiceOutcome;
use orca_model::id::Label;
use orca_wire::message::call;
use orca_wire::message::output::Deployed;

use crate::commands::connect_session_for_wait;
use crate::commands::wait::rollout;
use crate::exit::Failure;
use crate::options::{GlobalOptions, Wait};
use crate::output::Output;
use crate::output::text::Text;

pub(super) async fn run(
    project: Label,
    allow_empty_volumes: bool,
    wait: Wait,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let Deployed { generation, outcome, .. } =
        session.call(call::RollbackProject { project, allow_empty_volumes }).await?;

    let mut awaited = Vec::new();
    for (name, service_outcome) in &outcome.services {
        let change = match service_outcome {
            ServiceOutcome::Changed { differences, .. } => differences.join(", "),
            _ => "already has its configuration from before the last deploy".to_owned(),
        };
        output.print_notice(&Text::plain(format!("  {name}: {change}")));
        awaited.extend(rollout::awaited_condition(service_outcome).map(|condition| (name.clone(), condition)));
    }
    outcome.warnings.iter().for_each(|warning| output.warn(warning));

    let result = rollout::follow(&session, output, global, &wait, awaited, generation).await;
    result.with_operations(Vec::from_iter(outcome.operation)).with_warnings(outcome.warnings).report(output)
}
