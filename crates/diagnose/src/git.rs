//! Diagnoses deploys from Git. A webhook or the polled repository has a finding while its last push has failed, because
//! the cluster then runs an older commit than the repository has. So does a service that a push has left running.

use orca_cluster::git::projects::left_running;
use orca_model::diagnosis::health::HealthCode;
use orca_model::git::webhook::{POLLED_REPO_NAME, PushOutcome, WebhookTarget};

use crate::check::{Check, Inputs, warning};
use crate::finding::Finding;

pub(crate) fn check(inputs: &Inputs<'_>) -> Option<Check> {
    let webhooks = &inputs.view.state.webhooks;
    if webhooks.hooks.is_empty() && webhooks.polled.is_none() {
        return None;
    }
    let hooks = webhooks.hooks.values().map(|hook| {
        let service = match &hook.target {
            WebhookTarget::Redeploy(service) => Some(service),
            WebhookTarget::Infra { .. } | WebhookTarget::Previews { .. } => None,
        };
        (hook.name.as_str(), &hook.progress, service)
    });
    let polled = webhooks.polled.iter().map(|polled| (POLLED_REPO_NAME, &polled.progress, None));

    let mut check = Check::new("pushes", "no repository has a failed last push");
    for (name, progress, service) in hooks.chain(polled) {
        for service in progress.projects.iter().flat_map(|projects| left_running(inputs.view.state, name, projects)) {
            let cause = format!("{service} is still deployed, but the repository of {name} no longer defines it");
            let fix = format!("orca rm {service}; or add it to the files again");
            let finding = warning(HealthCode::ServiceUndefined, format_args!("{name}/{service}"), cause, fix);
            check.findings.push(Finding { services: vec![service.clone()], ..finding });
        }

        let Some(last) = progress.last.as_ref().filter(|last| last.status == PushOutcome::Failed) else { continue };
        let cause = format!("the last push for {name} failed: {}", last.summary);
        let has_output = inputs.view.state.operations.pushes.values().any(|record| record.webhook == name);
        let fix = match has_output {
            true => format!("read its output: orca webhooks watch {name}; then correct the cause, and push again"),
            false => "correct the cause, and push again".to_owned(),
        };
        check.findings.push(Finding {
            services: service.into_iter().cloned().collect(),
            ..warning(HealthCode::PushFailed, name, cause, fix)
        });
    }
    Some(check)
}
