//! Measures the number and size of objects in a cluster, and checks them against the limits in [`orca_model::limit`].
//! The log, its snapshots and the message that carries a node's desired state are bounded. A request that would exceed
//! a limit is refused immediately; otherwise a desired state could later be too large to send.
//!
//! Each log entry carries the limits that apply to it ([`Limited`](orca_model::command::Command::Limited)), so an entry
//! written under other limits, or none, always replays with the same result. Usage that already exceeds a limit is kept
//! and may decrease.

mod desired;
mod expanded;

use std::io;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::limit::{Limit, LimitExcess, Limits};
use orca_model::secret::{Scope, SecretName};
use orca_model::state::State;
use serde::Serialize;

pub use self::desired::ServiceSizes;
use self::desired::desired_state_bytes;
pub use self::expanded::check_expanded_sizes;

/// The current usage of the limited resources.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    pub projects: u64,
    pub services: u64,
    pub tokens: u64,
    /// The count and total bytes for each scope.
    pub secrets: SortedMap<Scope, (u64, u64)>,
    /// See [`Limits::desired_state_bytes`].
    pub desired_state_bytes: u64,
}

impl Usage {
    pub fn of(state: &State) -> Usage {
        let desired_state_bytes = desired_state_bytes(state, &mut ServiceSizes::default());
        Usage { desired_state_bytes, ..Usage::without_desired_states(state) }
    }

    fn without_desired_states(state: &State) -> Usage {
        let mut usage =
            Usage { services: state.services.len() as u64, tokens: state.tokens.len() as u64, ..Usage::default() };
        for (name, record) in &state.secrets {
            let (count, bytes) = usage.secrets.entry(name.scope()).or_default();
            *count += 1;
            *bytes += record.value.value.bytes.0.len() as u64;
        }
        let service_projects = state.services.keys().map(|name| &name.project);
        let projects: SortedSet<&Label> =
            service_projects.chain(state.secrets.keys().filter_map(SecretName::project)).collect();
        usage.projects = projects.len() as u64;
        usage
    }

    fn all_secrets(&self) -> (u64, u64) {
        self.secrets
            .values()
            .fold((0, 0), |(count, bytes), (scope_count, scope_bytes)| (count + scope_count, bytes + scope_bytes))
    }

    /// The first limit that this usage exceeds by more than `before` did.
    fn excess(&self, limits: &Limits, before: &Usage) -> Option<LimitExcess> {
        let &Limits {
            projects,
            services,
            tokens,
            secrets,
            secret_bytes,
            scope_secrets,
            scope_secret_bytes,
            desired_state_bytes,
        } = limits;

        let mut first_excess = None;
        let mut check_limit = |kind: Limit, limit: u64, requested: u64, previous: u64| {
            if requested > limit && requested > previous && first_excess.is_none() {
                first_excess = Some(LimitExcess { kind, limit, requested });
            }
        };

        check_limit(Limit::Projects, projects, self.projects, before.projects);
        check_limit(Limit::Services, services, self.services, before.services);
        check_limit(Limit::Tokens, tokens, self.tokens, before.tokens);
        for (scope, (count, bytes)) in &self.secrets {
            let (count_before, bytes_before) = before.secrets.get(scope).copied().unwrap_or_default();
            check_limit(Limit::ScopeSecrets(scope.clone()), scope_secrets, *count, count_before);
            check_limit(Limit::ScopeSecretBytes(scope.clone()), scope_secret_bytes, *bytes, bytes_before);
        }

        let (count, bytes) = self.all_secrets();
        let (count_before, bytes_before) = before.all_secrets();
        check_limit(Limit::Secrets, secrets, count, count_before);
        check_limit(Limit::SecretBytes, secret_bytes, bytes, bytes_before);
        check_limit(
            Limit::DesiredStateBytes,
            desired_state_bytes,
            self.desired_state_bytes,
            before.desired_state_bytes,
        );
        first_excess
    }
}

/// The serialized length of a value, computed without building the text.
pub fn json_bytes(value: &impl Serialize) -> u64 {
    struct ByteCounter(u64);
    impl io::Write for ByteCounter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len() as u64;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut count = ByteCounter(0);
    serde_json::to_writer(&mut count, value).expect("our types have string keys and no fallible serialisers");
    count.0
}

/// Checks the change from `before` to `after`. Usage that exceeds its limit must not have grown.
pub(crate) fn check(limits: &Limits, before: &State, after: &State) -> Result<(), LimitExcess> {
    // Most commands add no service, secret or token.
    let may_have_grown = !after.services.has_names_of(&before.services)
        || !after.secrets.is_shared_with(&before.secrets)
        || after.tokens.len() > before.tokens.len();
    if may_have_grown {
        check_usage(limits, before, after, Usage::without_desired_states)?;
    }
    check_desired_state(limits, before, after, &mut ServiceSizes::default())
}

/// Like [`check`], for the size of a desired state only. It is measured only if it is limited, because that serializes
/// every service that `sizes` lacks.
pub(crate) fn check_desired_state(
    limits: &Limits,
    before: &State,
    after: &State,
    sizes: &mut ServiceSizes,
) -> Result<(), LimitExcess> {
    if limits.desired_state_bytes == u64::MAX {
        return Ok(());
    }
    check_usage(limits, before, after, |state| Usage {
        desired_state_bytes: desired_state_bytes(state, sizes),
        ..Usage::default()
    })
}

fn check_usage(
    limits: &Limits,
    before: &State,
    after: &State,
    mut measure: impl FnMut(&State) -> Usage,
) -> Result<(), LimitExcess> {
    let usage_after = measure(after);
    if usage_after.excess(limits, &Usage::default()).is_none() {
        return Ok(());
    }
    usage_after.excess(limits, &measure(before)).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use orca_model::command::put::PutServices;
    use orca_model::command::{Command, CommandResult, Entry, NewNode, Refusal};
    use orca_model::desired::DesiredPhase;
    use orca_model::event::Actor;
    use orca_model::id::{NodeId, Revision, ServiceName};
    use orca_model::limit::ENVELOPE_BYTES;
    use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
    use orca_model::rights::Rights;
    use orca_model::secret::{
        Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealedValue, SealingPublicKey, TokenId,
    };
    use orca_model::state::{Role, Token};
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;
    use crate::apply::put::dry_run_with_limits;
    use crate::apply::put::tests::put;
    use crate::leader::{Leader, LeaderAction};

    const NODE: NodeId = NodeId(1);

    fn label(text: &str) -> Label {
        Label::new(text).unwrap()
    }

    fn data_key(scope: Scope) -> SealedDataKey {
        let key = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
        SealedDataKey { id: DataKeyId { scope, version: 1 }, root: 1, created: Timestamp(1), key }
    }

    fn secret(name: &str, version: u32, length: usize) -> Command {
        let name: SecretName = name.parse().unwrap();
        let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![0; length]) };
        let value = SealedValue { key: DataKeyId { scope: name.scope(), version: 1 }, version, value };
        Command::SetSecret { name, version, value }
    }

    /// A single node on which all changes take effect immediately, to test the size bounds of a desired state.
    struct Fixture {
        state: State,
        index: u64,
        limits: Limits,
        sizes: ServiceSizes,
    }

    impl Fixture {
        fn new(limits: Limits) -> Fixture {
            let mut fixture = Fixture { state: State::default(), index: 0, limits, sizes: ServiceSizes::default() };
            let sealing_key = SealingPublicKey(OpaqueBytes(vec![]));
            let node = NewNode::server("one", "one:1", sealing_key);
            fixture.apply(Command::Admit(node)).unwrap();
            for scope in [Scope::Global, Scope::Project(label("shop")), Scope::Project(label("blog"))] {
                fixture.apply(Command::NewDataKey { key: data_key(scope), rotates: false }).unwrap();
            }
            fixture
        }

        fn apply(&mut self, command: Command) -> Result<(), Refusal> {
            self.index += 1;
            let command = self.limits.wrap_command(command);
            let entry = Entry { at: Timestamp(self.index), actor: Actor::Orca, source: None, command };
            let before = self.state.clone();
            match self.state.apply(self.index, entry) {
                CommandResult::Done { .. } | CommandResult::Unchanged { .. } => {
                    let cached = desired_state_bytes(&self.state, &mut self.sizes);
                    assert_eq!(cached, Usage::of(&self.state).desired_state_bytes, "a cached size is outdated");
                    Ok(())
                }
                CommandResult::Refused(refusal) => {
                    assert!(self.state == before, "a refused command changed something");
                    Err(refusal)
                }
            }
        }

        fn assert_exceeds(&mut self, command: Command, limit: &Limit) {
            match self.apply(command) {
                Err(Refusal::LimitExceeded(excess)) => assert_eq!(excess.kind, *limit, "{excess}"),
                other => panic!("{other:?}"),
            }
        }

        /// Runs until the state converges. Every intermediate desired state must fit the bound computed before it was
        /// sent.
        fn settle(&mut self) -> u64 {
            let mut now = Timestamp(1_000_000 * (self.index + 1));
            let mut leader =
                Leader::new(self.index, Arc::new(self.state.clone()), now, crate::plan::cause::debug_explanation);
            let mut report = NodeReport::default();
            let mut longest = 0;

            for _ in 0..2_000 {
                now = now + Duration::from_millis(500);
                report.at = now;
                leader.handle_report(NODE, report.clone(), now);
                leader.handle_timeout(now);
                while let Some(action) = leader.poll_action() {
                    match action {
                        LeaderAction::Propose(command) => {
                            self.apply(command).unwrap();
                            leader.handle_state(Arc::new(self.state.clone()), now);
                            leader.handle_proposed(now);
                        }
                        LeaderAction::SendDesiredState(_, desired) => {
                            let bound = Usage::of(&self.state).desired_state_bytes + ENVELOPE_BYTES;
                            let length = json_bytes(&desired);
                            assert!(length <= bound, "{length} bytes exceed the bound of {bound}");
                            longest = length.max(longest);
                            report = node_report(&desired, now);
                        }
                    }
                }
            }
            assert!(self.state.services.values().all(|deployed| deployed.rollout.is_none()), "it does not settle");
            longest
        }
    }

    fn node_report(desired: &orca_model::desired::DesiredState, now: Timestamp) -> NodeReport {
        let replicas = desired.replicas.iter().map(|(id, replica)| {
            let report = ReplicaReport {
                address: Some("[2001:db8:1111:2222:3333:4444:5555:6666]:65535".parse().unwrap()),
                digest: Some(format!("sha256:{}", "a".repeat(64))),
                ready_after_ms: Some(1),
                ..ReplicaReport::minimal(
                    replica.service.clone(),
                    replica.revision,
                    if replica.phase == DesiredPhase::Run { Phase::Ready } else { Phase::Gone },
                    now,
                )
            };
            (*id, Arc::new(report))
        });
        let acknowledged = (desired.tables.number, desired.tables.generation);
        NodeReport { at: now, replicas: replicas.collect(), acknowledged, ..NodeReport::default() }
    }

    const SHOP: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 8080\nreplicas = 7\n\
        domain = \"shop.test\"\nroutes = [\"/*\", \"/api/*\"]\n\
        [service.env]\nTEXT = \"quoted \\\" \\\\ and \\u0001 and ü\"\nKEY = \"${secrets.KEY}\"\n\
        [[service]]\nname = \"db\"\nimage = \"db:1\"\n[[service.volume]]\nname = \"data\"\npath = \"/data\"\n";

    #[test]
    #[ignore = "full tier"]
    fn a_desired_state_never_exceeds_its_computed_bound() {
        let mut fixture = Fixture::new(Limits::CURRENT);
        fixture.apply(secret("KEY", 1, 10)).unwrap();
        fixture.apply(Command::PutServices(put("shop", SHOP))).unwrap();
        let first = fixture.settle();
        let bound = Usage::of(&fixture.state).desired_state_bytes;
        assert!(first * 3 / 2 > bound, "the bound of {bound} is far too high for {first} bytes");

        // Covers a secret that resolves to a longer name, new replicas with a longer specification, a scale-down, and a
        // rollback.
        fixture.apply(secret("shop/KEY", 1, 10)).unwrap();
        let longer = SHOP.replace("web:1", &format!("web:{}", "2".repeat(100))).replace("/api/*", "/another/*");
        fixture.apply(Command::PutServices(put("shop", &longer))).unwrap();
        fixture.settle();
        let web: ServiceName = "shop/web".parse().unwrap();

        for replicas in [1, 9] {
            fixture.apply(Command::Scale { service: web.clone(), replicas }).unwrap();
            fixture.settle();
        }

        fixture.apply(Command::Restart { service: web.clone(), pull: true }).unwrap();
        fixture.settle();
        fixture.apply(Command::Rollback { service: web, to: Some(Revision(1)), if_generation: None }).unwrap();
        fixture.settle();
    }

    fn create_token(name: &str) -> Command {
        let id: TokenId = format!("{name}aaaaaaa").parse().unwrap();
        let token = Token {
            name: name.to_owned(),
            hash: orca_model::secret::TokenHash(OpaqueBytes(vec![])),
            role: Role::Viewer,
            projects: None,
            created: Timestamp(1),
            expires: None,
        };
        Command::CreateToken { id, token }
    }

    fn one_service(project: &str) -> PutServices {
        put(project, "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")
    }

    #[test]
    fn usage_at_a_limit_may_shrink_but_not_grow() {
        let unlimited = Limits::default();
        let scope = Scope::Project(label("shop"));

        let mut fixture = Fixture::new(Limits { tokens: 1, ..unlimited });
        fixture.apply(create_token("a")).unwrap();
        fixture.assert_exceeds(create_token("b"), &Limit::Tokens);

        let mut fixture = Fixture::new(Limits { projects: 2, services: 2, ..unlimited });
        fixture.apply(secret("shop/A", 1, 1)).unwrap();
        fixture.apply(Command::PutServices(one_service("blog"))).unwrap();
        fixture.apply(Command::PutServices(one_service("shop"))).unwrap();
        fixture.assert_exceeds(Command::PutServices(one_service("wiki")), &Limit::Projects);
        let second_service = put("blog", "[[service]]\nname = \"api\"\nimage = \"web:1\"\n");
        fixture.assert_exceeds(Command::PutServices(second_service), &Limit::Services);

        let mut fixture = Fixture::new(Limits {
            secrets: 3,
            scope_secrets: 2,
            secret_bytes: 300,
            scope_secret_bytes: 200,
            ..unlimited
        });
        fixture.apply(secret("shop/A", 1, 100)).unwrap();
        fixture.assert_exceeds(secret("shop/B", 1, 101), &Limit::ScopeSecretBytes(scope.clone()));
        fixture.apply(secret("shop/B", 1, 100)).unwrap();
        fixture.assert_exceeds(secret("shop/C", 1, 0), &Limit::ScopeSecrets(scope));
        fixture.assert_exceeds(secret("blog/A", 1, 101), &Limit::SecretBytes);
        fixture.apply(secret("blog/A", 1, 100)).unwrap();
        fixture.assert_exceeds(secret("A", 1, 0), &Limit::Secrets);
        // As after an upgrade to a version that allows less.
        fixture.limits = Limits { secrets: 1, scope_secrets: 1, secret_bytes: 1, scope_secret_bytes: 1, ..unlimited };
        fixture.apply(secret("shop/A", 2, 100)).unwrap();
        fixture.apply(secret("shop/A", 3, 50)).unwrap();
        fixture.apply(Command::PutServices(one_service("blog"))).unwrap();
        assert!(fixture.apply(secret("shop/A", 4, 51)).is_err());
        fixture.apply(Command::RemoveSecret { name: "shop/A".parse().unwrap(), if_unused: false }).unwrap();
    }

    fn large_service(replicas: u32) -> String {
        let values: String = (0..30).map(|at| format!("V{at} = \"{}\"\n", "x".repeat(4_000))).collect();
        format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\nreplicas = {replicas}\n[service.env]\n{values}")
    }

    #[test]
    fn an_oversized_service_is_refused_by_plan_and_deploy_with_a_hint() {
        let mut fixture = Fixture::new(Limits::CURRENT);
        let large = put("shop", &large_service(100));
        let Err(planned) = dry_run_with_limits(&fixture.state, &large, &Rights::CLUSTER_ADMIN, &Limits::CURRENT) else {
            panic!("it is accepted")
        };
        fixture.assert_exceeds(Command::PutServices(large), &Limit::DesiredStateBytes);

        let expected = "use fewer replicas, smaller environments and commands, or fewer routes and domains";
        assert!(planned.to_string().contains(expected) && planned.to_string().contains("8Mi"), "{planned}");
        fixture.apply(Command::PutServices(put("shop", &large_service(10)))).unwrap();
        let service: ServiceName = "shop/web".parse().unwrap();
        fixture.assert_exceeds(Command::Scale { service, replicas: 100 }, &Limit::DesiredStateBytes);
    }

    #[test]
    fn secrets_of_the_greatest_length_are_refused_before_they_fill_a_desired_state() {
        let mut fixture = Fixture::new(Limits::CURRENT);
        let mut accepted = 0;
        let refused = loop {
            match fixture.apply(secret(&format!("shop/S{accepted}"), 1, 64 << 10)) {
                Ok(()) => accepted += 1,
                Err(refusal) => break refusal,
            }
        };
        assert_eq!(accepted, 32);
        assert_eq!(
            refused.to_string(),
            "the secrets of project shop would take 2112 KiB in total, and the limit is 2Mi; remove some with `orca \
             secrets rm`, and keep large files in a volume"
        );
    }

    #[test]
    fn an_entry_without_limits_is_not_limited() {
        let text = r#"{"at":1,"actor":"orca","source":null,"command":{"limited":{"limits":{"tokens":1},"command":
            {"announce":[]}}}}"#;
        let entry: Entry = serde_json::from_str(text).unwrap();
        let Command::Limited { limits, .. } = &entry.command else { panic!("{entry:?}") };
        assert_eq!(*limits, Limits { tokens: 1, ..Limits::default() });

        let mut fixture = Fixture::new(Limits::default());
        let Command::SetSecret { name, version, value } = secret("shop/A", 1, 8 << 20) else { unreachable!() };
        let entry = Entry {
            at: Timestamp(1),
            actor: Actor::Orca,
            source: None,
            command: Command::SetSecret { name, version, value },
        };
        assert!(matches!(fixture.state.apply(99, entry), CommandResult::Done { .. }));
    }
}
