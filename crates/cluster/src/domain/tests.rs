use std::time::Duration;

use orca_model::certificate::{Account, CertificateFailure, CertificateUpdate, IssuedCertificate, Problem};
use orca_model::command::{Command, CommandResult, Refusal};
use orca_model::desired::{DesiredState, DesiredStateDelta};
use orca_model::domain::status::{DomainState, DomainStatus};
use orca_model::domain::{DnsCheck, DomainRefusal, DomainUpdate};
use orca_model::id::ServiceName;
use orca_model::rights::Rights;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Role, Scope, SealedValue};
use orca_model::spec::Service;
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use super::checks::DnsChecks;
use super::status::DomainStatuses;
use crate::apply::ownership::attached;
use crate::apply::put::dry_run;
use crate::apply::put::tests::put;
use crate::certificate;
use crate::inventory::Inventory;
use crate::limit::json_bytes;
use crate::plan::route;
use crate::testing;

const NOW: Timestamp = Timestamp(1_700_000_000_000);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const HOST: &str = "shop.customer.org";

struct Cluster {
    state: State,
}

impl Cluster {
    /// Has the service `app/web` at `app.saas.com`, and an account with Let's Encrypt.
    fn new() -> Cluster {
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        state.settings.acme_email = Some("ops@saas.com".to_owned());
        let directory = state.settings.acme_directory().to_owned();
        state.certificates.account = Some(Account { directory, email: String::new(), credentials: sealed() });

        let mut cluster = Cluster { state };
        cluster.deploy("app", "web", "domain = \"app.saas.com\"");
        cluster.issue("app.saas.com");
        cluster
    }

    fn apply(&mut self, command: Command) -> CommandResult {
        testing::apply(&mut self.state, NOW, command)
    }

    fn deploy(&mut self, project: &str, service: &str, keys: &str) {
        let result = self.apply(Command::PutServices(put(project, &service_text(service, keys))));
        assert!(matches!(result, CommandResult::Done { .. }), "{result:?}");
    }

    /// The refusal of a deploy by an admin.
    fn plan(&self, project: &str, service: &str, keys: &str, prune: bool) -> Option<String> {
        let put = orca_model::command::put::PutServices { prune, ..put(project, &service_text(service, keys)) };
        dry_run(&self.state, &put, &Rights::CLUSTER_ADMIN).err().map(|refusal| refusal.to_string())
    }

    fn add(&mut self, service: &str, host: &str, may_move: bool) -> Result<(), DomainRefusal> {
        let service: ServiceName = service.parse().unwrap();
        let hosts = [host.to_owned()].into();
        attached::check_hosts(&self.state, &service, &hosts, Role::Domains)?;

        match self.apply(Command::Domain(Box::new(DomainUpdate::Add { service, hosts, may_move }))) {
            CommandResult::Refused(Refusal::Domain(refusal)) => Err(*refusal),
            CommandResult::Refused(refusal) => panic!("{refusal}"),
            CommandResult::Done { .. } | CommandResult::Unchanged { .. } => Ok(()),
        }
    }

    fn record_check(&mut self, host: &str, result: DnsCheck) {
        self.apply(Command::Domain(Box::new(DomainUpdate::RecordCheck { host: host.to_owned(), result })));
    }

    fn add_reachable(&mut self, host: &str) {
        self.add("app/web", host, false).unwrap();
        self.record_check(host, DnsCheck::ReachesCluster);
    }

    fn update_certificate(&mut self, update: CertificateUpdate) {
        self.apply(Command::Certificate(Box::new(update)));
    }

    fn issue(&mut self, host: &str) {
        let issued = IssuedCertificate {
            chain: format!("{host}-----END CERTIFICATE-----\n{}", "intermediate".repeat(100)).into(),
            intermediates: None,
            key: sealed(),
            proxy_key: self.state.domains.contains_key(host).then(|| sealed().value),
            directory: self.state.settings.acme_directory().to_owned(),
            issuer: "E7".to_owned(),
            not_before: NOW,
            not_after: NOW + DAY * 90,
            renew_at: NOW + DAY * 60,
        };
        self.update_certificate(CertificateUpdate::Issue { host: host.to_owned(), issued });
    }

    fn fail(&mut self, host: &str, problem: Problem) {
        let failure = CertificateFailure { at: NOW, problem, detail: "detail".to_owned(), retry_at: None };
        self.update_certificate(CertificateUpdate::Fail { host: host.to_owned(), failure });
    }

    fn due(&self, at: Timestamp) -> Vec<String> {
        certificate::hosts_due_for_order(&self.state, at)
    }

    fn status(&self, host: &str) -> DomainStatus {
        let inventory = Inventory::new(NOW);
        let (host, domain) = self.state.domains.get_key_value(host).unwrap();
        let statuses = DomainStatuses::new(testing::view(&self.state, &inventory, NOW));
        statuses.of(host, domain, domain.services.first().unwrap())
    }

    fn desired_state(&self) -> DesiredState {
        let tables = route::tables(testing::view(&self.state, &Inventory::new(NOW), NOW));
        DesiredState { tables, ..DesiredState::default() }
    }
}

fn service_text(name: &str, keys: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\nport = 80\n{keys}\n")
}

fn sealed() -> SealedValue {
    let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
    SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value }
}

#[test]
fn a_host_is_ordered_only_after_it_reaches_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.add("app/web", HOST, false).unwrap();
    cluster.record_check(HOST, DnsCheck::OtherServer);

    let status = cluster.status(HOST);
    assert_eq!((status.state, cluster.due(NOW)), (DomainState::WaitingForDns, vec![]));
    assert_eq!((&*status.records[0].kind, &*status.records[0].value), ("CNAME", "app.saas.com"));

    cluster.record_check(HOST, DnsCheck::ReachesCluster);
    assert_eq!((cluster.status(HOST).state, cluster.due(NOW)), (DomainState::Ordering, vec![HOST.to_owned()]));

    cluster.issue(HOST);
    assert_eq!(cluster.status(HOST).state, DomainState::Active);
    // The customer may have left, so the renewal needs a new check.
    assert_eq!(cluster.due(NOW + DAY * 61), ["app.saas.com"]);
    let update = DomainUpdate::RecordCheck { host: HOST.to_owned(), result: DnsCheck::ReachesCluster };
    testing::apply(&mut cluster.state, NOW + DAY * 61, Command::Domain(Box::new(update)));
    assert_eq!(cluster.due(NOW + DAY * 61), ["app.saas.com", HOST]);
}

#[test]
fn a_host_that_needs_no_order_is_active_only_after_a_check() {
    let mut without_tls = Cluster::new();
    without_tls.deploy("app", "web", "domain = \"app.saas.com\"\ntls = \"off\"");

    let mut with_retained_certificate = Cluster::new();
    with_retained_certificate.add_reachable(HOST);
    with_retained_certificate.issue(HOST);
    let removal = DomainUpdate::Remove { service: "app/web".parse().unwrap(), hosts: [HOST.to_owned()].into() };
    with_retained_certificate.apply(Command::Domain(Box::new(removal)));

    for mut cluster in [without_tls, with_retained_certificate] {
        let mut checks = DnsChecks::default();
        cluster.add("app/web", HOST, false).unwrap();
        assert_eq!(cluster.status(HOST).state, DomainState::WaitingForDns);

        checks.handle_state(&cluster.state, NOW);
        assert_eq!(checks.poll_check(NOW).as_deref(), Some(HOST));
        cluster.record_check(HOST, DnsCheck::ReachesCluster);
        checks.handle_state(&cluster.state, NOW);
        checks.handle_end(HOST, NOW);
        assert_eq!(checks.poll_check(NOW + DAY), None);

        cluster.add("app/web", HOST, false).unwrap();
        assert_eq!(cluster.status(HOST).state, DomainState::Active);
        assert!(!cluster.due(NOW + DAY * 61).contains(&HOST.to_owned()), "the check does not permit a later order");

        cluster.record_check(HOST, DnsCheck::OtherServer);
        assert_eq!(cluster.status(HOST).state, DomainState::WaitingForDns);
    }
}

#[test]
fn a_host_with_a_staging_certificate_is_not_active() {
    let mut cluster = Cluster::new();
    cluster.state.settings.acme_directory = Some("https://acme-staging-v02.api.letsencrypt.org/directory".to_owned());
    cluster.add_reachable(HOST);
    cluster.issue(HOST);

    let status = cluster.status(HOST);
    assert_eq!((status.state, status.cause.unwrap().contains("staging")), (DomainState::Failed, true));
}

#[test]
fn a_rollback_does_not_abandon_an_attached_domain() {
    let mut cluster = Cluster::new();
    let service: ServiceName = "app/web".parse().unwrap();
    let current = cluster.state.services[&service].spec().clone();
    let unrouted = Service { routes: Default::default(), ..current.clone() };
    assert_eq!(attached::check_revision(&cluster.state, &service, &unrouted), Ok(()));

    cluster.add("app/web", HOST, false).unwrap();
    assert_eq!(attached::check_revision(&cluster.state, &service, &current), Ok(()));
    let refusal = DomainRefusal::WouldBeUnserved(service.clone());
    assert_eq!(attached::check_revision(&cluster.state, &service, &unrouted), Err(refusal.into()));
}

#[test]
fn a_failed_order_has_its_cause_and_records_no_event() {
    let mut cluster = Cluster::new();
    cluster.add_reachable(HOST);
    let event_count = cluster.state.events.len();

    cluster.fail(HOST, Problem::Caa);
    let status = cluster.status(HOST);
    assert_eq!((status.state, status.order_at.is_some()), (DomainState::Failed, true));
    assert!(status.cause.unwrap().contains("CAA"));
    assert_eq!(cluster.state.events.len(), event_count);

    // The customer has fixed the record, and the application adds the host again.
    cluster.add_reachable(HOST);
    assert_eq!(cluster.due(NOW), [HOST]);
}

#[test]
fn first_orders_stay_within_the_allowance_and_renewals_pass_them() {
    let mut cluster = Cluster::new();
    cluster.add_reachable("old.org");
    cluster.issue("old.org");
    for number in 0..260 {
        cluster.add_reachable(&format!("c{number:03}.org"));
    }

    let mut order_count = 0;
    while let Some(host) = cluster.due(NOW).into_iter().next() {
        cluster.update_certificate(CertificateUpdate::StartOrder { host: host.clone() });
        cluster.issue(&host);
        order_count += 1;
    }
    assert_eq!(order_count, 250);
    assert_eq!(certificate::deadline(&cluster.state, NOW), Some(NOW + Duration::from_secs(36)));
    assert_eq!(cluster.due(NOW + Duration::from_secs(36)), ["c250.org"]);
    assert_eq!(cluster.status("c259.org").order_at, Some(NOW + Duration::from_secs(360)));

    cluster.update_certificate(CertificateUpdate::RenewAt { host: "old.org".to_owned(), at: NOW });
    cluster.record_check("old.org", DnsCheck::ReachesCluster);
    assert_eq!(cluster.due(NOW), ["old.org"]);
    assert_eq!(cluster.due(NOW + DAY), ["old.org", "c250.org", "c251.org"], "one slot stays free");
}

#[test]
fn a_refusal_for_a_rate_limit_pauses_the_first_orders_of_any_ca() {
    let mut cluster = Cluster::new();
    cluster.add_reachable("a.org");
    cluster.add_reachable("b.org");
    cluster.fail("a.org", Problem::RateLimited);

    assert_eq!(cluster.due(NOW + Duration::from_secs(59)), [""; 0]);
    assert_eq!(cluster.due(NOW + Duration::from_secs(60)), ["b.org"]);
}

#[test]
fn a_customer_cannot_take_the_requests_of_anything_else() {
    let mut cluster = Cluster::new();
    cluster.state.settings.domain = Some("orca.saas.com".to_owned());
    cluster.deploy("app", "admin", "domains = [\"admin.saas.com\", \"*.staff.saas.com\"]");
    cluster.deploy("blog", "web", "domains = [\"blog.org\", \"*.blogs.org\"]");
    cluster.add("blog/web", "theirs.org", false).unwrap();

    let own = ["app.saas.com", "orca.saas.com", "admin.saas.com", "a.staff.saas.com"];
    for host in own.into_iter().chain(["blog.org", "www.blog.org", "a.b.blogs.org", "theirs.org"]) {
        assert_eq!(cluster.add("app/web", host, true), Err(DomainRefusal::Unavailable(host.to_owned())));
    }
    assert_eq!(cluster.add("app/web", "www.theirs.org", false), Ok(()), "an attached domain reserves no other name");

    cluster.deploy("other", "web", "routes = [\"/*\"]");
    assert_eq!(cluster.add("app/web", HOST, false), Err(DomainRefusal::CatchAll(HOST.to_owned())));
}

#[test]
fn a_deploy_neither_takes_nor_abandons_an_attached_domain() {
    let mut cluster = Cluster::new();
    cluster.deploy("app", "api", "domain = \"app.saas.com\"\nroutes = [\"/api/*\"]");
    cluster.add("app/web", HOST, false).unwrap();
    cluster.add("app/api", HOST, false).unwrap();
    cluster.state.settings.acme_email = None;

    for (project, service, keys, prune, cause) in [
        ("blog", "web", "domain = \"shop.customer.org\"", false, "is attached to app/"),
        ("blog", "web", "domain = \"*.customer.org\"", false, "is attached to app/"),
        ("app", "web", "", false, "without a route"),
        ("app", "renamed", "domain = \"new.saas.com\"", true, "without a route"),
        ("app", "api", "domain = \"api.saas.com\"", false, "the same path"),
    ] {
        let refusal = cluster.plan(project, service, keys, prune).unwrap_or_default();
        assert!(refusal.contains(cause), "{keys}: {refusal}");
    }
    assert_eq!(cluster.plan("app", "web", "domain = \"new.saas.com\"", false), None);
}

#[test]
fn a_host_moves_between_services_only_on_request() {
    let mut cluster = Cluster::new();
    cluster.deploy("app", "next", "domain = \"next.saas.com\"");
    cluster.add("app/web", HOST, false).unwrap();

    assert!(matches!(cluster.add("app/next", HOST, false), Err(DomainRefusal::SamePath { .. })));
    cluster.add("app/next", HOST, true).unwrap();
    assert_eq!(cluster.state.domains[HOST].services, ["app/next".parse().unwrap()].into());
}

#[test]
fn the_delta_for_one_more_domain_does_not_grow_with_their_number() {
    let bytes_with = |count: usize| {
        let mut cluster = Cluster::new();
        for number in 0..count {
            cluster.add_reachable(&format!("c{number}.org"));
            cluster.issue(&format!("c{number}.org"));
        }

        let mut before = cluster.desired_state();
        cluster.add_reachable(HOST);
        cluster.issue(HOST);
        let after = cluster.desired_state();
        assert_eq!(after.tables.domains.intermediates.len(), 1);

        let delta = DesiredStateDelta::between(&before, &after);
        let bytes = json_bytes(&delta);
        assert!(delta.apply_to(&mut before));
        assert_eq!(before, after);
        bytes
    };

    assert_eq!(bytes_with(2), bytes_with(200));
    assert!(bytes_with(2) < 600);
}

#[test]
fn checks_slow_down_with_the_age_of_a_domain_and_a_new_one_goes_first() {
    let mut cluster = Cluster::new();
    let mut checks = DnsChecks::default();
    cluster.add("app/web", "a.org", false).unwrap();

    for (age, interval) in [(Duration::ZERO, 5), (Duration::from_secs(3600), 180), (DAY, 900)] {
        checks.handle_state(&cluster.state, NOW + age);
        assert_eq!(checks.poll_check(NOW + age).as_deref(), Some("a.org"));
        assert_eq!(checks.poll_check(NOW + age), None);

        cluster.record_check("a.org", DnsCheck::Unresolved);
        checks.handle_end("a.org", NOW + age);
        assert_eq!(checks.poll_timeout(), Some(NOW + age + Duration::from_secs(interval)));
    }

    cluster.add("app/web", "b.org", false).unwrap();
    checks.handle_state(&cluster.state, NOW + DAY * 2);
    assert_eq!(checks.poll_check(NOW + DAY * 2).as_deref(), Some("b.org"));
}
