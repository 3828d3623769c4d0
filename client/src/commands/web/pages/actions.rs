//! The changes that the pages offer. An action is offered only if the token may perform it, and if the cluster accepts
//! it in the state that the page shows.

use orca_model::id::{Revision, ServiceName};
use orca_model::state::Availability;
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::status::operation::OperationSummary;
use orca_model::status::rollback::RollbackPreview;
use orca_model::status::{NodeCondition, NodeStatus, ServiceState, ServiceStatus};

use super::Action;
use crate::commands::web::rights::Rights;
use crate::output::text::{Text, TextStyle};

const VOLUMES_UNCHANGED: &str = "Data in volumes is not changed.";

/// All actions except the rollback.
pub fn for_service(rights: Rights, service: &ServiceStatus, attempts: &ServiceAttempts) -> Vec<Action> {
    if !is_operable(rights, service) {
        return Vec::new();
    }

    let name = &service.name;
    if service.state == ServiceState::Stopped {
        let effect = if service.job { "The job can run again." } else { "Its replicas are created again." };
        return vec![service_action(name, "Start", "start", effect)];
    }
    if service.job {
        let stop = service_action(name, "Stop", "stop", "The job does not run until it is started again.");
        return run_job(rights, service, attempts).into_iter().chain([stop]).collect();
    }

    let mut actions = Vec::new();
    if service.state == ServiceState::Canary {
        let effect = format!("{} replaces all other replicas and receives all requests.", service.revision);
        actions.push(service_action(name, "Promote", &format!("promote/{}", service.revision.0), effect));
    }
    if service.rollout.is_none() {
        let effect = "All replicas are replaced. A service with a volume is briefly unavailable.";
        actions.push(service_action(name, "Restart", "restart", effect));
    }
    if service.autoscale.is_none() {
        let replicas = service.desired_replicas;
        let effect = format!("The desired number of replicas is {replicas}. With 0, the service serves no requests.");
        actions.push(Action { replicas: Some(replicas), ..service_action(name, "Scale", "scale", effect) });
    }

    let effect =
        "All replicas are removed, and the service serves no requests. Its configuration and volumes are kept.";
    actions.push(service_action(name, "Stop", "stop", effect));
    actions
}

fn is_operable(rights: Rights, service: &ServiceStatus) -> bool {
    rights.operate && !matches!(service.state, ServiceState::Removing | ServiceState::Unknown)
}

fn service_action(service: &ServiceName, label: &str, operation: &str, effect: impl Into<String>) -> Action {
    Action::new(label, format!("{label} {service}?"), effect, format!("services/{service}/{operation}"))
}

pub fn run_job(rights: Rights, job: &ServiceStatus, attempts: &ServiceAttempts) -> Option<Action> {
    let is_busy = attempts.retry.is_some() || attempts.attempts.iter().any(|attempt| attempt.ended.is_none());
    if !is_operable(rights, job) || job.state == ServiceState::Stopped || is_busy {
        return None;
    }

    let action = service_action(&job.name, "Run now", "run", "The job runs once. Its schedule is not changed.");
    Some(Action { title: format!("Run {} now?", job.name), ..action })
}

pub fn stop_attempt(rights: Rights, service: &ServiceName, attempt: &AttemptStatus) -> Option<Action> {
    let number = attempt.number;
    let action = Action::new(
        format!("Stop #{number}"),
        format!("Stop run #{number} of {service}?"),
        "Its command is interrupted, and its work is not undone.",
        format!("services/{service}/runs/{number}/stop"),
    );
    (rights.operate && attempt.ended.is_none()).then_some(action)
}

/// The path of the dry run that decides whether the page offers a rollback. `None` if there cannot be one.
pub fn rollback_dry_run(rights: Rights, service: &ServiceStatus) -> Option<String> {
    let has_earlier_revision = service.revision > Revision(1);
    let is_rolling_back = service.rollout.as_ref().is_some_and(|rollout| rollout.is_rollback);
    (is_operable(rights, service) && has_earlier_revision && !is_rolling_back)
        .then(|| rollback(&service.name, None).path)
}

/// A rollback whose changes are not known yet. Without a revision, the cluster selects it.
pub fn rollback(service: &ServiceName, to: Option<Revision>) -> Action {
    let path = format!("services/{service}/rollback");
    let action = match to {
        Some(to) => Action::new(
            format!("Roll back to {to}"),
            format!("Roll back {service} to {to}?"),
            format!("The configuration of {to} is rolled out. {VOLUMES_UNCHANGED}"),
            format!("{path}/{}", to.0),
        ),
        None => {
            let effect = "This cancels a rollout in progress, or returns to the most recent different configuration.";
            Action::new("Roll back", format!("Roll back {service}?"), format!("{effect} {VOLUMES_UNCHANGED}"), path)
        }
    };
    Action { has_dry_run: true, ..action }
}

/// The path names both revisions, so that the cluster refuses the rollback if the service changes before the confirmation.
/// `None` if the rollback would change nothing.
pub fn planned_rollback(preview: &RollbackPreview) -> Option<Action> {
    let planned = preview.services.first()?;
    let mut action = rollback(&planned.service, Some(planned.to));
    if planned.cancels_rollout {
        action.effect = format!("The rollout of {} is cancelled. {VOLUMES_UNCHANGED}", planned.from);
        action.path = rollback(&planned.service, None).path;
    }
    action.path += &format!("/from/{}", planned.from.0);

    action.changes.extend(planned.changes.iter().map(Text::plain));
    action.changes.extend(preview.warnings.iter().map(|warning| Text::styled(TextStyle::Yellow, warning)));
    Some(action)
}

/// A node is drained only if another one can take its replicas.
pub fn for_node(rights: Rights, node: &NodeStatus, nodes: &[NodeStatus]) -> Option<Action> {
    if !rights.change_nodes || node.witness {
        return None;
    }

    let name = &node.name;
    let (label, effect) = match node.availability {
        Availability::Serve if !nodes.iter().any(|other| other.id != node.id && accepts_replicas(other)) => {
            return None;
        }
        Availability::Serve => (
            "Drain",
            format!(
                "The node accepts no new replicas, and its replicas move to other nodes. Services with a volume on it \
                 stay; to move them too, run `orca drain {name} --move-volumes`."
            ),
        ),
        Availability::Drain => ("Undrain", "The node accepts replicas again.".to_owned()),
        Availability::Leave => return None,
    };
    Some(Action::new(label, format!("{label} {name}?"), effect, format!("nodes/{name}/{}", label.to_lowercase())))
}

fn accepts_replicas(node: &NodeStatus) -> bool {
    !node.witness && node.availability == Availability::Serve && node.condition == NodeCondition::Alive
}

pub fn cancel_operation(rights: Rights, operation: &OperationSummary) -> Option<Action> {
    let action = Action::new(
        format!("Cancel {}", operation.id),
        format!("Cancel {}?", operation.description),
        "Its incomplete copies are deleted, and the services that it has stopped start again.",
        format!("operations/{}/cancel", operation.id),
    );
    (rights.operate && operation.is_cancellable).then_some(action)
}

#[cfg(test)]
mod tests {
    use hyper::Method;
    use orca_model::autoscale::AutoscaleStatus;
    use orca_model::id::NodeId;
    use orca_model::state::Role;
    use orca_model::status::rollback::ServiceRollback;

    use super::*;
    use crate::commands::web::pages::tests::{admin, attempt, attempts};
    use crate::commands::web::route::Route;
    use crate::output::sample;

    /// The kinds of the requests that the buttons of a service send.
    fn offered(service: &ServiceStatus, runs: &ServiceAttempts) -> Vec<&'static str> {
        for_service(admin(), service, runs).iter().map(request_kind).collect()
    }

    fn request_kind(action: &Action) -> &'static str {
        let count = action.replicas.map(|replicas| format!("/{replicas}")).unwrap_or_default();
        match Route::parse(&Method::POST, &format!("/api/{}{count}", action.path)) {
            Some(Route::Change(request)) => request.kind(),
            other => panic!("{action:?} has the route {other:?}"),
        }
    }

    #[test]
    fn the_state_of_a_service_selects_its_actions() {
        let runs = attempts(Vec::new());
        let mut api = sample::api();
        assert_eq!(offered(&api, &runs), ["Restart", "Scale", "Stop"]);

        api.state = ServiceState::Stopped;
        assert_eq!(offered(&api, &runs), ["Start"]);
        api.state = ServiceState::Removing;
        assert!(offered(&api, &runs).is_empty());

        api.rollout = Some(sample::rollout(5, 4));
        api.state = ServiceState::Updating;
        assert_eq!(offered(&api, &runs), ["Scale", "Stop"]);
        api.state = ServiceState::Canary;
        assert_eq!(offered(&api, &runs), ["Promote", "Scale", "Stop"]);
    }

    #[test]
    fn an_autoscaled_service_is_not_scaled() {
        let status = AutoscaleStatus { min: 1, max: 3, reason: String::new(), evaluation: None, last_change: None };
        let api = ServiceStatus { autoscale: Some(status), ..sample::api() };
        assert_eq!(offered(&api, &attempts(Vec::new())), ["Restart", "Stop"]);
    }

    #[test]
    fn a_job_is_never_scaled_and_runs_only_while_it_is_idle() {
        let job = ServiceStatus { job: true, ..sample::service("shop/report", "report:1", 1) };
        assert_eq!(offered(&job, &attempts(vec![attempt(1, Some(0))])), ["RunOnce", "Stop"]);
        assert_eq!(offered(&job, &attempts(vec![attempt(1, None)])), ["Stop"]);

        let retried = ServiceAttempts { retry: Some(sample::NOW), ..attempts(vec![attempt(1, Some(1))]) };
        assert_eq!(offered(&job, &retried), ["Stop"]);
        assert_eq!(request_kind(&stop_attempt(admin(), &job.name, &attempt(1, None)).unwrap()), "StopAttempt");
    }

    #[test]
    fn a_viewer_is_offered_nothing() {
        let viewer = Rights::new(Role::Viewer, false);
        let api = sample::api();

        assert!(for_service(viewer, &api, &attempts(Vec::new())).is_empty());
        assert!(rollback_dry_run(viewer, &api).is_none());
        assert!(stop_attempt(viewer, &api.name, &attempt(1, None)).is_none());
    }

    #[test]
    fn an_admin_can_drain_a_node_while_another_one_accepts_replicas() {
        let mut nodes = [sample::node(), NodeStatus { id: NodeId(2), ..sample::node() }];
        assert_eq!(request_kind(&for_node(admin(), &nodes[0], &nodes).unwrap()), "SetNodeAvailability");
        assert!(for_node(Rights::new(Role::Deployer, false), &nodes[0], &nodes).is_none());

        nodes[1].availability = Availability::Drain;
        assert!(for_node(admin(), &nodes[0], &nodes).is_none());
        assert_eq!(for_node(admin(), &nodes[1], &nodes).unwrap().path, "nodes/n1/undrain");
    }

    #[test]
    fn a_rollback_needs_an_earlier_revision_and_names_its_target() {
        assert_eq!(rollback_dry_run(admin(), &sample::service("shop/api", "api:1", 1)), None);
        assert!(rollback_dry_run(admin(), &sample::api()).is_some());
        assert!(planned_rollback(&RollbackPreview::default()).is_none());

        let planned = ServiceRollback {
            service: sample::service_name("shop/api"),
            from: Revision(5),
            to: Revision(3),
            cancels_rollout: false,
            replaces: true,
            changes: vec!["env MODE changed".to_owned()],
        };
        let mut preview = RollbackPreview { services: vec![planned], ..RollbackPreview::default() };
        let action = planned_rollback(&preview).unwrap();
        assert_eq!(action.path, "services/shop/api/rollback/3/from/5");
        assert_eq!(action.changes, [Text::plain("env MODE changed")]);

        preview.services[0].cancels_rollout = true;
        assert_eq!(planned_rollback(&preview).unwrap().path, "services/shop/api/rollback/from/5");
    }
}
