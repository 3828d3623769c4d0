//! Databases with a standby whose configuration is not in effect, or is not the same in both copies, or that
//! reject Orca's password.

use orca_cluster::postgres::standby::blocker;
use orca_cluster::postgres::standby::local_state::local_state;
use orca_cluster::view::View;
use orca_model::diagnosis::health::HealthCode;
use orca_model::id::ServiceName;
use orca_model::postgres::standby::report::LocalState;

use super::status::current_report;
use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let view = inputs.view;
    let mut check = Check::new("database settings", "the settings of each database with a standby are in effect");

    for (name, deployed) in inputs.services() {
        check.findings.extend(rejected_password(view, name));

        // A rollout applies the settings, or reports why it cannot.
        if deployed.rollout.is_some() {
            continue;
        }
        if let Some(state) = local_state(view, name) {
            check.findings.extend(unapplied_settings(name, state));
        }
        check.findings.extend(different_configuration(view, name));
    }

    (!check.findings.is_empty()).then_some(check)
}

fn rejected_password(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    view.state.standby_volume(name)?;
    let password = current_report(view, view.state.primary_replica(name))?.password.as_ref()?;

    let cause = "it rejects the password that a new container would get, so a deploy cannot replace its standby";
    let fix = format!(
        "make the role's password and POSTGRES_PASSWORD equal: run `ALTER ROLE` with the variable's value, or `orca \
         secrets set NAME --project {} --restart` with the role's password",
        name.project
    );
    password.is_rejected.then(|| warning(HealthCode::PasswordRejected, name, cause.to_owned(), fix).about(name))
}

fn unapplied_settings(name: &ServiceName, state: &LocalState) -> Option<Finding> {
    let (settings, reason, fix) = if !state.pending_settings.is_empty() {
        let fix =
            format!("run `orca restart {name}`; if a value is invalid, the view `pg_file_settings` has the error");
        (&state.pending_settings, "the server has not been restarted, or the value is invalid", fix)
    } else if !state.overridden_settings.is_empty() {
        let fix = "change the value in the service's `command`, or run `ALTER SYSTEM RESET NAME`".to_owned();
        (&state.overridden_settings, "the server's command line overrides `ALTER SYSTEM`", fix)
    } else if !state.raised_limits.is_empty() {
        let fix = format!("run `orca stop {name}` and `orca start {name}`, which interrupts the database");
        (&state.raised_limits, "a standby cannot take over with a lower limit than that of its primary", fix)
    } else {
        return None;
    };

    let cause = format!("the configured value of {} is not in effect, because {reason}", settings.join(", "));
    Some(warning(HealthCode::SettingNotApplied, name, cause, fix).about(name))
}

/// The files also differ for a moment after each change, so this needs the standby's report of a failure. The check of
/// the [standbys](super::standby) reports that failure for a database that is not protected.
fn different_configuration(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    view.state.standby_volume(name)?;
    let standby = current_report(view, view.state.standby_replica(name))?;
    let problem = standby.problem.as_ref().filter(|_| blocker(view, name).is_none())?;

    let cause = format!("a failover may change its settings, because its standby reports: {problem}");
    let fix = "correct the cause, and Orca tries again".to_owned();
    Some(warning(HealthCode::StandbyConfiguration, name, cause, fix).about(name))
}
