//! Git pushes that were not deployed.

use orca_model::diagnosis::health::HealthFinding;
use orca_model::webhook::{POLLED_REPO_NAME, PushOutcome, WebhookTarget};

use super::check::{Check, Inputs, warning};

pub(super) fn check(inputs: &Inputs<'_>) -> Option<Check> {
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
        let Some(last) = progress.last.as_ref().filter(|last| last.status == PushOutcome::Failed) else { continue };
        let cause = format!("the last push for {name} failed: {}", last.summary);
        check.findings.push(HealthFinding {
            services: service.into_iter().cloned().collect(),
            ..warning("push-failed", name, cause, "correct the cause, and push again".to_owned())
        });
    }
    Some(check)
}
