//! The status of attempts (single executions of jobs and one-off commands), with wall-clock times.

use orca_cluster::attempts::next_retry_at;
use orca_cluster::view::View;
use orca_model::id::{Label, ServiceName};
use orca_model::state::DeployedService;
use orca_model::state::attempt::Attempt;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::time::Timestamp;

pub fn attempts(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> ServiceAttempts {
    let clock = view.inventory.clock();
    let spec = deployed.spec();
    let due = deployed.schedules.values().filter_map(|record| record.next).min();

    ServiceAttempts {
        service: name.clone(),
        job: spec.job.is_some(),
        schedule: spec.schedules.first().filter(|_| spec.job.is_some()).map(|schedule| schedule.cron.clone()),
        retry: next_retry_at(deployed).map(|at| clock.at(at)),
        next: due.filter(|_| spec.job.is_some()),
        attempts: deployed.attempts.all.iter().map(|attempt| attempt_status(view, name, attempt)).collect(),
        is_reverted: deployed.is_completed()
            && deployed.attempts.last_run().is_some_and(|run| run.revision > deployed.template()),
    }
}

fn read_only_volumes(view: View<'_>, name: &ServiceName, attempt: &Attempt) -> Vec<Label> {
    let mut volumes = attempt.read_only_volumes.clone();
    if let Some(deployed) = view.state.services.get(name)
        && attempt.is_command()
        && deployed.spec().job.is_none()
        && !attempt.may_write_image_volumes
    {
        let image_volumes = view.state.image_volumes_for_command(name, deployed.spec());
        volumes.extend(image_volumes.map(|(volume, _, _)| volume.volume.clone()));
    }
    volumes
}

fn attempt_status(view: View<'_>, name: &ServiceName, attempt: &Attempt) -> AttemptStatus {
    let offset_ms = attempt.wall_clock_offset_ms.unwrap_or(view.inventory.clock().offset_ms());
    AttemptStatus {
        number: attempt.number,
        purpose: attempt.purpose.clone(),
        revision: attempt.revision,
        tries: attempt.tries,
        requested_at: Timestamp(attempt.requested_at.0.saturating_add_signed(offset_ms)),
        attached: attempt.attached,
        read_only_volumes: read_only_volumes(view, name, attempt),
        replica: attempt.replica,
        node: attempt.replica.filter(|_| attempt.ended.is_none()).and_then(|replica| {
            let placement = view.state.placements.get(&replica)?;
            Some(view.state.node_name(placement.node))
        }),
        ended: attempt.ended.as_ref().map(|ended| Timestamp(ended.at.0.saturating_add_signed(offset_ms))),
        result: attempt.ended.as_ref().map(|ended| ended.result.clone()),
    }
}
