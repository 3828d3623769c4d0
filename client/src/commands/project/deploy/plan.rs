//! The table of changes that a deploy would apply.

use orca_model::certificate::UntrustedReason;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::ServiceOutcome;
use orca_model::human::{count, short_source};
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::spec::{Allowance, Deploy, ExposedPort, Service, Source, Strategy};
use orca_model::state::RolloutFailure;

use crate::output::Screen;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};

/// The planned outcome of each service and its specification, which is `None` if it is being removed.
pub type Changes<'a> = SortedMap<&'a ServiceName, (&'a ServiceOutcome, Option<&'a Service>)>;

/// Renders the plan, including changes to the cluster's settings.
pub fn render_plan(screen: &Screen, generation: Generation, changes: &Changes<'_>, settings: &[String]) -> Vec<Text> {
    let index = format!("{} {generation}", if screen.is_piped { "index" } else { "cluster state index" });
    let created = count_outcomes(changes, |outcome| matches!(outcome, ServiceOutcome::Created { .. }));
    let removed = count_outcomes(changes, |outcome| matches!(outcome, ServiceOutcome::Removed));
    let changed = count_outcomes(changes, |outcome| matches!(outcome, ServiceOutcome::Changed { .. }));
    if created + removed + changed == 0 && settings.is_empty() {
        return vec![Text::plain(format!("Nothing to change ({index})"))];
    }

    let replaced: Vec<&Service> =
        changes.values().filter_map(|(outcome, spec)| replaces_replicas(outcome).then_some(*spec)?).collect();
    let mut summary = count(created + removed + changed, "service");
    if !replaced.is_empty() {
        let replicas: u64 = replaced.iter().map(|spec| u64::from(spec.replicas)).sum();
        let pace = if replaced.iter().all(|spec| replaces_one_at_a_time(spec)) { " one at a time" } else { "" };
        summary.push_str(&format!(", {} replaced{pace}", count(replicas, "replica")));
    }
    summary.push_str(&format!(", {created} created, {removed} removed"));
    let mut lines =
        vec![Text::styled(TextStyle::Bold, "Plan").append(TextStyle::Plain, format!(" ({index}): {summary}"))];

    // This line can be very long, so it must not determine the widths of the columns.
    if !settings.is_empty() {
        lines.push(
            Text::styled(TextStyle::Yellow, "  ~ cluster.toml")
                .append(TextStyle::Plain, format!("  {}  ", settings.join(", ")))
                .append(TextStyle::Dim, "cluster-wide settings"),
        );
    }
    let rows = changes.iter().filter_map(|(name, (outcome, spec))| row(name, outcome, *spec)).collect();
    lines.extend(Table::new(screen, 2, &["  SERVICE", "CHANGE", "ROLLOUT"].map(left), rows).into_lines());

    let timeout_warnings =
        changes.iter().filter_map(|(name, (outcome, spec))| hold_timeout_warning(name, outcome, (*spec)?));
    lines.extend(timeout_warnings.map(|text| Text::styled(TextStyle::Yellow, format!("  {text}"))));
    lines.extend(shared_volume_notices(changes));
    lines.extend(changes.iter().filter_map(|(name, (outcome, spec))| overlap_notice(name, outcome, (*spec)?)));
    lines
}

fn count_outcomes(changes: &Changes<'_>, predicate: fn(&ServiceOutcome) -> bool) -> u64 {
    changes.values().filter(|(outcome, _)| predicate(outcome)).count() as u64
}

/// A notice about services that remain although they are not in the files, if any.
pub fn unlisted_services_notice(names: &SortedSet<ServiceName>) -> Option<Text> {
    let pronoun = if names.len() == 1 { "it" } else { "them" };
    let list = names.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let text = format!("not in the files, left unchanged: {list} (`orca deploy --prune` removes {pronoun})");
    (!names.is_empty()).then(|| Text::styled(TextStyle::Yellow, text))
}

/// A notice about the host access (allowances) that services lose under the new settings, if any.
pub fn revoked_host_access_notice(lost: &SortedMap<ServiceName, SortedSet<Allowance>>) -> Option<String> {
    if lost.is_empty() {
        return None;
    }

    let services: Vec<String> =
        lost.iter().map(|(name, allowances)| format!("{name} ({})", join_allowances(allowances))).collect();
    let (subject, consequence) =
        if lost.len() == 1 { ("a service uses", "it keeps running") } else { ("services use", "they keep running") };
    Some(format!(
        "cluster.toml no longer allows host access that {subject}: {}; {consequence}, but the next deploy will be \
         refused",
        services.join(", ")
    ))
}

fn join_allowances(allowances: &SortedSet<Allowance>) -> String {
    allowances.iter().map(Allowance::as_str).collect::<Vec<_>>().join(", ")
}

/// Notices about hosts that clients will not trust, with the fix: one line for each reason.
pub fn untrusted_host_notices(hosts: &SortedMap<String, UntrustedReason>) -> Vec<Text> {
    let mut by_reason: SortedMap<UntrustedReason, Vec<&str>> = SortedMap::new();
    for (host, reason) in hosts {
        by_reason.entry(*reason).or_default().push(host);
    }
    by_reason.into_iter().map(|(reason, hosts)| untrusted_notice(reason, &hosts)).collect()
}

fn untrusted_notice(reason: UntrustedReason, hosts: &[&str]) -> Text {
    /// The first few names are enough to identify the problem.
    const HOSTS_SHOWN_MAX: usize = 3;

    let advice = match reason {
        UntrustedReason::NoEmail => {
            "no certificate is requested. Set `acme_email` under [cluster] in cluster.toml, which accepts the terms of \
             the certificate authority; behind a proxy that has a certificate, set `tls = \"off\"`"
        }
        UntrustedReason::NotPublic => {
            "public CAs do not issue certificates for this name. Use a public domain, or set `tls` to your own certificate"
        }
        UntrustedReason::Wildcard => "a wildcard needs a DNS provider. Add its zone to [[acme.dns]] in cluster.toml",
    };

    let mut names = hosts.iter().take(HOSTS_SHOWN_MAX).copied().collect::<Vec<_>>().join(", ");
    if let more @ 1.. = hosts.len().saturating_sub(HOSTS_SHOWN_MAX) {
        names.push_str(&format!(" and {more} more"));
    }
    Text::styled(TextStyle::Yellow, format!("browsers will not trust {names}: {advice}"))
}

/// The ports that will be opened on every node, with their allowed clients.
pub fn opened_port_notices(changes: &Changes<'_>, opened: &SortedMap<ServiceName, Vec<ExposedPort>>) -> Vec<Text> {
    let mut lines = Vec::new();
    for (name, ports) in opened {
        let Some((_, Some(spec))) = changes.get(name) else { continue };
        for (port, exposure) in spec.expose.iter().filter(|(port, _)| ports.contains(port)) {
            let clients = match exposure.from.is_empty() {
                true => "all clients".to_owned(),
                false => exposure.from.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            };
            lines.push(Text::styled(
                TextStyle::Yellow,
                format!("  {name} opens port {port} on every node, for {clients}"),
            ));
        }
    }
    lines
}

/// The volumes that several services share. Volumes with the same name are the same volume, even if that is accidental.
fn shared_volume_notices(changes: &Changes<'_>) -> Vec<Text> {
    let mut users: SortedMap<(&Label, &Label), Vec<(&ServiceName, bool)>> = SortedMap::new();
    for (name, (outcome, spec)) in changes {
        for volume in spec.iter().flat_map(|spec| spec.named_volumes()) {
            users.entry((&name.project, volume)).or_default().push((name, changes_volumes(outcome)));
        }
    }

    let shared_volumes =
        users.into_iter().filter(|(_, users)| users.len() > 1 && users.iter().any(|(_, is_new)| *is_new));
    let lines = shared_volumes.map(|((_, volume), users)| {
        let names: Vec<String> = users.iter().map(|(name, _)| name.to_string()).collect();
        Text::styled(
            TextStyle::Yellow,
            format!("  {} share the volume {volume}, and run on one node", names.join(" and ")),
        )
    });
    lines.collect()
}

/// A notice for a service that seems to rely on "recreate" to run only once, which holds only in a deploy.
fn overlap_notice(name: &ServiceName, outcome: &ServiceOutcome, spec: &Service) -> Option<Text> {
    let is_deployed = matches!(outcome, ServiceOutcome::Created { .. } | ServiceOutcome::Changed { pinned: false, .. });
    let is_single_container = spec.replicas_max() == 1 && !spec.is_module();
    let waits_for_node = spec.exclusive || spec.writes_named_volume();
    (is_deployed && is_single_container && spec.deploy.strategy == Strategy::Recreate && !waits_for_node).then(|| {
        let text = format!("  {name} can run twice while its node is unreachable; `exclusive = true` prevents that");
        Text::styled(TextStyle::Dim, text)
    })
}

fn changes_volumes(outcome: &ServiceOutcome) -> bool {
    match outcome {
        ServiceOutcome::Created { .. } => true,
        ServiceOutcome::Changed { differences, .. } => differences.iter().any(|text| text.starts_with("volume ")),
        ServiceOutcome::Unchanged { .. } | ServiceOutcome::Removed => false,
    }
}

/// Notices about services with too few eligible nodes, and the reason each node is excluded.
pub fn unplaced_service_notices(services: &SortedMap<ServiceName, RolloutFailure>) -> Vec<Text> {
    let lines = services.iter().flat_map(|(name, reason)| {
        let evidence = reason.evidence.iter().map(|item| format!("  {item}"));
        let fix = reason.fix.iter().map(|fix| format!("  fix: {fix}"));
        [format!("{name} cannot be placed now: {}", reason.cause)].into_iter().chain(evidence).chain(fix)
    });
    lines.map(|line| Text::styled(TextStyle::Yellow, line)).collect()
}

fn replaces_replicas(outcome: &ServiceOutcome) -> bool {
    matches!(outcome, ServiceOutcome::Changed { replaces: true, stopped: false, .. })
}

fn stops_first(outcome: &ServiceOutcome, spec: &Service) -> bool {
    spec.stops_before_replacement() || matches!(outcome, ServiceOutcome::Changed { pinned: true, .. })
}

fn replaces_one_at_a_time(spec: &Service) -> bool {
    matches!(spec.deploy.strategy, Strategy::Rolling) && spec.deploy.max_surge + spec.deploy.max_unavailable <= 1
}

fn row(name: &ServiceName, outcome: &ServiceOutcome, spec: Option<&Service>) -> Option<Vec<Text>> {
    let (style, sign, text, method) = match outcome {
        ServiceOutcome::Unchanged { .. } => return None,
        ServiceOutcome::Created { replicas, .. } => {
            let method = match spec {
                Some(spec) if spec.job.is_some() => describe_job(spec),
                Some(spec) => count(*replicas, "replica") + &describe_release_step(spec),
                None => count(*replicas, "replica"),
            };
            (TextStyle::Green, "+", spec.map(describe_source).unwrap_or_default(), method)
        }
        ServiceOutcome::Removed => {
            (TextStyle::Red, "-", "no longer in the files".to_owned(), "drain and stop; volumes are kept".to_owned())
        }
        ServiceOutcome::Changed { replaces, differences, stopped, downtime_ms, .. } => {
            let differences: Vec<String> =
                differences.iter().map(|difference| shorten_image_change(difference)).collect();
            let method = match (stopped, replaces, spec) {
                (true, ..) => "stopped; `orca start` runs it".to_owned(),
                (false, _, Some(spec)) if spec.job.is_some() => describe_job(spec),
                (false, true, Some(spec)) if spec.standby => {
                    "switches over if it has a usable standby, and otherwise restarts".to_owned()
                }
                (false, true, Some(spec)) if stops_first(outcome, spec) => {
                    describe_stop_first(spec, *downtime_ms) + &describe_release_step(spec)
                }
                (false, true, Some(spec)) => describe_strategy(spec.deploy.strategy) + &describe_release_step(spec),
                (false, true, None) => "replaced with its deploy strategy".to_owned(),
                (false, false, _) => "nothing restarted".to_owned(),
            };
            (TextStyle::Yellow, "~", differences.join(", "), method)
        }
    };
    Some(vec![Text::styled(style, format!("{sign} {name}")), Text::plain(text), Text::styled(TextStyle::Dim, method)])
}

/// When a job runs.
fn describe_job(spec: &Service) -> String {
    match spec.schedules.first() {
        Some(schedule) => format!("job, scheduled `{}`", schedule.cron),
        None => "job, runs on demand".to_owned(),
    }
}

/// Describes the step that runs before the new replicas, if any.
fn describe_release_step(spec: &Service) -> String {
    let command = spec.release.as_ref().map(|release| release.command.join(" "));
    command.map_or_else(String::new, |command| format!(", after `{}`", shorten_image_change(&command)))
}

fn describe_source(spec: &Service) -> String {
    match &spec.source {
        Source::Image(image) => short_source(image),
        Source::Module(module) => module.path.clone(),
    }
}

/// Describes the effect on requests when the old replica stops before the new one starts, based on the last measured
/// time between the two (`downtime_ms`).
fn describe_stop_first(spec: &Service, downtime_ms: Option<u64>) -> String {
    let hold = spec.deploy.hold.as_secs();
    let cost = match downtime_ms {
        _ if spec.routes.is_empty() => return describe_strategy(Strategy::Recreate),
        _ if hold == 0 => "requests get 503 in the meantime".to_owned(),
        Some(downtime_ms) => format!("requests wait for about {} s", seconds_rounded_up(downtime_ms)),
        None => format!("requests wait up to {hold} s in the meantime"),
    };
    format!("{}; {cost}", describe_strategy(Strategy::Recreate))
}

/// A warning if requests may have to wait longer than `hold_secs`, the time for which the proxy holds them while no
/// replica is ready.
fn hold_timeout_warning(name: &ServiceName, outcome: &ServiceOutcome, spec: &Service) -> Option<String> {
    let ServiceOutcome::Changed { downtime_ms, .. } = outcome else { return None };
    let hold = spec.deploy.hold;
    let grace = spec.deploy.stop_grace;
    if !replaces_replicas(outcome) || !stops_first(outcome, spec) || spec.routes.is_empty() || hold.is_zero() {
        return None;
    }
    let hold = hold.as_secs();
    match downtime_ms {
        Some(downtime_ms) if seconds_rounded_up(*downtime_ms) > hold => Some(format!(
            "{name}: the last stop and start took {} s, but requests wait for `hold_secs` = {hold} at most, so some \
             will get 503. Raise it, up to {}",
            seconds_rounded_up(*downtime_ms),
            Deploy::HOLD_MAX.as_secs()
        )),
        Some(_) => None,
        None if grace.as_secs() > hold => Some(format!(
            "{name}: stopping may take {} s (`stop_grace_secs`), but requests wait for `hold_secs` = {hold} at most",
            grace.as_secs()
        )),
        None => None,
    }
}

/// Rounds up to whole seconds.
fn seconds_rounded_up(millis: u64) -> u64 {
    millis.div_ceil(1000)
}

fn describe_strategy(strategy: Strategy) -> String {
    match strategy {
        Strategy::Rolling => "start new, move traffic, drain old".to_owned(),
        Strategy::Recreate => "stop old, then start new".to_owned(),
        Strategy::BlueGreen => "start all new, move all traffic at once, drain old".to_owned(),
        Strategy::Canary { weight } => {
            format!("start one new replica, send it {weight}% of the requests, wait for `orca promote`")
        }
    }
}

/// `image myorg/api:1.4.2 -> myorg/api:1.4.3` becomes `myorg/api:1.4.2 -> 1.4.3`.
fn shorten_image_change(difference: &str) -> String {
    let images = difference.strip_prefix("image ").and_then(|rest| rest.split_once(" -> "));
    // Image names contain no spaces. Other differences with this prefix describe a change to an image.
    let images = images.filter(|(old, _)| !old.contains(' '));
    let Some((old, new)) = images else { return difference.to_owned() };
    if new.starts_with("module ") {
        return difference.to_owned();
    }

    let old = short_source(old);
    let new = short_source(new);
    match (old.rsplit_once(':'), new.rsplit_once(':')) {
        (Some((repository, _)), Some((other, tag))) if repository == other => format!("{old} -> {tag}"),
        _ => format!("{old} -> {new}"),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_config::toml::{SourceFile, project};
    use orca_model::id::Revision;

    use super::*;
    use crate::output::sample::{screen, service_name, to_plain_text};

    #[test]
    fn only_image_name_differences_are_shortened() {
        for (difference, short) in [
            ("image myorg/api:1.4.2 -> myorg/api:1.4.3", "myorg/api:1.4.2 -> 1.4.3"),
            ("image changed: sha256:0123456789ab -> sha256:ba9876543210", ""),
            ("port 80 -> 81", ""),
        ] {
            assert_eq!(shorten_image_change(difference), if short.is_empty() { difference } else { short });
        }
    }

    #[test]
    fn a_plan_shows_the_change_and_strategy_of_each_service() {
        let text = "[[service]]\nname = \"api\"\nimage = \"myorg/api:1.4.3\"\nreplicas = 3\n\
                    [[service]]\nname = \"db\"\nimage = \"docker.io/library/postgres:17\"\n";
        let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
        let project = project(&file, &Label::new("shop").unwrap()).unwrap();
        let spec = |label: &str| project.services.get(&Label::new(label).unwrap());
        let api = service_name("shop/api");
        let cron = service_name("shop/cron");
        let db = service_name("shop/db");
        let old = service_name("shop/old");

        let changed = ServiceOutcome::Changed {
            from: Revision(4),
            revision: Revision(5),
            replaces: true,
            differences: vec!["image myorg/api:1.4.2 -> myorg/api:1.4.3".to_owned(), "env LEVEL changed".to_owned()],
            stopped: false,
            downtime_ms: None,
            pinned: false,
        };
        let unchanged =
            ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: false, is_known_to_become_ready: true };
        let created = ServiceOutcome::Created { revision: Revision(1), replicas: 1 };
        let changes: Changes<'_> = SortedMap::from([
            (&api, (&changed, spec("api"))),
            (&cron, (&unchanged, None)),
            (&db, (&created, spec("db"))),
            (&old, (&ServiceOutcome::Removed, None)),
        ]);
        expect![[r#"
            Plan (index 4182): 3 services, 3 replicas replaced one at a time, 1 created, 1 removed
              ~ shop/api  myorg/api:1.4.2 -> 1.4.3, env LEVEL changed  start new, move traffic, drain old
              + shop/db   postgres:17                                  1 replica
              - shop/old  no longer in the files                       drain and stop; volumes are kept
        "#]]
        .assert_eq(&to_plain_text(&render_plan(&screen(), Generation(4182), &changes, &[])));

        let stopped = ServiceOutcome::Changed {
            from: Revision(4),
            revision: Revision(5),
            replaces: true,
            differences: vec!["replicas 1 -> 2".to_owned()],
            stopped: true,
            downtime_ms: None,
            pinned: false,
        };
        let changes: Changes<'_> = SortedMap::from([(&api, (&stopped, spec("api")))]);
        expect![[r#"
            Plan (index 4182): 1 service, 0 created, 0 removed
              ~ shop/api  replicas 1 -> 2  stopped; `orca start` runs it
        "#]]
        .assert_eq(&to_plain_text(&render_plan(&screen(), Generation(4182), &changes, &[])));

        let widened = ["allow_host /srv added".to_owned()];
        expect![[r#"
            Plan (index 4182): 0 services, 0 created, 0 removed
              ~ cluster.toml  allow_host /srv added  cluster-wide settings
        "#]]
        .assert_eq(&to_plain_text(&render_plan(&screen(), Generation(4182), &Changes::new(), &widened)));

        let nothing: Changes<'_> = SortedMap::from([(&cron, (&unchanged, None))]);
        expect![[r#"
            Nothing to change (index 4182)
        "#]]
        .assert_eq(&to_plain_text(&render_plan(&screen(), Generation(4182), &nothing, &[])));
    }

    /// The rows of a plan that replaces a service with a volume.
    fn render_replacement(deploy: &str, extra: &str, downtime_ms: Option<u64>) -> String {
        let text = format!(
            "[[service]]\nname = \"db\"\nimage = \"db:2\"\n{extra}\nvolume = {{ name = \"d\", path = \"/d\" }}\n\
             [service.deploy]\n{deploy}\n"
        );
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let project = project(&file, &Label::new("shop").unwrap()).unwrap();
        let differences = vec!["image db:1 -> db:2".to_owned()];
        let from = Revision(1);
        let revision = Revision(2);
        let outcome = ServiceOutcome::Changed {
            from,
            revision,
            replaces: true,
            differences,
            stopped: false,
            downtime_ms,
            pinned: false,
        };
        let db = service_name("shop/db");
        let changes: Changes<'_> = SortedMap::from([(&db, (&outcome, project.services.values().next()))]);
        to_plain_text(&render_plan(&screen(), Generation(4), &changes, &[]).split_off(1))
    }

    #[test]
    fn a_plan_shows_how_long_requests_wait_while_a_replica_is_replaced() {
        let routed = "port = 80\ndomain = \"a.test\"";
        let all = [
            render_replacement("", routed, None),
            render_replacement("", routed, Some(2_100)),
            render_replacement("", routed, Some(14_100)),
            render_replacement("stop_grace_secs = 30", routed, None),
            render_replacement("hold_secs = 0", routed, Some(2_100)),
            render_replacement("", "", Some(2_100)),
        ];
        expect![[r#"
            plans
              ~ shop/db  db:1 -> 2  stop old, then start new; requests wait up to 10 s in the meantime
              ~ shop/db  db:1 -> 2  stop old, then start new; requests wait for about 3 s
              ~ shop/db  db:1 -> 2  stop old, then start new; requests wait for about 15 s
              shop/db: the last stop and start took 15 s, but requests wait for `hold_secs` = 10 at most, so some will get 503. Raise it, up to 60
              ~ shop/db  db:1 -> 2  stop old, then start new; requests wait up to 10 s in the meantime
              shop/db: stopping may take 30 s (`stop_grace_secs`), but requests wait for `hold_secs` = 10 at most
              ~ shop/db  db:1 -> 2  stop old, then start new; requests get 503 in the meantime
              ~ shop/db  db:1 -> 2  stop old, then start new
        "#]].assert_eq(&format!("plans\n{}", all.concat()));
    }

    #[test]
    fn a_pinned_service_is_shown_as_stop_first_whatever_its_strategy() {
        let text = "[[service]]\nname = \"db\"\nimage = \"db:2\"\n".to_owned();
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let project = project(&file, &Label::new("shop").unwrap()).unwrap();
        let outcome = ServiceOutcome::Changed {
            from: Revision(1),
            revision: Revision(2),
            replaces: true,
            differences: vec!["image db:1 -> db:2".to_owned()],
            stopped: false,
            downtime_ms: None,
            pinned: true,
        };
        let db = service_name("shop/db");
        let changes: Changes<'_> = SortedMap::from([(&db, (&outcome, project.services.values().next()))]);
        let shown = to_plain_text(&render_plan(&screen(), Generation(4), &changes, &[]));
        assert!(shown.contains("stop old, then start new"), "{shown}");
    }

    #[test]
    fn a_plan_mentions_exclusive_for_a_recreated_service_without_a_volume() {
        let recreate = "deploy.strategy = \"recreate\"";
        for (keys, is_mentioned) in [
            (recreate, true),
            ("", false),
            ("exclusive = true", false),
            ("volume = { name = \"d\", path = \"/d\" }", false),
        ] {
            let text = format!("[[service]]\nname = \"bot\"\nimage = \"bot\"\n{keys}\n");
            let file = SourceFile { name: "service.toml".to_owned(), text };
            let project = project(&file, &Label::new("shop").unwrap()).unwrap();
            let outcome = ServiceOutcome::Created { revision: Revision(1), replicas: 1 };
            let bot = service_name("shop/bot");
            let changes: Changes<'_> = SortedMap::from([(&bot, (&outcome, project.services.values().next()))]);
            let shown = to_plain_text(&render_plan(&screen(), Generation(4), &changes, &[]));
            assert_eq!(shown.contains("`exclusive = true`"), is_mentioned, "{shown}");
        }
    }

    fn unlisted_notice(names: &[&str]) -> Option<Text> {
        unlisted_services_notice(&names.iter().map(|text| service_name(text)).collect())
    }

    #[test]
    fn services_missing_from_the_files_are_listed() {
        assert!(unlisted_notice(&[]).is_none());
        expect![[r#"
            not in the files, left unchanged: shop/old (`orca deploy --prune` removes it)
            not in the files, left unchanged: shop/old, shop/older (`orca deploy --prune` removes them)
        "#]]
        .assert_eq(&to_plain_text(&[
            unlisted_notice(&["shop/old"]).unwrap(),
            unlisted_notice(&["shop/old", "shop/older"]).unwrap(),
        ]));
    }

    fn with_reason(reason: UntrustedReason, names: &[&str]) -> Vec<(String, UntrustedReason)> {
        names.iter().map(|name| ((*name).to_owned(), reason)).collect()
    }

    #[test]
    fn untrusted_hosts_are_grouped_by_their_fix() {
        let all = [
            with_reason(
                UntrustedReason::NoEmail,
                &["a.example.com", "b.example.com", "c.example.com", "d.example.com"],
            ),
            with_reason(UntrustedReason::NotPublic, &["shop.test"]),
            with_reason(UntrustedReason::Wildcard, &["*.example.com"]),
        ];
        expect![[r#"
            browsers will not trust a.example.com, b.example.com, c.example.com and 1 more: no certificate is requested. Set `acme_email` under [cluster] in cluster.toml, which accepts the terms of the certificate authority; behind a proxy that has a certificate, set `tls = "off"`
            browsers will not trust shop.test: public CAs do not issue certificates for this name. Use a public domain, or set `tls` to your own certificate
            browsers will not trust *.example.com: a wildcard needs a DNS provider. Add its zone to [[acme.dns]] in cluster.toml
        "#]].assert_eq(&to_plain_text(&untrusted_host_notices(&all.concat().into_iter().collect())));
    }

    fn allowance(text: &str) -> Allowance {
        Allowance::from(text.to_owned())
    }

    #[test]
    fn revoked_allowances_are_listed_with_their_services() {
        assert_eq!(revoked_host_access_notice(&SortedMap::new()), None);
        let lost = SortedMap::from([
            (service_name("pola/w"), SortedSet::from([allowance("/srv/share")])),
            (service_name("shop/db"), SortedSet::from([allowance("/srv/db"), allowance("network")])),
        ]);
        expect![[r#"cluster.toml no longer allows host access that services use: pola/w (/srv/share), shop/db (/srv/db, network); they keep running, but the next deploy will be refused"#]]
            .assert_eq(&revoked_host_access_notice(&lost).unwrap());
    }

    #[test]
    fn long_cluster_settings_do_not_widen_the_rows_of_services() {
        let db = service_name("shop/db");
        let changes: Changes<'_> = SortedMap::from([(&db, (&ServiceOutcome::Removed, None))]);
        let lines = render_plan(&screen(), Generation(4), &changes, &["x".repeat(200)]);
        assert_eq!(lines[2].render(false), "  - shop/db  no longer in the files  drain and stop; volumes are kept");
    }
}
