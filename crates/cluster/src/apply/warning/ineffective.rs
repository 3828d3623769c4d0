//! Warnings about values that are accepted but cannot take effect. They are not errors, because files with such values
//! already deploy. A key that is set to its default cannot be distinguished from an absent one, and is not reported.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::network::path::{covers, is_api_path};
use orca_model::spec::container::PullPolicy;
use orca_model::spec::edge::{RedirectFrom, Sticky};
use orca_model::spec::{
    Deploy, Host, HostLimits, Probe, SecretsAs, Service, Settings, Source, Strategy, cron, outbound,
};
use orca_model::state::State;

use crate::warning::Warning;

#[derive(Default)]
struct Warnings {
    /// `None` for the settings.
    service: Option<ServiceName>,
    found: Vec<Warning>,
}

pub fn service_warnings(state: &State, put: &PutServices) -> Vec<Warning> {
    let settings = put.settings.as_deref().unwrap_or(&state.settings);
    let mut all = Vec::new();
    for (label, spec) in &put.services {
        let name = ServiceName::new(put.project.clone(), label.clone());
        all.extend(spec_warnings(name, spec, settings));
    }
    all
}

pub fn settings_warnings(settings: &Settings) -> Vec<Warning> {
    let mut warnings = Warnings::default();
    let reason = "a cluster keeps the name that it was created with, which `orca status` shows";
    warnings.add_if_ignored(settings.name.is_some(), "[cluster] name", reason);
    let reason = "set the ORCA_LOG environment variable on each node instead";
    warnings.add_if_ignored(settings.log_level.is_some(), "[cluster] log_level", reason);

    let is_unused = settings.acme_directory.is_some() && settings.acme_email.is_none();
    warnings.add_if_ignored(is_unused, "acme_directory", "no certificate is ordered without `acme_email`");
    let reason = "`service_cidr` overlaps the default `container_cidr`; change one of the two ranges";
    warnings.add_if_ignored(settings.container_cidr().is_none(), "[network] tunnel", reason);
    for network in &settings.allow_outbound {
        let ends = [network.network(), network.broadcast()];
        // The first and last addresses of `0.0.0.0/0` and `::/0` are refused, but those between them are allowed.
        let is_refused = network.prefix_len() > 0 && ends.into_iter().all(outbound::is_always_refused);
        let reason = format!("{network} is link-local, multicast or unspecified, and is always refused");
        warnings.add_if_ignored(is_refused, "[policy] allow_outbound", &reason);
    }

    if let Some(gitops) = settings.gitops.as_ref().filter(|gitops| gitops.repo.is_none()) {
        for (key, is_set) in [
            ("[gitops] branch", gitops.branch.is_some()),
            ("[gitops] path", gitops.path.is_some()),
            ("[gitops] interval", gitops.interval_secs.is_some()),
            ("[gitops] credential", gitops.credential.is_some()),
        ] {
            warnings.add_if_ignored(is_set, key, "it applies only to `repo`, which is not set");
        }
    }

    if let Some(backup) = &settings.backup {
        let is_unused = backup.region.is_some() && backup.repository.is_directory();
        warnings.add_if_ignored(is_unused, "[backup] region", "the repository is a directory");
        backup.schedule.iter().chain(&backup.drill).for_each(|schedule| warnings.check_schedule(schedule));
    }

    let has_no_events = settings.notify.iter().any(|notify| notify.events.is_empty());
    warnings.add_if_ignored(
        has_no_events,
        "[[notify]]",
        "its `events` list is empty; remove the key to get the default events",
    );
    warnings.found
}

fn spec_warnings(name: ServiceName, spec: &Service, settings: &Settings) -> Vec<Warning> {
    let mut warnings = Warnings { service: Some(name), found: Vec::new() };
    spec.schedules.iter().for_each(|schedule| warnings.check_schedule(&schedule.cron));
    warnings.check_rollout(spec);
    warnings.check_probes(spec);
    warnings.check_edge(spec);
    warnings.check_api_routes(spec, settings);
    warnings.check_volumes(spec, settings);
    match &spec.source {
        Source::Image(image) => warnings.check_container(spec, image),
        Source::Module(_) => warnings.check_module(spec, settings),
    }

    let is_pinned = spec.placement.node.is_some() && spec.placement.spread.is_some();
    warnings.add_if_ignored(is_pinned, "placement.spread", "`placement.node` puts all replicas on one node");
    warnings.found
}

impl Warnings {
    fn add_if_ignored(&mut self, is_ignored: bool, key: &str, reason: &str) {
        if is_ignored {
            let service = self.service.clone();
            self.found.push(Warning::IgnoredKey { service, key: key.to_owned(), reason: reason.to_owned() });
        }
    }

    fn advise(&mut self, text: String) {
        self.found.push(Warning::Advice { service: self.service.clone(), text });
    }

    fn check_schedule(&mut self, schedule: &str) {
        cron::warnings(schedule).into_iter().for_each(|text| self.advise(format!("in schedule `{schedule}`, {text}")));
    }

    fn check_api_routes(&mut self, spec: &Service, settings: &Settings) {
        for route in &spec.routes {
            let is_api_host = matches!(&route.host, Host::Exact(name) if Some(name) == settings.domain.as_ref());
            if is_api_host && is_api_path(route.path.as_bytes()) {
                self.advise(format!(
                    "the route `{route}` receives no requests: the cluster's API serves that path; use another \
                     domain or path"
                ));
            }
        }
    }

    fn check_rollout(&mut self, spec: &Service) {
        let deploy = &spec.deploy;
        if matches!(deploy.strategy, Strategy::BlueGreen | Strategy::Recreate) {
            let reason = "only the strategies \"rolling\" and \"canary\" replace replicas in steps";
            self.add_if_ignored(deploy.max_surge != 1, "deploy.max_surge", reason);
            self.add_if_ignored(deploy.max_unavailable != 0, "deploy.max_unavailable", reason);
        }

        // A single replica may be replaced stop-first because of a volume in its image.
        let is_never_held =
            deploy.hold != Deploy::REQUEST_HOLD_TIMEOUT && !spec.stops_before_replacement() && spec.replicas > 1;
        self.add_if_ignored(is_never_held, "deploy.hold_secs", "new replicas start before the old ones stop");
        if deploy.websocket_drain != Deploy::WEBSOCKET_DRAIN && !deploy.websocket_drain.is_zero() {
            let key = "deploy.websocket_drain_secs";
            if spec.stops_before_replacement() {
                self.add_if_ignored(true, key, "the old replica stops first, so its WebSockets are closed immediately");
            } else if deploy.websocket_drain > deploy.drain_timeout {
                self.advise(format!("`{key}` is never reached: `deploy.drain_timeout_secs` is shorter"));
            }
        }
    }

    fn check_probes(&mut self, spec: &Service) {
        let is_set = spec.liveness.as_ref().is_some_and(|probe| probe.success_threshold != Probe::SUCCESS_THRESHOLD);
        self.add_if_ignored(is_set, "liveness.success_threshold", "one success resets the count of failures");
        let earliest = spec.readiness.as_ref().map_or(Duration::ZERO, |probe| {
            probe.initial_delay + probe.interval * probe.success_threshold.saturating_sub(1)
        });
        if earliest >= spec.deploy.ready_timeout {
            self.advise(format!(
                "the readiness probe needs at least {} s to pass (`initial_delay_secs`, `success_threshold`), but a \
                 deploy fails after {} s; raise `deploy.ready_timeout_secs`",
                earliest.as_secs_f64(),
                spec.deploy.ready_timeout.as_secs_f64()
            ));
        }
    }

    fn check_edge(&mut self, spec: &Service) {
        let edge = &spec.edge;
        let is_single = edge.sticky != Sticky::Off && spec.single_writer_volume().is_some();
        self.add_if_ignored(is_single, "sticky", "a service with a writable named volume has only one replica");
        for allowed in &edge.allow {
            let is_denied = edge.deny.iter().any(|denied| denied.contains(allowed));
            self.add_if_ignored(is_denied, "allow", &format!("`deny` contains {allowed} and takes precedence"));
        }

        for denied in edge.deny.iter().filter(|_| !edge.allow.is_empty()) {
            let overlaps = edge.allow.iter().any(|allowed| allowed.contains(denied) || denied.contains(allowed));
            self.add_if_ignored(!overlaps, "deny", &format!("{denied} is outside `allow`, and is refused already"));
        }

        for (index, redirect) in edge.redirects.iter().enumerate() {
            let (path, is_prefix) = match &redirect.from {
                RedirectFrom::Host(_) => continue,
                RedirectFrom::Path(path) => (path, false),
                RedirectFrom::Prefix(path) => (path, true),
            };
            let is_shadowed = edge.redirects[..index]
                .iter()
                .any(|earlier| matches!(&earlier.from, RedirectFrom::Prefix(prefix) if is_below(path, prefix)));
            let is_routed = spec
                .routes
                .iter()
                .any(|route| is_below(path, &route.path) || (is_prefix && is_below(&route.path, path)));
            self.add_if_ignored(
                is_shadowed,
                "redirects",
                &format!("an earlier redirect matches {path}; move this one up"),
            );
            self.add_if_ignored(!is_routed, "redirects", &format!("{path} is not in `routes`"));
        }
    }

    fn check_volumes(&mut self, spec: &Service, settings: &Settings) {
        if settings.backup.is_none() {
            let reason = "cluster.toml has no [backup] table";
            self.add_if_ignored(spec.backup.is_some(), "[service.backup]", reason);
            self.add_if_ignored(spec.volumes.iter().any(|volume| volume.backup == Some(true)), "volume.backup", reason);
        }
        let has_no_replica = spec.job.is_some() && spec.pre_backup_command().is_some();
        self.add_if_ignored(has_no_replica, "backup.before", "it runs in a replica, and a job has none");
        for volume in spec.volumes.iter().filter(|volume| volume.read_only) {
            let reason = format!("{} is mounted read-only", volume.path);
            self.add_if_ignored(spec.container.shared_paths.contains(&volume.path), "shared_paths", &reason);
            self.add_if_ignored(spec.container.ephemeral_paths.contains(&volume.path), "ephemeral_paths", &reason);
        }
    }

    fn check_container(&mut self, spec: &Service, image: &str) {
        let options = &spec.container;
        let has_secrets = spec.env.values().any(|value| value.secrets().next().is_some());
        let is_unused = spec.secrets_as == SecretsAs::Files && !has_secrets;
        self.add_if_ignored(is_unused, "secrets_as", "no variable in `env` refers to a secret");
        let is_unused = spec.registry.is_some() && options.pull_policy == PullPolicy::Never;
        self.add_if_ignored(is_unused, "registry", "`pull_policy` is \"never\"");
        let is_pinned = options.pull_policy == PullPolicy::Always && image.contains("@sha256:");
        self.add_if_ignored(is_pinned, "pull_policy", "a digest always refers to the same image");
        if spec.host.privileged {
            let reason = "a privileged container has all capabilities";
            self.add_if_ignored(!options.cap_add.is_empty(), "cap_add", reason);
            self.add_if_ignored(!options.cap_drop.is_empty(), "cap_drop", reason);
        }

        for name in options.cap_drop.intersection(&options.cap_add) {
            self.advise(format!("{name} is in both `cap_add` and `cap_drop`, so one of the entries has no effect"));
        }

        let is_killed = matches!(options.stop_signal.as_deref(), Some("SIGKILL" | "KILL" | "9"));
        let is_unused = is_killed && spec.deploy.stop_grace != Deploy::STOP_GRACE && !spec.deploy.stop_grace.is_zero();
        self.add_if_ignored(is_unused, "deploy.stop_grace_secs", "`stop_signal` kills the process immediately");
        if options.shm_size.zip(spec.resources.memory).is_some_and(|(shared, memory)| shared > memory) {
            self.advise("`shm_size` is larger than `resources.memory`, which also limits shared memory".to_owned());
        }
    }

    fn check_module(&mut self, spec: &Service, settings: &Settings) {
        if spec.resources.cpu.is_some() {
            self.advise("`resources.cpu` does not limit a module; it only reserves capacity on the node".to_owned());
        }

        let limits = &spec.limits;
        for ((key, size), (_, default)) in limits.host.sizes().into_iter().zip(HostLimits::DEFAULT.sizes()) {
            if size != default && size > limits.memory {
                self.advise(format!("`module.{key}` is larger than the instance's memory; raise `resources.memory`"));
            }
        }

        for entry in &limits.outbound {
            // The address of any other name is known only at the time of a request.
            let address = match entry.split_once(':').map_or(entry.as_str(), |(host, _)| host) {
                "localhost" => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
                host => host.parse().ok(),
            };
            let is_blocked = address.is_some_and(|address| !outbound::is_permitted(&settings.allow_outbound, address));
            let reason = format!("{entry} is not public, and `[policy] allow_outbound` does not allow it");
            self.add_if_ignored(is_blocked, "module.outbound", &reason);
        }
    }
}

fn is_below(path: &str, prefix: &str) -> bool {
    covers(prefix.as_bytes(), path.as_bytes())
}

#[cfg(test)]
mod tests {
    use orca_config::toml;
    use orca_config::toml::SourceFile;

    use super::*;
    use crate::apply::put::tests::put;

    fn settings(text: &str) -> Settings {
        toml::settings(&SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() }).unwrap()
    }

    fn warnings(cluster: &str, keys: &str) -> Vec<String> {
        let mut put = put("shop", &format!("[[service]]\nname = \"web\"\n{keys}\n"));
        put.settings = Some(Box::new(settings(cluster)));
        crate::warning::render(&service_warnings(&State::default(), &put))
    }

    #[track_caller]
    fn assert_one(warnings: &[String], expected: &str) {
        assert!(matches!(warnings, [only] if only.contains(expected)), "{expected}: {warnings:?}");
    }

    #[test]
    fn a_route_that_the_api_overrides_gets_a_warning() {
        let keys =
            "image = 'web:1'\nport = 80\ndomains = ['orca.test', 'a.test']\nroutes = ['/api/v1/*', '/api/v10/*']";

        assert_one(&warnings("cluster.domain = 'orca.test'", keys), "the cluster's API serves that path");
    }

    #[test]
    fn each_ineffective_value_of_a_container_gets_one_warning() {
        let web = "image = 'web:1'\nport = 80\nroutes = ['/a/*']\n";
        let data = "volume = [{ name = 'data', path = '/data' }]";
        let certs = "volume = [{ host = '/srv/a', path = '/a', read_only = true }]";
        for (keys, extra_keys, expected) in [
            ("deploy = { strategy = 'blue-green', max_surge = 2 }", "", "shop/web: `deploy.max_surge`"),
            ("deploy.max_unavailable = 1", data, "`deploy.max_unavailable`"),
            ("deploy.hold_secs = 30", "replicas = 2", "`deploy.hold_secs`"),
            ("deploy.websocket_drain_secs = 20", data, "closed immediately"),
            ("deploy.websocket_drain_secs = 60", "", "is never reached"),
            ("liveness = { tcp = true, success_threshold = 2 }", "", "`liveness.success_threshold`"),
            ("readiness = { tcp = true, initial_delay_secs = 600 }", "", "at least 600 s"),
            ("sticky = 'cookie'", data, "`sticky`"),
            ("allow = ['10.1.0.0/16']", "deny = ['10.0.0.0/8']", "`allow` has no effect"),
            ("allow = ['10.1.0.0/16']", "deny = ['10.2.0.0/16']", "`deny` has no effect"),
            ("redirects = [{ from = '/b', to = '/a' }]", "", "/b is not in `routes`"),
            ("redirects = [{ from = '/a/b/*', to = '/a' }, { from = '/a/b/c', to = '/a' }]", "", "matches /a/b/c"),
            ("backup.before = ['sync']", data, "`[service.backup]`"),
            ("volume = [{ name = 'data', path = '/data', backup = true }]", "", "`volume.backup`"),
            ("shared_paths = ['/a']", certs, "`shared_paths`"),
            ("ephemeral_paths = ['/a']", certs, "`ephemeral_paths`"),
            ("secrets_as = 'files'", "", "`secrets_as`"),
            ("registry = { username = 'a', password = '${secrets.A}' }", "pull_policy = 'never'", "`registry`"),
            ("cap_drop = ['ALL']", "privileged = true", "`cap_drop`"),
            ("cap_drop = ['CHOWN']", "cap_add = ['CHOWN']", "CHOWN is in both"),
            ("deploy.stop_grace_secs = 60", "stop_signal = 'SIGKILL'", "`deploy.stop_grace_secs`"),
            ("shm_size = '1Gi'", "resources.memory = '512Mi'", "`shm_size`"),
            ("placement = { node = 'n1', spread = 'rack' }", "", "`placement.spread`"),
        ] {
            assert_one(&warnings("", &format!("{web}{keys}\n{extra_keys}")), expected);
        }

        let pinned = format!("image = 'web@sha256:{}'\npull_policy = 'always'", "a".repeat(64));
        assert_one(&warnings("", &pinned), "`pull_policy`");
        let mut job = put("shop", "[[job]]\nname = 'a'\nimage = 'a'\nbackup.before = ['sync']\n");
        job.settings = Some(Box::new(settings("backup.repository = '/mnt/a'")));
        assert_one(&crate::warning::render(&service_warnings(&State::default(), &job)), "a job has none");
    }

    #[test]
    fn each_ineffective_value_of_a_module_gets_one_warning() {
        for (keys, expected) in [
            ("triggers = ['cron:*/90 * * * *']", "`*/90` means hourly"),
            ("resources.cpu = 1", "`resources.cpu`"),
            ("module.max_call_size = '128Mi'", "`module.max_call_size`"),
            ("module.outbound = ['10.0.0.5:8080']", "10.0.0.5:8080 is not public"),
            ("module.outbound = ['localhost']", "localhost is not public"),
        ] {
            assert_one(&warnings("", &format!("module.path = 'a.wasm'\n{keys}")), expected);
        }
    }

    #[test]
    fn each_ineffective_setting_gets_one_warning() {
        for (text, expected) in [
            ("cluster.acme_directory = 'https://ca.test/dir'", "cluster.toml: `acme_directory`"),
            ("policy.allow_outbound = ['169.254.0.0/16', '0.0.0.0/0', '::/0']", "169.254.0.0/16 is link-local"),
            ("gitops = { branch = 'prod', prune = true }", "`[gitops] branch`"),
            ("backup = { repository = '/mnt/a', region = 'eu' }", "`[backup] region`"),
            ("backup = { repository = '/mnt/a', drill = '0 */36 * * *' }", "`*/36` means daily"),
            ("[[notify]]\nwebhook = 'https://a.test'\nevents = []", "`events` list is empty"),
        ] {
            assert_one(&crate::warning::render(&settings_warnings(&settings(text))), expected);
        }
    }

    #[test]
    fn effective_values_get_no_warning() {
        let cluster = include_str!("../../../../../docs/reference/cluster.toml");
        assert_eq!(settings_warnings(&settings(cluster)), []);
        let mut documented = put("shop", include_str!("../../../../../docs/reference/service.toml"));
        documented.settings = Some(Box::new(settings(cluster)));
        // The reference shows every key, so it has both `node` and `spread`.
        assert_one(&crate::warning::render(&service_warnings(&State::default(), &documented)), "`placement.spread`");
        assert_eq!(warnings(cluster, "module = { path = 'a.wasm', outbound = ['10.0.5.1'] }"), Vec::<String>::new());
    }
}
