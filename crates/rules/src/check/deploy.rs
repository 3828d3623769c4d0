//! Validation of the deploy strategy and of placement constraints.

use std::time::Duration;

use orca_model::network::host_name::HOST_LENGTH_MAX;
use orca_model::spec::{AutoPromote, Deploy, Placement, Service, Strategy};

use super::{DURATION_MAX, KeyPath, LABELS_MAX, REPLICAS_MAX, ROUTE_KEYS, SpecValidator};

impl SpecValidator {
    pub(super) fn check_deploy(&mut self, service: &Service, deploy: &Deploy) {
        let Deploy {
            strategy,
            max_unavailable,
            max_surge,
            ready_timeout,
            min_healthy,
            port_wait,
            start_interval,
            drain_timeout,
            websocket_drain,
            hold,
            stop_grace,
            auto_promote,
        } = deploy;

        for (at, count) in [("deploy.max_unavailable", *max_unavailable), ("deploy.max_surge", *max_surge)] {
            if count > REPLICAS_MAX {
                self.push(at, format!("{count} is out of range: 0 to {REPLICAS_MAX}"));
            }
        }

        for (key, duration, min, max) in [
            ("deploy.ready_timeout_secs", *ready_timeout, Duration::from_secs(1), DURATION_MAX),
            ("deploy.min_healthy_secs", min_healthy.unwrap_or_default(), Duration::ZERO, DURATION_MAX),
            ("deploy.port_wait_secs", port_wait.unwrap_or_default(), Duration::ZERO, DURATION_MAX),
            ("deploy.start_interval_secs", start_interval.unwrap_or_default(), Duration::ZERO, DURATION_MAX),
            ("deploy.drain_timeout_secs", *drain_timeout, Duration::ZERO, DURATION_MAX),
            ("deploy.websocket_drain_secs", *websocket_drain, Duration::ZERO, DURATION_MAX),
            ("deploy.hold_secs", *hold, Duration::ZERO, Deploy::HOLD_MAX),
            ("deploy.stop_grace_secs", *stop_grace, Duration::ZERO, DURATION_MAX),
        ] {
            self.check_duration(KeyPath::of(key), duration, min, max);
        }

        if let Some(auto_promote) = auto_promote {
            self.check_auto_promote(auto_promote, *strategy);
        }
        if let Strategy::Canary { weight } = strategy {
            self.check_canary(service, *weight);
        }

        let replaces_one_by_one = match strategy {
            Strategy::Rolling | Strategy::Canary { .. } => true,
            Strategy::Recreate | Strategy::BlueGreen => false,
        };
        if replaces_one_by_one && *max_unavailable == 0 && *max_surge == 0 {
            self.add(
                "deploy.max_surge",
                "with `max_surge` and `max_unavailable` both 0, no replica could ever be replaced",
            )
            .with_hint("remove one of them: by default one new replica starts before an old one stops")
            .related_to(&["deploy.max_unavailable", "deploy.strategy"]);
        }

        self.check_exclusive_resources(service, *strategy);
    }

    fn check_auto_promote(&mut self, auto_promote: &AutoPromote, strategy: Strategy) {
        let AutoPromote { after, success_per_10_000 } = auto_promote;
        self.check_duration(
            KeyPath::of("deploy.auto_promote.after_secs"),
            *after,
            Duration::from_secs(1),
            DURATION_MAX,
        );

        if !(1..=10_000).contains(success_per_10_000) {
            let at = "deploy.auto_promote.success_rate";
            self.push(at, "the success rate must be greater than 0 and at most 100 percent".to_owned());
        }
        if !matches!(strategy, Strategy::Canary { .. }) {
            self.add("deploy.auto_promote", "`auto_promote` needs strategy \"canary\"")
                .with_hint("add `strategy = \"canary\"`, or remove this key")
                .related_to(&["deploy.strategy"]);
        }
    }

    fn check_canary(&mut self, service: &Service, weight: u8) {
        if !(1..=99).contains(&weight) {
            self.push("deploy.canary_weight", "the canary weight must be between 1 and 99 percent".to_owned());
        }
        if service.routes.is_empty() {
            self.add(
                "deploy.strategy",
                "a canary needs a share of the requests, but no requests are routed to this service",
            )
            .with_hint("give it a `domain` or `routes`, or use strategy \"rolling\"")
            .related_to(&ROUTE_KEYS);
        }
    }

    /// Checks that two replicas never run at the same time if they cannot share a volume or a port of the host.
    fn check_exclusive_resources(&mut self, service: &Service, strategy: Strategy) {
        if let Some(volume) = service.written_volumes().next() {
            if strategy != Strategy::Recreate {
                self.add(
                    "deploy.strategy",
                    format!("the old and the new replica cannot both use the volume `{volume}`"),
                )
                .with_hint("use strategy \"recreate\" (the default with volumes), or keep the data in another service")
                .related_to(&["volume"]);
            }

            // A volume with `shared = true` has no single writer. An autoscaled service does not use `replicas`.
            if let Some(volume) = service.single_writer_volume()
                && service.replicas > 1
                && service.autoscale.is_none()
            {
                self.add("replicas", format!("{} replicas cannot all use the volume `{volume}`", service.replicas))
                    .with_hint(
                        "use 1 replica, or set `shared = true` on the volume if they can write to it at the same time",
                    )
                    .related_to(&["volume"]);
            }
        } else if service.has_exclusive_resource() && strategy != Strategy::Recreate {
            // The service writes to no named volume, so the resource is its port.
            self.add("deploy.strategy", "the old and the new replica cannot both use the port on the host network")
                .with_hint("use strategy \"recreate\" (the default with `network = \"host\"` and a port)")
                .related_to(&["network", "port"]);
        }
    }

    pub(super) fn check_placement(&mut self, placement: &Placement) {
        let Placement { node, labels, spread, strategy: _ } = placement;
        if node.as_ref().is_some_and(|node| !is_label(node)) {
            self.push("placement.node", "this is not a valid node name".to_owned());
        }

        self.check_count("placement.labels", labels.len(), LABELS_MAX, "labels");
        for (key, value) in labels.iter().take(LABELS_MAX) {
            if !is_label(key) || !is_label(value) {
                self.add_at(
                    KeyPath::of("placement.labels").key(key.clone()),
                    format!("`{key}` = `{value}` is not a valid label"),
                )
                .with_hint("use 1 to 253 letters, digits, `.`, `_`, `/` and `-`");
            }
        }

        if spread.as_ref().is_some_and(|label| !is_label(label)) {
            self.push("placement.spread", "this is not a valid label name".to_owned());
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a label; write KEY=VALUE, each with 1 to 253 letters, digits, `.`, `_`, `/`, `-`")]
pub struct NodeLabelError(String);

/// Parses a node label, `KEY=VALUE`, in the form that `placement.labels` can select.
pub fn node_label(text: &str) -> Result<(String, String), NodeLabelError> {
    match text.split_once('=') {
        Some((key, value)) if is_label(key) && is_label(value) => Ok((key.to_owned(), value.to_owned())),
        _ => Err(NodeLabelError(text.to_owned())),
    }
}

/// Whether this is valid as the name of a node, or as the key or value of its label.
fn is_label(text: &str) -> bool {
    (1..=HOST_LENGTH_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '/' | '-'))
}
