//! The certificates and rules that all workers share. Most table updates only change the ready replicas of one service,
//! so everything whose inputs are unchanged is carried over from the previous tables.

use std::collections::HashMap;
use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::route::{RouteKey, Tables};
use orca_model::secret::SecretName;
use orca_model::spec::edge::Tls;

use crate::config::DecryptedSecrets;
use crate::proxy::middleware::rules::{RuleCompiler, Rules};
use crate::proxy::tls::certificate::Certificates;
use crate::proxy::tls::handshake::PROVIDER;

/// The result of compiling one set of tables, and its inputs.
#[derive(Default)]
pub struct CompiledTables {
    tables: Arc<Tables>,
    secrets: Arc<DecryptedSecrets>,
    /// `None` if TLS is not served.
    pub certificates: Option<Arc<Certificates>>,
    pub rules: Arc<HashMap<ServiceName, Arc<Rules>>>,
}

impl CompiledTables {
    /// Compiles new tables, and reuses the parts of `self` whose inputs are unchanged.
    pub fn next(
        &self,
        tables: Arc<Tables>,
        secrets: Arc<DecryptedSecrets>,
        compiler: &RuleCompiler,
        serves_tls: bool,
    ) -> CompiledTables {
        let has_same_secrets = Arc::ptr_eq(&self.secrets, &secrets)
            || (self.secrets.keys == secrets.keys && self.secrets.secrets == secrets.secrets);
        let certificates = serves_tls.then(|| match &self.certificates {
            Some(before) if has_same_secrets && has_same_certificates(&self.tables, &tables) => Arc::clone(before),
            before => Arc::new(Certificates::new(&tables, &secrets, before.as_deref(), &PROVIDER)),
        });

        let mut rules = HashMap::with_capacity(self.rules.len());
        let mut changed_services = Tables::default();
        for (name, upstream) in &tables.services {
            if !has_same_secrets || self.tables.services.get(name) != Some(upstream) {
                changed_services.services.insert(name.clone(), Arc::clone(upstream));
            } else if let Some(before) = self.rules.get(name) {
                rules.insert(name.clone(), Arc::clone(before));
            }
        }
        rules.extend(compiler.compile(&changed_services, &secrets));

        CompiledTables { tables, secrets, certificates, rules: Arc::new(rules) }
    }
}

fn has_same_certificates(before: &Tables, after: &Tables) -> bool {
    // Checking the services first is much cheaper than finding the service of every route.
    before.certificates == after.certificates
        && before.domains.certificates == after.domains.certificates
        && (!(has_custom_certificate(before) || has_custom_certificate(after))
            || custom_certificates(before).eq(custom_certificates(after)))
}

fn has_custom_certificate(tables: &Tables) -> bool {
    tables.services.values().any(|upstream| matches!(upstream.edge.tls, Tls::Custom { .. }))
}

/// The routes of services that supply their own certificate, with the settings that determine it.
fn custom_certificates(tables: &Tables) -> impl Iterator<Item = (&RouteKey, &Tls, &SortedMap<String, SecretName>)> {
    tables.routes.iter().filter_map(|(route, name)| {
        let upstream = tables.services.get(name)?;
        matches!(upstream.edge.tls, Tls::Custom { .. }).then_some((route, &upstream.edge.tls, &upstream.secrets))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use orca_model::certificate::KeyName;
    use orca_model::id::Label;
    use orca_model::route::{NoBackendReason, Upstream};
    use zeroize::Zeroizing;

    use super::*;

    fn name(service: &str) -> ServiceName {
        ServiceName::new(Label::new("shop").unwrap(), Label::new(service).unwrap())
    }

    pub fn empty_upstream() -> Upstream {
        let upstream = serde_json::json!({
            "backends": [],
            "absence": NoBackendReason::Starting,
            "response_timeout": { "secs": 60, "nanos": 0 },
            "module": false,
        });
        serde_json::from_value(upstream).unwrap()
    }

    /// Two services with rules.
    fn tables() -> Tables {
        let mut upstream = empty_upstream();
        upstream.edge.compress = true;
        let services = ["web", "api"].map(|service| (name(service), Arc::new(upstream.clone())));
        Tables { services: SortedMap::from(services), ..Tables::default() }
    }

    fn change(tables: &mut Tables, service: &str, change: impl FnOnce(&mut Upstream)) {
        change(Arc::make_mut(tables.services.get_mut(&name(service)).unwrap()));
    }

    /// Compiles `tables()` and then `after`. Returns the second result and the names of the parts that it reuses.
    fn update(after: Tables, secrets: DecryptedSecrets) -> (CompiledTables, Vec<&'static str>) {
        let compiler = RuleCompiler::new(&crate::Limits::default());
        let before = CompiledTables::default().next(Arc::new(tables()), Arc::default(), &compiler, true);
        let after = before.next(Arc::new(after), Arc::new(secrets), &compiler, true);

        let mut reused = Vec::new();
        if Arc::ptr_eq(before.certificates.as_ref().unwrap(), after.certificates.as_ref().unwrap()) {
            reused.push("certificates");
        }
        for service in ["web", "api"] {
            if after.rules.get(&name(service)).is_some_and(|rules| Arc::ptr_eq(rules, &before.rules[&name(service)])) {
                reused.push(service);
            }
        }
        (after, reused)
    }

    #[test]
    fn a_readiness_change_recompiles_only_its_service() {
        let mut after = tables();
        change(&mut after, "web", |upstream| upstream.no_backend_reason = NoBackendReason::Failing);
        let (compiled, reused) = update(after, DecryptedSecrets::default());
        assert_eq!(reused, ["certificates", "api"]);
        assert_eq!(compiled.rules.len(), 2);
    }

    #[test]
    fn a_new_certificate_keeps_the_rules() {
        let mut after = tables();
        after.certificates.chains.insert("a.test".to_owned(), String::new());
        assert_eq!(update(after, DecryptedSecrets::default()).1, ["web", "api"]);
    }

    #[test]
    fn a_new_key_recompiles_everything() {
        let mut secrets = DecryptedSecrets::default();
        secrets.keys.insert(KeyName::Edge, Zeroizing::new(vec![7; 32]));
        assert!(update(tables(), secrets).1.is_empty());
    }

    #[test]
    fn removed_rules_are_not_carried_over() {
        let mut after = tables();
        change(&mut after, "web", |upstream| upstream.edge.compress = false);
        after.services.remove(&name("api"));
        assert!(update(after, DecryptedSecrets::default()).0.rules.is_empty());
    }
}
