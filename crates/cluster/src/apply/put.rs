//! Checks a project's services against the cluster and stores them. `orca deploy` proposes this command, and `orca
//! plan` shows its effect without proposing it. All conflicts are reported together, so that the CLI can show each at
//! its position in the file.

use std::collections::{BTreeMap, BTreeSet};

use orca_model::certificate::Untrusted;
use orca_model::command::put::{PutOutcome, PutServices, ServiceOutcome};
use orca_model::command::{Command, Detail, Refusal, WILDCARD_HINT};
use orca_model::event::EventKind;
use orca_model::id::{Label, NodeId, Revision, ServiceName};
use orca_model::limit::Limits;
use orca_model::spec::change::{Effect, change};
use orca_model::spec::check::{KeyPath, Kind as Mistake, ValidationError};
use orca_model::spec::edge::Tls;
use orca_model::spec::image::short_digest;
use orca_model::spec::size::TooLong;
use orca_model::spec::template::{Template, argument_secrets};
use orca_model::spec::{
    Allowance, Check, Exposure, Host, Project, Service, Settings, Source, Volume, VolumeSource, change, size,
};
use orca_model::state::{Deployed, Direction, Removal, RevisionRecord, State};
use orca_model::version::ClusterVersion;

use super::service::{busy, next_revision};
use super::{Change, host};
use crate::attempts;
use crate::limit::ServiceSizes;
use crate::plan::certificate;

/// The scope of the caller's permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerScope {
    Cluster,
    /// One project only. The caller cannot claim hosts of other projects.
    Project,
}

/// The rule set used to check services for conflicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// The rules of the first version. A log entry must always be accepted or refused as it originally was.
    First,
    /// All rules of this version, checked before a proposal.
    Today,
}

/// Computes the effect of `put` on this state.
pub fn preview(state: &State, put: &PutServices, reach: CallerScope) -> Result<PutOutcome, Refusal> {
    let outcome = preview_by(Rules::Today, state, put, reach)?;
    Ok(PutOutcome { untrusted: untrusted(state, put.settings.as_deref(), Some(put)), ..outcome })
}

fn preview_by(rules: Rules, state: &State, put: &PutServices, reach: CallerScope) -> Result<PutOutcome, Refusal> {
    if let Some(planned) = put.if_generation
        && planned != state.generation
    {
        return Err(Refusal::Moved { planned, now: state.generation });
    }
    let mut unfit = unfit(rules, state, put, reach);
    match unfit.len() {
        0 => {}
        1 => return Err(unfit.remove(0)),
        _ => return Err(Refusal::Several(unfit)),
    }
    let settings = put.settings.as_ref().map(|settings| change::settings(&state.settings, settings));
    let mut outcome = PutOutcome { settings: settings.unwrap_or_default(), ..PutOutcome::default() };
    if let Some(settings) = &put.settings {
        outcome.taken_away = taken_away(state, settings, Some(put));
    }
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        outcome.services.insert(name.clone(), preview_service(state, put, &name, spec)?);
    }
    for (name, deployed) in &state.services {
        let listed = name.project != put.project || put.services.contains_key(&name.service);
        if listed || deployed.removal.is_some() {
            continue;
        }
        if put.prune {
            outcome.services.insert(name.clone(), ServiceOutcome::Removed);
        } else {
            outcome.unlisted.insert(name.clone());
        }
    }
    Ok(outcome)
}

/// Returns all conflicts with the cluster, so that they can be reported together.
fn unfit(rules: Rules, state: &State, put: &PutServices, reach: CallerScope) -> Vec<Refusal> {
    let mut unfit = Vec::new();
    let mut missing = Vec::new();
    // Computed once, because a scan per service would be slow with hundreds of services.
    let claimed = state.claimed_routes();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        let secrets = match rules {
            Rules::First => spec.secrets_at_first(),
            Rules::Today => spec.secrets().into_iter().chain(spec.build_secrets()).collect(),
        };
        for secret in secrets {
            if state.secret(&put.project, secret).is_none() {
                missing.push((name.clone(), secret.to_owned()));
            }
        }
        let length = |secret: &str| state.secret(&put.project, secret).map_or(0, |(_, record)| record.value.length());
        if rules == Rules::Today
            && let Some(too_long) = size::too_long(spec, length)
        {
            unfit.push(Refusal::TooLong { service: name.clone(), too_long });
        }
        for route in &spec.routes {
            // A service that this put changes or removes may release the route.
            if let Some(owner) = claimed.owner(route, &name)
                && !gives_up(put, owner)
            {
                let (service, owner) = (name.clone(), owner.clone());
                unfit.push(Refusal::RouteTaken { service, route: route.clone(), owner });
            }
        }
        for port in spec.expose.keys() {
            if let Some(owner) = state.exposes(*port, &name)
                && !gives_up(put, owner)
            {
                unfit.push(Refusal::PortTaken { service: name.clone(), port: *port, owner: owner.clone() });
            }
        }
        if rules == Rules::Today {
            let uncertified = uncertified(state, put, &name, spec).into_iter();
            unfit.extend(uncertified.map(|host| Refusal::NoCertificate { service: name.clone(), host }));
        }
        if reach == CallerScope::Project
            && let Err(taken) = host::check(state, &name, spec)
        {
            unfit.push(taken);
        }
        for needs in &spec.depends_on {
            let other = ServiceName::new(put.project.clone(), needs.clone());
            if !put.services.contains_key(needs) && (put.prune || !state.services.contains_key(&other)) {
                unfit.push(Refusal::NoDependency { service: name.clone(), needs: needs.clone() });
            }
        }
    }
    if !missing.is_empty() {
        unfit.push(Refusal::SecretsMissing { missing });
    }
    unfit
}

/// The individual conflicts, if a put was refused because of conflicts.
pub fn conflicts_of(refusal: &Refusal) -> &[Refusal] {
    match refusal {
        Refusal::Several(all) => all,
        Refusal::RouteTaken { .. }
        | Refusal::PortTaken { .. }
        | Refusal::HostTaken { .. }
        | Refusal::HostOfCluster { .. }
        | Refusal::HostForbidden { .. }
        | Refusal::NoDependency { .. }
        | Refusal::TooLong { .. }
        | Refusal::NoCertificate { .. }
        | Refusal::SecretsMissing { .. } => std::slice::from_ref(refusal),
        Refusal::NoService(_)
        | Refusal::NoRevision { .. }
        | Refusal::NothingBefore(_)
        | Refusal::NoSecret(_)
        | Refusal::SecretInUse { .. }
        | Refusal::NoToken(_)
        | Refusal::NoNode(_)
        | Refusal::NodeNameTaken { .. }
        | Refusal::JoinTokenUsed { .. }
        | Refusal::JoinTokenExpired
        | Refusal::LastServer(_)
        | Refusal::Moved { .. }
        | Refusal::Busy { .. }
        | Refusal::CannotScale { .. }
        | Refusal::CannotRun { .. }
        | Refusal::Removing(_)
        | Refusal::NothingToPromote(_)
        | Refusal::SecretMoved { .. }
        | Refusal::NoDataKey(_)
        | Refusal::DataKeyTaken(_)
        | Refusal::NoOrder { .. }
        | Refusal::Founded
        | Refusal::TooMuch(_)
        | Refusal::LastAdmin
        | Refusal::NoWebhook(_)
        | Refusal::WebhookTaken(_)
        | Refusal::Volume(_)
        | Refusal::TooManyWebhooks
        | Refusal::Preview(_) => &[],
    }
}

/// Converts refusals to validation errors of their services, so that they can be located in the files.
pub fn faults(project: &Project, refusals: &[Refusal]) -> Vec<(Label, ValidationError)> {
    let mut faults = Vec::new();
    let mut note = |service: &ServiceName, kind: Mistake, at: KeyPath, message: String, hint: String| {
        if service.project == project.name {
            faults.push((
                service.service.clone(),
                ValidationError { kind, hint: Some(hint), ..ValidationError::new(at, message) },
            ));
        }
    };
    for refusal in refusals {
        match refusal {
            Refusal::RouteTaken { service, route, owner } => {
                let at = KeyPath::of("routes").key(route.to_string());
                let message = format!("`{route}` is already routed to `{owner}`");
                note(service, Mistake::Conflict, at, message, "give it another domain or path".to_owned());
            }
            Refusal::PortTaken { service, port, owner } => {
                let at = KeyPath::of("expose").key(port.to_string());
                let message = format!("`{port}` is already exposed by `{owner}`");
                note(service, Mistake::Conflict, at, message, Exposure::ELSEWHERE.to_owned());
            }
            Refusal::HostOfCluster { service, host } => {
                let message = format!("`{host}` is the host name of this cluster's API");
                let hint = "give it another domain, or deploy it with a token that is not limited to a project";
                note(service, Mistake::Conflict, KeyPath::of("domain").key(host.to_string()), message, hint.to_owned());
            }
            Refusal::HostTaken { service, host, owner, held } => {
                let (at, message) = match **host {
                    Host::Any => (
                        KeyPath::of("routes"),
                        format!("without a domain it would take requests from `{owner}`, a service of another project"),
                    ),
                    Host::Exact(_) | Host::Wildcard(_) => (
                        KeyPath::of("domain").key(host.to_string()),
                        format!("`{host}` belongs to `{owner}`, a service of another project, which has `{held}`"),
                    ),
                };
                let hint = "give it a domain of its own, or deploy it with a token that is not limited to a project";
                note(service, Mistake::Conflict, at, message, hint.to_owned());
            }
            Refusal::HostForbidden { service, wanted } => {
                let Some(spec) = project.services.get(&service.service) else { continue };
                let at = match wanted {
                    Allowance::Privileged => KeyPath::of("privileged"),
                    Allowance::Network => KeyPath::of("network"),
                    Allowance::Capability(_) => KeyPath::of("cap_add"),
                    Allowance::Device(_) => KeyPath::of("devices"),
                    Allowance::DockerSocket => KeyPath::of("docker_socket"),
                    Allowance::Sysctl(_) => KeyPath::of("sysctls"),
                    Allowance::Below(path) => {
                        let is_it =
                            |volume: &Volume| matches!(&volume.source, VolumeSource::Host(host) if host == path);
                        let index = spec.volumes.iter().position(is_it).unwrap_or_default();
                        KeyPath::of("volume").index(index).key("host")
                    }
                };
                let message =
                    format!("`{}` needs {}, which this cluster does not allow", service.service, wanted.in_words());
                note(service, Mistake::Value, at, message, allow(wanted));
            }
            Refusal::NoDependency { service, needs } => {
                let at = KeyPath::of("depends_on").key(needs.to_string());
                let message = format!("there is no service `{needs}` in this project");
                note(service, Mistake::Value, at, message, "add it, or correct `depends_on`".to_owned());
            }
            Refusal::NoCertificate { service, host } => {
                let at = KeyPath::of("domain").key(host.to_string());
                let message = format!("cannot get a certificate for `{host}`: a wildcard requires a DNS provider");
                note(service, Mistake::Value, at, message, WILDCARD_HINT.to_owned());
            }
            Refusal::TooLong { service, too_long } => {
                note(service, Mistake::Value, too_long.place(), too_long.to_string(), TooLong::HINT.to_owned());
            }
            Refusal::SecretsMissing { missing } => {
                for (service, secret) in missing {
                    let Some(spec) = project.services.get(&service.service) else { continue };
                    let message = format!("`{}` needs secret {secret}, which is not set", service.service);
                    let hint = format!("orca secrets set {secret} --project {}", service.project);
                    note(service, Mistake::Missing, secret_place(spec, secret), message, hint);
                }
            }
            Refusal::NoService(_)
            | Refusal::NoRevision { .. }
            | Refusal::NothingBefore(_)
            | Refusal::NoSecret(_)
            | Refusal::SecretInUse { .. }
            | Refusal::NoToken(_)
            | Refusal::NoNode(_)
            | Refusal::NodeNameTaken { .. }
            | Refusal::JoinTokenUsed { .. }
            | Refusal::JoinTokenExpired
            | Refusal::LastServer(_)
            | Refusal::Moved { .. }
            | Refusal::Busy { .. }
            | Refusal::CannotScale { .. }
            | Refusal::CannotRun { .. }
            | Refusal::Removing(_)
            | Refusal::NothingToPromote(_)
            | Refusal::SecretMoved { .. }
            | Refusal::NoDataKey(_)
            | Refusal::DataKeyTaken(_)
            | Refusal::NoOrder { .. }
            | Refusal::Founded
            | Refusal::TooMuch(_)
            | Refusal::Preview(_)
            | Refusal::LastAdmin
            | Refusal::NoWebhook(_)
            | Refusal::WebhookTaken(_)
            | Refusal::Volume(_)
            | Refusal::TooManyWebhooks
            | Refusal::Several(_) => {}
        }
    }
    faults
}

/// Describes how to grant this allowance.
pub fn allow(wanted: &Allowance) -> String {
    format!(
        "ask an administrator to add \"{wanted}\" to the list `allow_host` under [policy] in cluster.toml and to \
         deploy it"
    )
}

/// Host access that services request and the settings do not allow. An unchanged service keeps its access. Not checked
/// when a put is applied, because the effect of a log entry must not change with the rules.
pub fn forbidden(state: &State, put: &PutServices) -> Vec<Refusal> {
    let settings = put.settings.as_deref().unwrap_or(&state.settings);
    let mut refusals = Vec::new();
    for (label, spec) in &put.services {
        let service = ServiceName::new(put.project.clone(), label.clone());
        let wanted: Vec<Allowance> = settings.forbids(spec).into_iter().map(Allowance::from).collect();
        if wanted.is_empty()
            || matches!(preview_service(state, put, &service, spec), Ok(ServiceOutcome::Unchanged { .. }))
        {
            continue;
        }
        refusals.extend(wanted.into_iter().map(|wanted| Refusal::HostForbidden { service: service.clone(), wanted }));
    }
    refusals
}

/// Allowances that new settings revoke from existing services, except those that this put changes or removes.
pub fn taken_away(
    state: &State,
    settings: &Settings,
    put: Option<&PutServices>,
) -> BTreeMap<ServiceName, BTreeSet<Allowance>> {
    let mut losers = BTreeMap::new();
    for (name, deployed) in state.services.iter().filter(|(_, deployed)| deployed.removal.is_none()) {
        let own = put.filter(|put| put.project == name.project);
        let spec = match own.map(|put| (put.services.get(&name.service), put.prune)) {
            Some((Some(spec), _)) => spec,
            Some((None, true)) => continue,
            Some((None, false)) | None => deployed.spec(),
        };
        let lost = state.settings.takes_away(settings, spec);
        if !lost.is_empty() {
            losers.insert(name.clone(), lost);
        }
    }
    losers
}

/// The wildcard hosts that this put adds and that no CA certifies yet. A wildcard that is already served stays
/// available over HTTP, and its owner only gets a warning.
fn uncertified(state: &State, put: &PutServices, name: &ServiceName, spec: &Service) -> BTreeSet<Box<Host>> {
    let settings = put.settings.as_deref().unwrap_or(&state.settings);
    if settings.acme_email.is_none() || spec.edge.tls != Tls::Auto {
        return BTreeSet::new();
    }
    let served = state.services.get(name).map(Deployed::spec);
    let is_served = |host: &Host| served.is_some_and(|spec| spec.routes.iter().any(|route| route.host == *host));
    let hosts = spec.routes.iter().map(|route| &route.host);
    let wildcards = hosts.filter(|host| certificate::untrusted(settings, host) == Some(Untrusted::Wildcard));
    wildcards.filter(|host| !is_served(host)).cloned().map(Box::new).collect()
}

/// The hosts whose certificate clients will not trust, with the reason. Covers the services that this put changes, or
/// all services if a setting that affects them all changes.
pub fn untrusted(state: &State, settings: Option<&Settings>, put: Option<&PutServices>) -> BTreeMap<String, Untrusted> {
    let authority = |settings: &Settings| {
        (settings.acme_email.is_some(), settings.acme_directory().to_owned(), settings.acme.clone())
    };
    let is_of_all = settings.is_some_and(|settings| authority(settings) != authority(&state.settings));
    let settings = settings.unwrap_or(&state.settings);
    let put = put.iter().flat_map(|put| {
        put.services.iter().map(|(label, spec)| (ServiceName::new(put.project.clone(), label.clone()), spec))
    });
    let put: BTreeMap<ServiceName, &Service> = put.collect();
    let there = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
    let there: BTreeMap<&ServiceName, &Service> = there.map(|(name, deployed)| (name, deployed.spec())).collect();
    let stays = there.iter().filter(|(name, _)| !put.contains_key(**name)).map(|(_, spec)| *spec);
    let own = certificate::own_hosts(stays.clone().chain(put.values().copied()));
    let changes = put.iter().filter(|(name, spec)| is_of_all || there.get(name) != Some(*spec)).map(|(_, spec)| *spec);
    let looked_at = changes.chain(stays.filter(|_| is_of_all)).filter(|spec| spec.edge.tls == Tls::Auto);
    let hosts = looked_at.flat_map(|spec| &spec.routes).map(|route| &route.host).filter(|host| !own.contains(host));
    hosts.filter_map(|host| Some((host.to_string(), certificate::untrusted(settings, host)?))).collect()
}

/// Where a service first refers to a secret.
fn secret_place(spec: &Service, secret: &str) -> KeyPath {
    let variable = spec.env.iter().find(|(_, value)| value.secrets().any(|name| name == secret));
    if let Some((variable, _)) = variable {
        return KeyPath::of("env").key(variable.clone());
    }
    let names = |argument: &String| argument_secrets(argument).any(|name| name == secret);
    if let Some(index) = spec.command.iter().position(names) {
        return KeyPath::of("command").index(index);
    }
    for (table, probe) in [("liveness", &spec.liveness), ("readiness", &spec.readiness)] {
        let Some(probe) = probe else { continue };
        if let Check::Exec(command) = &probe.check
            && let Some(index) = command.iter().position(names)
        {
            return KeyPath::of(table).key("exec").index(index);
        }
        let header = probe.http.headers.iter().find(|(_, value)| value.secrets().any(|name| name == secret));
        if let Some((header, _)) = header {
            return KeyPath::of(table).key("headers").key(header.clone());
        }
    }
    let is_it = |template: &Template| template.secrets().any(|name| name == secret);
    if let Tls::Own { certificate, key } = &spec.edge.tls {
        for (place, template) in [("tls.cert", certificate), ("tls.key", key)] {
            if is_it(template) {
                return KeyPath::of(place);
            }
        }
    }
    if let Some(index) = spec.edge.basic_auth.iter().position(is_it) {
        return KeyPath::of("basic_auth").index(index);
    }
    if let Some(build) = &spec.build {
        if let Some((id, _)) = build.secrets.iter().find(|(_, name)| *name == secret) {
            return KeyPath::of("build.secrets").key(id.clone());
        }
        if build.credential() == Some(secret) {
            return KeyPath::of("build.credential");
        }
    }
    let is_username =
        spec.registry.as_ref().is_some_and(|registry| registry.username.secrets().any(|name| name == secret));
    KeyPath::of(if is_username { "registry.username" } else { "registry.password" })
}

/// Computes the effect of `put`, subject to these limits.
pub fn preview_within(
    state: &State,
    put: &PutServices,
    reach: CallerScope,
    limits: &Limits,
) -> Result<PutOutcome, Refusal> {
    let outcome = preview(state, put, reach)?;
    match super::limited::exceeded_limit(
        limits,
        state,
        &Command::PutServices(put.clone()),
        &mut ServiceSizes::default(),
    ) {
        // The services of a preview are put by another command, whose limits are checked when it is proposed.
        None | Some(Refusal::Preview(_)) => Ok(outcome),
        Some(refusal) => Err(refusal),
    }
}

fn gives_up(put: &PutServices, owner: &ServiceName) -> bool {
    owner.project == put.project && (put.services.contains_key(&owner.service) || put.prune)
}

fn preview_service(
    state: &State,
    put: &PutServices,
    name: &ServiceName,
    spec: &Service,
) -> Result<ServiceOutcome, Refusal> {
    let Some(deployed) = state.services.get(name) else {
        return Ok(ServiceOutcome::Created { revision: Revision(1), replicas: spec.replicas });
    };
    let recalled = match deployed.removal {
        Some(Removal { hands_over: true, volumes: false }) if put.recalls => true,
        Some(_) => return Err(Refusal::Removing(name.clone())),
        None => false,
    };
    // While a failed rollout is rolling back, compare with the last requested revision, not the rollback target.
    let goes_back = deployed.rollout.as_ref().is_some_and(|r| r.direction != Direction::Forward);
    let mut difference = change(deployed.spec(), spec);
    if let Some((_, before, now)) = put.moved(state, name, deployed, spec) {
        let what = format!("image changed: {} -> {}", short_digest(&before), short_digest(now.digest()));
        difference.note(Effect::Replace, what);
    }
    if attempts::awaits_release(deployed) {
        difference.note(Effect::Replace, "its release command failed and will run again");
    }
    if state.awaits_in_vain(name, deployed) {
        difference.note(Effect::Replace, "its dependency was rolled back, so it is deployed again");
    }
    if difference.is_nothing() && !goes_back && !recalled {
        let (rolling_out, proven) = (deployed.rollout.is_some(), deployed.is_proven());
        return Ok(ServiceOutcome::Unchanged { revision: deployed.target, rolling_out, proven });
    }
    if let Some(rollout) = &deployed.rollout
        && !put.replace
    {
        return Err(busy(name, rollout));
    }
    Ok(ServiceOutcome::Changed {
        from: deployed.target,
        revision: next_revision(deployed),
        replaces: difference.needs_new_replicas() || deployed.settled.is_none(),
        differences: recalled
            .then(|| "removal cancelled".to_owned())
            .into_iter()
            .chain(difference.describe())
            .collect(),
        stopped: deployed.stopped,
        gap_ms: deployed.receipts.iter().rev().find_map(|receipt| receipt.gap_ms),
        pinned: state.detected_volumes(name, spec).any(|(_, record)| record.kind.is_exclusive(spec)),
    })
}

impl Change<'_> {
    pub(super) fn put_services(&mut self, put: PutServices) -> Result<Option<Detail>, Refusal> {
        // The caller's scope was already checked against this state, because such a put is bound to its generation.
        let outcome = preview_by(Rules::First, self.state, &put, CallerScope::Cluster)?;
        if !outcome.changes_anything() {
            return Ok(None);
        }
        let PutServices {
            project,
            mut services,
            settings,
            prune: _,
            replace: _,
            if_generation: _,
            recalls: _,
            images: _,
            built,
            resolved,
            addresses,
        } = put;
        let built_on = |spec: &Service| match &spec.source {
            Source::Image(image) => built.get(image).cloned().unwrap_or_default(),
            Source::Module(_) => BTreeSet::new(),
        };
        let resolved = |spec: &Service| match &spec.source {
            Source::Image(image) => resolved.get(image).cloned(),
            Source::Module(_) => None,
        };
        if let Some(settings) = settings {
            self.set_settings(*settings)?;
        }
        for (name, what) in &outcome.services {
            match what {
                ServiceOutcome::Unchanged { .. } => {}
                ServiceOutcome::Removed => {
                    self.remove(name, Removal { volumes: false, hands_over: true })?;
                }
                ServiceOutcome::Created { revision, .. } => {
                    let spec = services.remove(&name.service).expect("previewed from this map");
                    let (built_on, image) = (built_on(&spec), resolved(&spec));
                    self.create(name, *revision, spec, built_on);
                    self.set_image(name, image);
                    self.say(EventKind::Deployed, Some(name), format!("created as {revision}"));
                }
                ServiceOutcome::Changed { revision, replaces, differences, .. } => {
                    let spec = services.remove(&name.service).expect("previewed from this map");
                    let (built_on, image) = (built_on(&spec), resolved(&spec));
                    self.update(name, *revision, *replaces, spec, built_on);
                    self.set_image(name, image.filter(|_| *replaces));
                    self.say(EventKind::Deployed, Some(name), format!("{revision}: {}", differences.join(", ")));
                }
            }
        }
        if self.state.version >= ClusterVersion::V2 {
            self.order_dependants(&outcome);
        }
        if addresses {
            self.state.allocate_addresses();
        }
        debug_assert!(outcome.services.keys().all(|name| name.project == project));
        Ok(Some(Detail::Put(outcome)))
    }

    /// See [`dependencies`](orca_model::state::dependencies).
    fn order_dependants(&mut self, outcome: &PutOutcome) {
        for (name, what) in &outcome.services {
            if !matches!(what, ServiceOutcome::Created { .. } | ServiceOutcome::Changed { replaces: true, .. }) {
                continue;
            }
            let awaits = self.state.updated_dependencies(name, |other| outcome.services.contains_key(other));
            let deployed = self.state.services.get_mut(name).expect("it was just deployed");
            deployed.revisions.get_mut(&deployed.target).expect("the target is kept").awaits = awaits;
        }
    }

    fn create(&mut self, name: &ServiceName, revision: Revision, spec: Service, built_on: BTreeSet<NodeId>) {
        let unreleased = spec.release.is_some();
        let record = RevisionRecord {
            spec,
            template: revision,
            digest: None,
            local: None,
            built_on,
            pull: false,
            at: self.wall(),
            by: self.actor.clone(),
            note: "deploy".to_owned(),
            unreleased,
            scaled: false,
            promoted: false,
            awaits: BTreeMap::new(),
        };
        let deployed = Deployed {
            revisions: [(revision, record)].into(),
            target: revision,
            settled: None,
            rollout: None,
            stopped: false,
            removal: None,
            receipts: Default::default(),
            home: None,
            address_index: None,
            schedules: BTreeMap::new(),
            attempts: Default::default(),
            down: false,
            maintenance: false,
            autoscaled: None,
        };
        self.state.services.insert(name.clone(), deployed);
        self.begin(name, revision);
    }

    fn update(
        &mut self,
        name: &ServiceName,
        revision: Revision,
        replaces: bool,
        spec: Service,
        built_on: BTreeSet<NodeId>,
    ) {
        let at = self.wall();
        let deployed = self.state.services.get_mut(name).expect("previewed from this state");
        deployed.removal = None;
        let before = deployed.target_record();
        let unreleased = replaces && spec.release.is_some();
        // It stays available by its content ID if no node has its name any more.
        let local = before.local.clone().filter(|_| before.spec.source == spec.source);
        let record = RevisionRecord {
            spec,
            template: if replaces { revision } else { before.template },
            digest: if replaces { None } else { before.digest.clone() },
            local,
            built_on,
            pull: !replaces && before.pull,
            at,
            by: self.actor.clone(),
            note: "deploy".to_owned(),
            unreleased,
            scaled: false,
            promoted: false,
            awaits: if replaces || deployed.is_proven() { BTreeMap::new() } else { before.awaits.clone() },
        };
        self.revise(name, record);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use orca_config::toml::{SourceFile, project};
    use orca_model::command::{Applied, Entry};
    use orca_model::event::Actor;
    use orca_model::spec::Allowance;
    use orca_model::spec::image::LocalImage;
    use orca_model::time::Timestamp;

    use super::*;
    use crate::apply::Apply as _;

    /// A put of the named project with these services, which overrides any active rollout.
    pub(crate) fn put(name: &str, text: &str) -> PutServices {
        let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        let Project { name, services } = project(&file, &name.parse().unwrap()).unwrap();
        PutServices {
            project: name,
            services,
            prune: false,
            replace: true,
            if_generation: None,
            settings: None,
            recalls: true,
            addresses: true,
            images: BTreeMap::new(),
            built: BTreeMap::new(),
            resolved: BTreeMap::new(),
        }
    }

    #[test]
    fn all_that_does_not_fit_is_refused_at_once() {
        let mut state = State::default();
        let hello = put("hello", "[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n");
        let command = Command::PutServices(hello.clone());
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        let api =
            "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\nroutes = [\"/*\"]\nenv = { A = \"${secrets.A}\" }\n";
        let refused = preview(&state, &put("shop", api), CallerScope::Cluster).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "/* is already routed to hello/web; give shop/api another domain or path; \
             shop/api needs secret A, which is not set: `orca secrets set A --project shop`"
        );
        let again = preview(&state, &hello, CallerScope::Cluster).unwrap().services.into_values().next();
        let unproven = ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: true, proven: false };
        assert_eq!(again, Some(unproven));
    }

    #[test]
    fn what_a_command_or_a_probe_needs_is_missed_as_a_variable_s_is() {
        let state = State::default();
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\ncommand = [\"run\", \"${HOME}\", \"${secrets.A}\"]\n\
            liveness.exec = [\"check\", \"${secrets.B}\"]\nreadiness = { path = \"/\", headers = { X = \"${secrets.C}\" } }\n";
        let asked = put("shop", text);
        let refused = preview(&state, &asked, CallerScope::Cluster).unwrap_err();
        let project = Project { name: asked.project.clone(), services: asked.services.clone() };
        let faults = faults(&project, conflicts_of(&refused));
        let places: Vec<String> = faults.iter().map(|(_, fault)| fault.to_string()).collect();
        assert_eq!(
            places,
            [
                "command[2]: `api` needs secret A, which is not set",
                "liveness.exec[1]: `api` needs secret B, which is not set",
                "readiness.headers.X: `api` needs secret C, which is not set",
            ]
        );
        // A log entry that the first version accepted must always be accepted.
        let entry = Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(asked) };
        assert!(matches!(State::default().apply(1, entry), Applied::Done { .. }));
    }

    #[test]
    fn a_certificate_or_a_hash_that_is_not_set_is_missed_where_it_is_written() {
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\ndomain = \"a.example.com\"\n\
                    tls = { cert = \"${secrets.CERT}\", key = \"${secrets.KEY}\" }\nbasic_auth = [\"ann:${secrets.ANN}\"]\n";
        let asked = put("shop", text);
        let refused = preview(&State::default(), &asked, CallerScope::Cluster).unwrap_err();
        let project = Project { name: asked.project, services: asked.services };
        let places: Vec<String> =
            faults(&project, conflicts_of(&refused)).iter().map(|(_, fault)| fault.at.to_string()).collect();
        assert_eq!(places, ["basic_auth[0]", "tls.cert", "tls.key"]);
    }

    /// A state with this project deployed, and with or without agreement to the CA's terms.
    fn with(email: Option<&str>, project: &str, text: &str) -> State {
        let mut state = State::default();
        state.settings.acme_email = email.map(str::to_owned);
        if !text.is_empty() {
            let command = Command::PutServices(put(project, text));
            state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
        }
        state
    }

    fn web(keys: &str) -> String {
        format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n{keys}\n")
    }

    #[test]
    fn hosts_that_browsers_will_not_trust_are_told_when_their_service_changes() {
        use Untrusted::{NoEmail, NotPublic, Wildcard};
        let told = |state: &State, keys: &str| {
            let outcome = preview(state, &put("shop", &web(keys)), CallerScope::Cluster).unwrap();
            outcome.untrusted.into_iter().collect::<Vec<_>>()
        };
        let says = |host: &str, why| vec![(host.to_owned(), why)];
        let (without, ordering) = (with(None, "shop", ""), with(Some("ops@example.com"), "shop", ""));
        let public = "domain = \"shop.example.com\"";
        assert_eq!(told(&without, public), says("shop.example.com", NoEmail));
        assert_eq!(told(&ordering, public), []);
        assert_eq!(told(&without, "domain = \"*.example.com\""), says("*.example.com", Wildcard));
        // No certificate is expected for such hosts until ordering is enabled.
        assert_eq!(told(&without, "domain = \"shop.test\""), []);
        assert_eq!(told(&ordering, "domain = \"shop.test\""), says("shop.test", NotPublic));
        for nothing in ["domain = \"shop.localhost\"", "routes = [\"/*\"]", "domain = \"a.example.com\"\ntls = \"off\""]
        {
            assert_eq!(told(&without, nothing), [], "{nothing}");
            assert_eq!(told(&ordering, nothing), [], "{nothing}");
        }
        assert_eq!(told(&with(None, "shop", &web(public)), public), [], "it stays as it is");

        // A settings change affects every service.
        let state = with(None, "blog", &web("domain = \"*.example.com\""));
        let settings = Settings { acme_email: Some("ops@example.com".to_owned()), ..Settings::default() };
        assert_eq!(
            untrusted(&state, Some(&settings), None).into_iter().collect::<Vec<_>>(),
            says("*.example.com", Wildcard)
        );
        assert_eq!(untrusted(&state, Some(&Settings::default()), None), BTreeMap::new());
    }

    #[test]
    fn a_new_wildcard_without_a_certificate_is_refused_and_one_that_is_served_stays() {
        let wildcard = web("domains = [\"example.com\", \"*.example.com\"]");
        let ordering = with(Some("ops@example.com"), "shop", "");
        let asked = put("shop", &wildcard);
        let refused = preview(&ordering, &asked, CallerScope::Cluster).unwrap_err();
        let project = Project { name: asked.project.clone(), services: asked.services.clone() };
        let (_, fault) = faults(&project, conflicts_of(&refused)).remove(0);
        assert_eq!((fault.at.to_string().as_str(), fault.kind), ("domain.*.example.com", Mistake::Value));
        // It was deployed before certificates were ordered, and works over HTTP.
        let served = with(Some("ops@example.com"), "shop", &wildcard);
        let other = put("shop", &wildcard.replace("port = 1", "port = 2"));
        let outcome = preview(&served, &other, CallerScope::Cluster).unwrap();
        assert_eq!(outcome.untrusted, BTreeMap::from([("*.example.com".to_owned(), Untrusted::Wildcard)]));
    }

    #[test]
    fn what_secrets_make_too_long_for_a_process_is_refused_where_it_is_written() {
        let mut state = State::default();
        let key = orca_model::secret::DataKeyId { scope: orca_model::secret::Scope::Global, version: 1 };
        let value = orca_model::secret::Ciphertext {
            nonce: orca_model::secret::Opaque(vec![]),
            bytes: orca_model::secret::Opaque(vec![0; 64 * 1024 + 16]),
        };
        let value = orca_model::secret::SealedValue { key, version: 1, value };
        assert_eq!(value.length(), 64 * 1024);
        let record = orca_model::state::SecretRecord {
            version: 1,
            value,
            at: Timestamp(1),
            by: Actor::Orca,
            last_replica: None,
        };
        state.secrets.insert("LONG".parse().unwrap(), record);
        let refused = |text: &str| {
            let asked = put("shop", &format!("[[service]]\nname = \"api\"\nimage = \"a\"\n{text}"));
            let refused = preview(&state, &asked, CallerScope::Cluster).err()?;
            let project = Project { name: asked.project.clone(), services: asked.services };
            Some(faults(&project, conflicts_of(&refused)).remove(0).1.to_string())
        };
        assert_eq!(refused("env.A = \"${secrets.LONG}\"\n"), None);
        assert_eq!(
            refused("env.A = \"${secrets.LONG}${secrets.LONG}\"\n").as_deref(),
            Some(
                "env.A: the variable `A` has 131074 bytes, including its name and substituted secrets; Linux accepts at \
                 most 131071 for one variable"
            )
        );
        assert_eq!(refused("secrets_as = \"files\"\nenv.A = \"${secrets.LONG}${secrets.LONG}\"\n"), None);
        assert!(
            refused("command = [\"a\", \"${secrets.LONG}${secrets.LONG}\"]\n").unwrap().starts_with("command[1]: ")
        );
    }

    #[test]
    fn settings_come_with_the_services_that_need_them_or_not_at_all() {
        let settings = Settings { allow_host: [Allowance::from("/srv".to_owned())].into(), ..Settings::default() };
        let with = |text: &str| PutServices { settings: Some(Box::new(settings.clone())), ..put("shop", text) };
        let mut state = State::default();
        let mut apply = |index, put: PutServices| {
            let command = Command::PutServices(put);
            let applied = state.apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
            (applied, state.clone())
        };
        let lacks = "[[service]]\nname = \"api\"\nimage = \"a\"\nenv = { A = \"${secrets.A}\" }\n";
        let (refused, after) = apply(1, with(lacks));
        assert!(matches!(refused, Applied::Refused(Refusal::SecretsMissing { .. })), "{refused:?}");
        assert_eq!(after.settings, Settings::default());

        let web = "[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n";
        let (done, after) = apply(2, with(web));
        let Applied::Done { detail: Detail::Put(outcome), .. } = done else { panic!("{done:?}") };
        assert_eq!((outcome.settings, outcome.services.len()), (vec!["allow_host /srv added".to_owned()], 1));
        assert_eq!(after.settings, settings);
        let told: Vec<&str> = after.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(told, ["cluster settings changed: allow_host /srv added", "created as v1"]);

        let (again, _) = apply(3, with(web));
        assert!(matches!(again, Applied::Unchanged { .. }), "{again:?}");
        // A file without settings leaves them unchanged.
        let (_, after) = apply(4, put("shop", "[[service]]\nname = \"web\"\nmodule = \"./other.wasm\"\n"));
        assert_eq!(after.settings, settings);
    }

    #[test]
    fn what_the_files_do_not_list_is_removed_or_said_to_stay() {
        let mut state = State::default();
        let mut apply = |put: PutServices| {
            let entry =
                Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(put) };
            state.apply(1, entry);
            state.clone()
        };
        let services = |names: &[&str]| {
            names.iter().map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\n")).collect::<String>()
        };
        apply(put("blog", &services(&["web"])));
        let state = apply(put("shop", &services(&["api", "old", "older"])));
        let kept = put("shop", &services(&["api"]));
        let pruned = PutServices { prune: true, ..kept.clone() };
        let names: BTreeSet<ServiceName> = ["shop/old", "shop/older"].map(|name| name.parse().unwrap()).into();

        let outcome = preview(&state, &kept, CallerScope::Cluster).unwrap();
        assert_eq!((&outcome.unlisted, outcome.services.len(), outcome.changes_anything()), (&names, 1, false));
        assert!(outcome.of_picked().unlisted.is_empty());
        let outcome = preview(&state, &pruned, CallerScope::Cluster).unwrap();
        assert!(outcome.unlisted.is_empty());
        assert!(names.iter().all(|name| outcome.services[name] == ServiceOutcome::Removed));
        // A service that is already being removed counts as neither.
        let state = apply(pruned);
        assert!(preview(&state, &kept, CallerScope::Cluster).unwrap().unlisted.is_empty());
    }

    #[test]
    fn a_name_that_means_another_image_on_the_node_is_a_change() {
        let (old, new) = (format!("sha256:{}", "1".repeat(64)), format!("sha256:{}", "2".repeat(64)));
        let text = "[[service]]\nname = \"web\"\nimage = \"web:latest\"\n";
        let name: ServiceName = "shop/web".parse().unwrap();
        let mut state = State::default();
        let apply = |state: &mut State, put: PutServices| {
            let entry =
                Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(put) };
            state.apply(1, entry)
        };
        assert!(put("shop", text).images_that_may_have_moved(&state).is_empty(), "it is not there yet");
        apply(&mut state, put("shop", text));
        let asks = put("shop", text);
        assert!(asks.images_that_may_have_moved(&state).is_empty(), "what it means is not known yet");
        let digest = Some(old.clone());
        state.services.get_mut(&name).unwrap().revisions.get_mut(&Revision(1)).unwrap().digest = digest;
        assert_eq!(asks.images_that_may_have_moved(&state), ["web:latest"].into());
        let elsewhere = put("shop", &text.replace("latest", "2"));
        assert!(elsewhere.images_that_may_have_moved(&state).is_empty(), "it is another name, and a change anyway");

        let local = |id: &str, digests: &[&str]| {
            let digests = digests.iter().map(|it| (*it).to_owned()).collect();
            let image = LocalImage { id: id.to_owned(), digests, ..LocalImage::default() };
            let images = BTreeMap::from([("web:latest".to_owned(), image)]);
            PutServices { images: BTreeMap::from([(NodeId(1), images)]), ..put("shop", text) }
        };
        let outcome = |state: &State, put: &PutServices| {
            preview(state, put, CallerScope::Cluster).unwrap().services.into_values().next().unwrap()
        };
        for mut same in [local(&old, &[]), local(&new, &[&old]), put("shop", text)] {
            assert!(matches!(outcome(&state, &same), ServiceOutcome::Unchanged { .. }));
            same.forget_images_that_stayed(&state);
            assert!(same.images.is_empty());
        }
        let mut moved = local(&new, &[]);
        let asked = moved.images.clone();
        moved.forget_images_that_stayed(&state);
        assert_eq!(moved.images, asked);
        let told = ServiceOutcome::Changed {
            from: Revision(1),
            revision: Revision(2),
            replaces: true,
            differences: vec!["image changed: sha256:111111111111 -> sha256:222222222222".to_owned()],
            stopped: false,
            gap_ms: None,
            pinned: false,
        };
        assert_eq!(outcome(&state, &moved), told);
        apply(&mut state, moved);
        let deployed = &state.services[&name];
        assert_eq!((deployed.target, deployed.template()), (Revision(2), Revision(2)));
        assert_eq!(deployed.target_record().digest, None, "its first replica finds out");
        assert_eq!(deployed.revisions[&Revision(1)].digest, Some(old), "and the way back is to what ran");
    }

    #[test]
    fn what_a_service_may_not_have_of_the_host_is_told_before_it_is_deployed_and_what_is_there_stays() {
        let mounts = |path: &str| {
            format!(
                "[[service]]\nname = \"web\"\nimage = \"web:1\"\n[[service.volume]]\nhost = \"{path}\"\npath = \"/m\"\n"
            )
        };
        let allowing = |paths: &[&str]| {
            let allow_host = paths.iter().map(|path| Allowance::from((*path).to_owned())).collect();
            Settings { allow_host, ..Settings::default() }
        };
        let mut state = State { settings: allowing(&["/srv"]), ..State::default() };
        crate::apply::service::tests::deploy(&mut state, "shop", &mounts("/srv/a"));
        let told = |put: &PutServices| forbidden(&state, put).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert!(told(&put("blog", &mounts("/srv/b"))).is_empty());
        let opt = put("blog", &mounts("/opt"));
        assert_eq!(told(&opt), ["blog/web needs the host's /opt, which this cluster does not allow"]);
        assert!(told(&PutServices { settings: Some(Box::new(allowing(&["/opt"]))), ..opt }).is_empty());

        // Another project's cluster.toml revokes an allowance of shop/web. shop itself can still be deployed unchanged.
        let narrower = PutServices { settings: Some(Box::new(allowing(&["/opt"]))), ..put("blog", &mounts("/opt")) };
        let outcome = preview(&state, &narrower, CallerScope::Cluster).unwrap();
        let lost =
            BTreeMap::from([(crate::apply::service::tests::web(), BTreeSet::from(["/srv/a".to_owned().into()]))]);
        assert_eq!(outcome.taken_away, lost);
        assert_eq!(taken_away(&state, &allowing(&[]), None), lost);
        assert!(taken_away(&state, &allowing(&["/srv/a"]), None).is_empty());
        let as_it_is = PutServices { settings: Some(Box::new(allowing(&[]))), ..put("shop", &mounts("/srv/a")) };
        assert!(forbidden(&state, &as_it_is).is_empty());
        assert_eq!(preview(&state, &as_it_is, CallerScope::Cluster).unwrap().taken_away, lost);
        // A service that stops using the allowance is not affected.
        let without = PutServices {
            settings: Some(Box::new(allowing(&[]))),
            ..put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")
        };
        assert!(preview(&state, &without, CallerScope::Cluster).unwrap().taken_away.is_empty());
    }
}
