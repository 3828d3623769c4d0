//! Derives the services of a preview environment: a temporary copy of a project with its own names.
//!
//! Preview `pr-123` of project `shop` is the project `shop-pr-123`, and its `api.example.com` is
//! `pr-123.api.example.com`. [`copy`] derives the preview's specifications from the original's. Volumes belong to their
//! project, so a preview starts with empty volumes or with [copies](data). Their data is deleted only with the preview:
//! an update never drops a service that has data.
//!
//! Secrets are not copied: a preview reads them through its [link to the original](orca_model::state::preview).

pub mod address;
pub mod apply;
pub mod data;
pub mod plan;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ServiceName};
use orca_model::spec::edge::{Edge, RedirectFrom, Tls};
use orca_model::spec::{Host, Project, Route, Service, Settings, Source, Strategy, Transport};
pub use orca_model::state::preview::Preview;
use orca_model::state::preview::{LIFETIME_MAX, PREVIEWS_MAX, PreviewError, PreviewParams};
use orca_model::state::{DeployedService, State};
use orca_rules::check;

use self::address::Addresses;

/// The services that a preview will run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreviewServices {
    pub project: Project,
    /// Differences from the original that users may not expect.
    pub notes: Vec<String>,
}

/// Derives the services of a preview from the original's current services.
pub fn copy(state: &State, params: &PreviewParams) -> Result<PreviewServices, PreviewError> {
    let PreviewParams { from, name, lifetime, images, schedules, sleep_after } = params;
    if lifetime.is_zero() || *lifetime > LIFETIME_MAX {
        return Err(PreviewError::Lifetime);
    }
    let Ok(project) = Label::new(&format!("{from}-{name}")) else {
        return Err(PreviewError::TooLong { from: from.clone(), name: name.clone() });
    };

    state.can_preview(&project, from, PREVIEWS_MAX)?;
    state.check_name_unused(&project)?;
    // An earlier release of Orca allowed a regular deploy into a preview, which made it permanent. An update would
    // replace its services and make it expire.
    if state.is_permanent_preview(&project) {
        return Err(PreviewError::Taken(project));
    }

    let mut notes = Vec::new();
    let mut services = select_services(state, from, &project, &mut notes)?;
    if services.is_empty() {
        return Err(PreviewError::Empty { from: from.clone(), notes });
    }
    override_images(&mut services, from, images)?;

    // Adapt each service, so that it refers to the preview's services and hosts instead of the original's.
    let original_hosts = exact_hosts(&services);
    let names = PreviewNames { preview: name, project: &project, settings: &state.settings, original_hosts };
    let included: SortedSet<Label> = services.keys().cloned().collect();
    let addresses = Addresses::new(state, from, name, &project);
    for spec in services.values_mut() {
        // A preview runs the image that was built for the original, and inherits none of the build's secrets.
        spec.build = None;
        spec.depends_on.retain(|other| included.contains(other));
        spec.conditions.retain(|other, _| included.contains(other));
        if !schedules && !spec.schedules.is_empty() {
            notes.push(format!("{} does not run on its schedule; use --schedules to enable it", spec.name));
            spec.schedules.clear();
        }
        match (sleep_after, check::sleep::refusal_cause(spec)) {
            (Some(_), None) => spec.sleep_after = *sleep_after,
            (Some(_), Some(cause)) if spec.job.is_none() && !spec.is_module() => {
                notes.push(format!("{} does not sleep: {cause}", spec.name));
            }
            (Some(_) | None, _) => {}
        }

        // A `forward_auth` rule without a project refers to its own. Removing the original's name therefore makes the
        // rule use the preview's copy of the authentication service.
        if let Some(auth) = spec.edge.forward_auth.as_mut().filter(|auth| included.contains(&auth.service)) {
            auth.project.take_if(|project| *project == *from);
        }

        reduce_to_one_replica(spec);
        spec.auto_update = None;
        names.close_exposed_ports(spec, &mut notes);
        names.rename_routes(spec, &mut notes);
        names.rename_host_references(spec, &mut notes);

        // Variables, commands and files may also contain addresses of the original.
        let rewritten = Vec::from_iter(addresses.rewrite_service(spec)).join(", ");
        if !rewritten.is_empty() {
            notes.push(format!("{} uses the preview's addresses instead of the original's in {rewritten}", spec.name));
        }
    }

    // The changes may have made a service invalid, so each is validated again.
    for (service, spec) in &services {
        if let Some(error) = check::service(spec).first() {
            let service = ServiceName::new(from.clone(), service.clone());
            return Err(PreviewError::Invalid { service, error_message: error.to_string() });
        }
    }

    // An update may no longer copy a service that the preview already has. If that service has data, which pins it to a
    // node, it is kept without replicas.
    for (name, deployed) in active_services(state, &project) {
        let has_data = state.is_pinned(name);
        if has_data && !services.contains_key(&name.service) {
            notes.push(format!("{name} is stopped; its data is kept until the preview is removed"));
            services.insert(name.service.clone(), without_workload(deployed.spec()));
        }
    }

    Ok(PreviewServices { project: Project::new(project, services), notes })
}

/// The unchanged specifications of the services of `from` that the preview `project` includes. Adds a note for each
/// service that is left out.
fn select_services(
    state: &State,
    from: &Label,
    project: &Label,
    notes: &mut Vec<String>,
) -> Result<SortedMap<Label, Service>, PreviewError> {
    let originals: Vec<_> = active_services(state, from).collect();
    if originals.is_empty() {
        return Err(PreviewError::NoProject(from.clone()));
    }

    let mut services = SortedMap::new();
    for (original, deployed) in originals {
        // A stopped service is left out, unless the preview already has a copy of it.
        let is_in_preview = active_services(state, project).any(|(name, _)| name.service == original.service);
        if deployed.stopped && !is_in_preview {
            notes.push(format!("{original} is stopped and is left out"));
            continue;
        }

        // A revision that is still rolling out may never serve, so prefer the last one whose rollout has finished.
        let spec = deployed.settled_record().map_or(deployed.spec(), |record| &record.spec);
        if !spec.requested_host_access().is_empty() {
            notes.push(format!("{original} is left out because it has host access, which previews are not granted"));
            continue;
        }

        if state.is_declared_exclusive(original) {
            notes.push(format!("{original} is left out because it is exclusive, and a copy would run beside it"));
            continue;
        }

        services.insert(original.service.clone(), spec.clone());
    }

    Ok(services)
}

/// Replaces the image of each service that `images` names.
fn override_images(
    services: &mut SortedMap<Label, Service>,
    from: &Label,
    images: &SortedMap<Label, String>,
) -> Result<(), PreviewError> {
    for (service, image) in images {
        let name = || ServiceName::new(from.clone(), service.clone());
        match services.get_mut(service).map(|spec| &mut spec.source) {
            Some(Source::Image(current)) => current.clone_from(image),
            Some(Source::Module(_)) => return Err(PreviewError::Module(name())),
            None => return Err(PreviewError::NoService(name())),
        }
    }

    Ok(())
}

/// The hosts of the services' routes, except for wildcards.
fn exact_hosts(services: &SortedMap<Label, Service>) -> SortedSet<String> {
    let routes = services.values().flat_map(|spec| &spec.routes);
    let hosts = routes.filter_map(|route| match &route.host {
        Host::Exact(host) => Some(host.clone()),
        Host::Wildcard(_) | Host::Any => None,
    });
    hosts.collect()
}

/// The host at which this preview serves the routes that have no domain in the original.
pub fn catch_all_host(settings: &Settings, project: &Label) -> String {
    format!("{}.{}", project.hyphenated(), settings.domain.as_deref().unwrap_or("localhost"))
}

/// The project's services that are not being removed.
fn active_services<'a>(
    state: &'a State,
    project: &'a Label,
) -> impl Iterator<Item = (&'a ServiceName, &'a DeployedService)> {
    state.services.iter().filter(move |(name, deployed)| name.project == *project && deployed.removal.is_none())
}

/// Limits a service to one replica, without autoscaling or canary deploys.
fn reduce_to_one_replica(spec: &mut Service) {
    spec.replicas = spec.replicas.min(1);
    spec.autoscale = None;

    // No user would promote a preview's canary.
    if matches!(spec.deploy.strategy, Strategy::Canary { .. }) {
        spec.deploy.strategy = Strategy::Rolling;
        spec.deploy.auto_promote = None;
    }
}

/// The service with no workload and no routes, so that only its volumes remain.
fn without_workload(spec: &Service) -> Service {
    Service {
        replicas: 0,
        autoscale: None,
        routes: SortedSet::new(),
        main_domain: None,
        aliases: SortedSet::new(),
        dotted_aliases: SortedSet::new(),
        edge: Edge { protocol: spec.edge.protocol, ..Edge::default() },
        schedules: Vec::new(),
        depends_on: SortedSet::new(),
        conditions: SortedMap::new(),
        auto_update: None,
        ..spec.clone()
    }
}

/// The names used in a preview.
struct PreviewNames<'a> {
    /// The name of the preview, such as `pr-123`.
    preview: &'a Label,
    /// The preview's project, such as `shop-pr-123`.
    project: &'a Label,
    settings: &'a Settings,
    /// The exact hosts at which the original is reached.
    original_hosts: SortedSet<String>,
}

impl PreviewNames<'_> {
    /// Prefixes a host with the name of the preview: `api.example.com` becomes `pr-123.api.example.com`.
    fn host(&self, host: &str) -> String {
        format!("{}.{host}", self.preview.hyphenated())
    }

    /// Removes the ports that the service exposes on the nodes, because the original occupies them.
    fn close_exposed_ports(&self, spec: &mut Service, notes: &mut Vec<String>) {
        if !spec.expose.is_empty() {
            let ports: Vec<String> = spec.expose.keys().map(ToString::to_string).collect();
            notes.push(format!(
                "{} does not expose {}, which the original uses; connect with `orca proxy {}/{}`",
                spec.name,
                ports.join(", "),
                self.project,
                spec.name
            ));
            // The port may have been derived from `expose`, which is cleared below.
            if let Some((port, Transport::Tcp)) = spec.main_port() {
                spec.port = Some(port);
            }
            spec.expose.clear();
        }
    }

    /// Moves the service's routes to the preview's hosts, and adapts its TLS settings to them.
    fn rename_routes(&self, spec: &mut Service, notes: &mut Vec<String>) {
        let had_routes = !spec.routes.is_empty();
        // A custom certificate covers only the original's names.
        if matches!(spec.edge.tls, Tls::Custom { .. }) {
            spec.edge.tls = Tls::Auto;
        }

        if spec.edge.tls_passthrough.is_some() {
            notes.push(format!(
                "{} has `tls_passthrough`, so HTTPS works only if it has a certificate for the preview's domain",
                spec.name
            ));
        }

        let routes = std::mem::take(&mut spec.routes);
        spec.routes = routes.into_iter().filter_map(|route| self.route(spec, route, notes)).collect();

        // If no route remains, the settings for routed requests are reset.
        if had_routes && spec.routes.is_empty() {
            spec.edge = Edge { protocol: spec.edge.protocol, ..Edge::default() };
        }
    }

    /// Renames the hosts in the main domain, probes, redirects and port routes, which send some requests to another
    /// port of the container. The routes must be renamed first, because a port route is kept only if one of them covers
    /// its domain.
    fn rename_host_references(&self, spec: &mut Service, notes: &mut Vec<String>) {
        spec.main_domain = spec.main_domain.as_deref().map(|host| self.host(host));
        for probe in [&mut spec.liveness, &mut spec.readiness].into_iter().flatten() {
            probe.http.host = probe.http.host.take().map(|host| self.preview_host_of(&host).unwrap_or(host));
        }

        for route in &mut spec.edge.port_routes {
            route.domain = route.domain.as_deref().map(|host| self.host(host));
        }

        spec.edge.port_routes.retain(|entry| {
            let Some(domain) = &entry.domain else { return true };

            // Only the host matters, so each route is compared with the domain at that route's own path.
            let is_served = spec
                .routes
                .iter()
                .any(|route| route.covers(&Route { host: Host::Exact(domain.clone()), path: route.path.clone() }));
            if !is_served {
                notes.push(format!("{} is not served at {domain}, so its port {} has no route", spec.name, entry.port));
            }
            is_served
        });

        for redirect in &mut spec.edge.redirects {
            if let RedirectFrom::Host(host) = &mut redirect.from {
                *host = self.host(host);
            }
            if let Some(to) = self.url(&redirect.to) {
                redirect.to = to;
            }
        }
    }

    /// The preview's counterpart of a route, or `None` if the preview cannot serve it.
    fn route(&self, spec: &Service, Route { host, path }: Route, notes: &mut Vec<String>) -> Option<Route> {
        let host = match host {
            Host::Exact(host) => Host::Exact(self.host(&host)),
            Host::Wildcard(host) if self.settings.acme_email.is_some() && spec.edge.tls == Tls::Auto => {
                notes.push(format!(
                    "{} is not served at *.{host}: each preview would need its own DNS-01 wildcard certificate",
                    spec.name
                ));
                return None;
            }
            Host::Wildcard(host) => Host::Wildcard(self.host(&host)),
            // The original already serves every host that has no route of its own, so the preview needs a specific one.
            Host::Any => Host::Exact(catch_all_host(self.settings, self.project)),
        };

        Some(Route { host, path })
    }

    /// The preview's name for a host, or `None` if that is not a host of the original.
    fn preview_host_of(&self, host: &str) -> Option<String> {
        self.original_hosts.contains(host).then(|| self.host(host))
    }

    /// Rewrites a URL of the original to point to the preview.
    fn url(&self, url: &str) -> Option<String> {
        let (scheme, rest) = url.split_once("://")?;
        let end = rest.find(['/', ':', '?', '#']).unwrap_or(rest.len());
        let (host, path) = rest.split_at(end);
        Some(format!("{scheme}://{}{path}", self.preview_host_of(host)?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_model::backup::Snapshot;
    use orca_model::state::preview::LIFETIME;
    use orca_model::time::Timestamp;
    use orca_model::volume::{Location, VolumeId, VolumeKind, VolumeRecord, VolumeStatus};

    use super::*;
    use crate::apply::service::tests::deploy;

    fn label(text: &str) -> Label {
        Label::new(text).unwrap()
    }

    fn default_params() -> PreviewParams {
        let images = SortedMap::new();
        let schedules = false;
        PreviewParams {
            from: label("shop"),
            name: label("pr-1"),
            lifetime: LIFETIME,
            images,
            schedules,
            sleep_after: None,
        }
    }

    fn shop(text: &str) -> State {
        let mut state = State::default();
        let applied = deploy(&mut state, "shop", text);
        assert!(matches!(applied, orca_model::command::CommandResult::Done { .. }), "{applied:?}");
        state
    }

    fn routes(copied: &PreviewServices, service: &str) -> Vec<String> {
        copied.project.services[&label(service)].routes.iter().map(ToString::to_string).collect()
    }

    const SHOP: &str = "[[service]]\nname = \"api\"\nimage = \"api:1\"\nport = 80\nreplicas = 3\n\
        domains = [\"api.test\", \"*.api.test\"]\nroutes = [\"/v1/*\"]\ndepends_on = [\"db\"]\nstrip_prefix = \"/v1\"\n\
        redirects = [{ from = \"www.api.test\", to = \"https://api.test/x\" }, { from = \"/a\", to = \"https://b.test\" }]\n\
        env = { KEY = \"${secrets.KEY}\" }\n\
        [[service]]\nname = \"db\"\nimage = \"db:1\"\nexpose = [\"5432/tcp\"]\nvolume = { name = \"data\", path = \"/d\" }\n\
        [[service]]\nname = \"any\"\nmodule = \"./a.wasm\"\ntriggers = [\"http:/any/*\", \"cron:0 9 * * *\"]\n";

    #[test]
    fn a_forward_auth_rule_that_names_its_own_project_uses_the_copy() {
        let state = shop(
            "[[service]]\nname = 'auth'\nimage = 'a'\nport = 80\n\
             [[service]]\nname = 'web'\nimage = 'a'\nport = 80\ndomain = 'a.test'\nforward_auth.service = 'shop/auth'\n",
        );

        let copied = copy(&state, &default_params()).unwrap().project;

        let auth = copied.services[&label("web")].edge.forward_auth.as_ref().unwrap();
        assert_eq!(auth.service_name(&copied.name).to_string(), "shop-pr-1/auth");
    }

    /// Removes the reference to a secret, which does not exist in these tests.
    fn without_secrets(text: &str) -> String {
        text.replace("env = { KEY = \"${secrets.KEY}\" }\n", "")
    }

    #[test]
    fn a_copy_has_its_own_names_and_one_replica_and_does_not_conflict_with_its_original() {
        let state = shop(&without_secrets(SHOP));
        let images = SortedMap::from([(label("api"), "api:pr-1".to_owned())]);
        let copied = copy(&state, &PreviewParams { images, ..default_params() }).unwrap();
        assert_eq!(copied.project.name, label("shop-pr-1"));
        assert_eq!(
            routes(&copied, "api"),
            ["pr-1.api.test/v1/*", "pr-1.www.api.test/*", "*.pr-1.api.test/v1/*"],
            "{:?}",
            copied.project
        );
        assert_eq!(routes(&copied, "any"), ["shop-pr-1.localhost/any/*"]);

        let api = &copied.project.services[&label("api")];
        assert_eq!((api.replicas, &api.source), (1, &Source::Image("api:pr-1".to_owned())));
        let to: Vec<&str> = api.edge.redirects.iter().map(|redirect| redirect.to.as_str()).collect();
        assert_eq!(to, ["https://pr-1.api.test/x", "https://b.test"]);

        let db = &copied.project.services[&label("db")];
        assert_eq!((db.port, db.expose.len(), db.volumes.len()), (Some(5432), 0, 1));
        assert!(copied.project.services[&label("any")].schedules.is_empty());

        // One note is about the schedule of `any`, and the other about the exposed port of `db`.
        assert_eq!(copied.notes.len(), 2, "{:?}", copied.notes);
        assert!(copied.notes.iter().any(|note| note.contains("orca proxy shop-pr-1/db")), "{:?}", copied.notes);
    }

    #[test]
    fn a_port_route_for_a_host_that_the_preview_lacks_is_omitted() {
        let state = shop(
            "[[service]]\nname = \"web\"\nimage = \"web:1\"\nport = 80\nroutes = [\"/*\"]\n\
             port_routes = [{ domain = \"console.test\", port = 81 }, { path = \"/ws/*\", port = 82 }]\n",
        );
        let copied = copy(&state, &default_params()).unwrap();
        let kept = &copied.project.services[&label("web")].edge.port_routes;
        assert_eq!(Vec::from_iter(kept.iter().map(|route| route.port)), [82]);
        assert!(copied.notes.iter().any(|note| note.contains("port 81")), "{:?}", copied.notes);
    }

    #[test]
    fn a_wildcard_that_cannot_get_a_certificate_is_omitted_with_a_note() {
        let mut state = shop(&without_secrets(SHOP));
        state.settings.acme_email = Some("ops@shop.test".to_owned());
        let copied = copy(&state, &default_params()).unwrap();
        assert_eq!(routes(&copied, "api"), ["pr-1.api.test/v1/*", "pr-1.www.api.test/*"]);
        assert!(copied.notes.iter().any(|note| note.contains("*.api.test") && note.contains("DNS")));
    }

    #[test]
    fn services_that_are_stopped_or_have_host_access_are_omitted_with_their_dependency_edges() {
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 80\ndepends_on = [\"agent\"]\n\
            [[service]]\nname = \"agent\"\nimage = \"b\"\nport = 81\nprivileged = true\n";
        let copied = copy(&shop(text), &default_params()).unwrap();
        assert_eq!(copied.project.services.keys().collect::<Vec<_>>(), [&label("api")]);
        assert!(copied.project.services[&label("api")].depends_on.is_empty());

        // If `api` is stopped too, no service remains.
        let mut state = shop(text);
        state.services.get_mut(&"shop/api".parse().unwrap()).unwrap().stopped = true;
        let refused = copy(&state, &default_params()).unwrap_err();
        assert!(matches!(&refused, PreviewError::Empty { .. }), "{refused}");
        assert!(refused.to_string().contains("shop/api is stopped"), "{refused}");
    }

    /// A backup of `shop-pr-1/data` that was taken at this time.
    fn snapshot(at: u64) -> Snapshot {
        let fields = serde_json::json!({
            "id": "ab", "volume": "shop-pr-1/data", "at": at, "bytes": 1, "added": 1, "copied": "at-rest"
        });
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn backups_belong_to_the_project_that_had_the_name_when_they_were_created() {
        let text = "[[service]]\nname = \"db\"\nimage = \"db\"\n";
        let project = label("shop-pr-1");
        let mut state = shop(text);
        let volume = snapshot(50).volume;

        // A removed project named `shop-pr-1` has left a backup from the time 50.
        state.backups.volumes.entry(volume.clone()).or_default().last = Some(snapshot(50));
        assert!(
            matches!(copy(&state, &default_params()), Err(PreviewError::NameInUse { .. })),
            "a removed project's backup"
        );
        assert!(state.is_own_backup(&snapshot(50)), "the project can be deployed again and restored");

        // Now the backup is that of a preview which ended at 60.
        state.ended_previews.insert(project.clone(), Timestamp(60));
        assert!(copy(&state, &default_params()).is_ok(), "an ended preview does not reserve its name");
        assert!(!state.is_own_backup(&snapshot(50)));

        // A new preview gets the name at 70, and is backed up at 90.
        deploy(&mut state, "shop-pr-1", text);
        let db = state.services.get_mut(&"shop-pr-1/db".parse().unwrap()).unwrap();
        db.revisions.values_mut().for_each(|record| record.at = Timestamp(70));
        let PreviewParams { from, name, lifetime, .. } = default_params();
        state.previews.insert(project, Preview { name, from, since: Timestamp(70), lifetime, announced: false });
        state.backups.volumes.entry(volume).or_default().last = Some(snapshot(90));
        // The preview owns the backups from its creation, at 70, up to the newest one in the state, at 90.
        assert_eq!([65, 80, 90, 95].map(|at| state.is_own_backup(&snapshot(at))), [false, true, true, false]);
    }

    #[test]
    fn an_update_keeps_all_data() {
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\n[[service]]\nname = \"web\"\nimage = \"b\"\n\
            [[service]]\nname = \"db\"\nimage = \"c\"\nvolume = { name = \"data\", path = \"/d\" }\n";
        let mut state = shop(text);
        deploy(&mut state, "shop-pr-1", text);
        let PreviewParams { from, name, lifetime, .. } = default_params();
        let preview = Preview { name, from, since: Timestamp(1), lifetime, announced: false };
        state.previews.insert(label("shop-pr-1"), preview);
        // Remove the events of the deploy above. As a regular deploy into a preview, it would make that permanent.
        state.events.clear();

        // A service that is stopped in the original keeps running in the preview.
        state.services.get_mut(&"shop/db".parse().unwrap()).unwrap().stopped = true;
        let copied = copy(&state, &default_params()).unwrap();
        assert_eq!((copied.project.services[&label("db")].replicas, copied.notes.len()), (1, 0));

        // Of two services that are removed from the original, the preview keeps only the one with a volume.
        state.services.remove(&"shop/db".parse().unwrap());
        state.services.remove(&"shop/web".parse().unwrap());
        let copied = copy(&state, &default_params()).unwrap();
        assert_eq!(copied.project.services.keys().collect::<Vec<_>>(), [&label("api"), &label("db")]);
        let db = &copied.project.services[&label("db")];
        assert_eq!((db.replicas, db.volumes.len()), (0, 1));
        assert!(copied.notes[0].contains("shop-pr-1/db"), "{:?}", copied.notes);

        // A volume that the image of `web` declares also counts as data.
        let record = VolumeRecord {
            id: VolumeId(1),
            kind: VolumeKind::Image { service: label("web"), path: "/data".to_owned() },
            node: orca_model::id::NodeId(1),
            location: Location::Docker("0123".to_owned()),
            generation: 1,
            status: VolumeStatus::Ready,
            created: Timestamp(1),
            retained: Vec::new(),
            copy_history: orca_model::volume::copy_history::CopyHistory::default(),
            standby: orca_model::postgres::standby::StandbyRecord::default(),
        };
        state.volumes.insert("shop-pr-1/web-data".parse().unwrap(), record);
        assert_eq!(copy(&state, &default_params()).unwrap().project.services[&label("web")].replicas, 0);
    }

    fn copy_error(state: &State, params: PreviewParams) -> PreviewError {
        copy(state, &params).unwrap_err()
    }

    fn image_override(name: &str) -> SortedMap<Label, String> {
        SortedMap::from([(label(name), "x:1".to_owned())])
    }

    #[test]
    fn an_invalid_preview_is_refused_with_the_reason() {
        let mut state = shop(&without_secrets(SHOP));
        assert!(matches!(
            copy_error(&state, PreviewParams { from: label("else"), ..default_params() }),
            PreviewError::NoProject(_)
        ));
        assert!(matches!(
            copy_error(&state, PreviewParams { name: label(&"x".repeat(60)), ..default_params() }),
            PreviewError::TooLong { .. }
        ));
        assert!(matches!(
            copy_error(&state, PreviewParams { lifetime: Duration::ZERO, ..default_params() }),
            PreviewError::Lifetime
        ));
        assert!(matches!(
            copy_error(&state, PreviewParams { images: image_override("web"), ..default_params() }),
            PreviewError::NoService(_)
        ));
        assert!(matches!(
            copy_error(&state, PreviewParams { images: image_override("any"), ..default_params() }),
            PreviewError::Module(_)
        ));

        state.projects_with_kept_volumes.insert(label("shop-pr-1"));
        assert_eq!(
            copy_error(&state, default_params()),
            PreviewError::Taken(label("shop-pr-1")),
            "it would find their data"
        );

        state.projects_with_kept_volumes.clear();
        deploy(&mut state, "shop-pr-1", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n");
        assert_eq!(copy_error(&state, default_params()), PreviewError::Taken(label("shop-pr-1")));
    }
}
