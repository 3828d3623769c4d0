//! Reads the cluster-wide settings in `cluster.toml`.
//!
//! The methods of [`Table`] and [`Item`] report an invalid value and return `None`, so reading continues as if the key
//! were absent. If a table is absent, the function that reads it sees an empty one.

use orca_model::git::gitops;
use orca_model::git::gitops::GitOps;
use orca_model::id::Label;
use orca_model::network;
use orca_model::network::overlay::{CONTAINER_CIDR, DEFAULT_TUNNEL_PORT, TunnelKind, overlaps};
use orca_model::network::xdp::XdpMode;
use orca_model::spec::{Host, ProxySettings, Settings, Update};
use orca_rules::check;

use super::table::{Item, Table};
use super::{edge, observability};

pub(super) fn read(root: &mut Table<'_>) -> Settings {
    let mut settings = root.table("cluster", |cluster| {
        let log_level = cluster.get("log_level").and_then(|item| item.word(&check::LOG_LEVELS));
        Settings {
            name: cluster.get("name").and_then(|item| item.parse(Label::new, Some("for example \"prod\""))),
            domain: cluster.get("domain").and_then(|item| domain(&item)),
            apps_domain: cluster.get("apps_domain").and_then(|item| domain(&item)),
            log_level: log_level.map(|level| level.to_owned()),
            acme_email: cluster.string("acme_email").map(str::to_owned),
            // The default value is treated as unset.
            acme_directory: cluster
                .string("acme_directory")
                .filter(|url| *url != Settings::ACME_DIRECTORY)
                .map(str::to_owned),
            ..Settings::default()
        }
    });

    root.table("network", |table| read_network(table, &mut settings));
    root.table("policy", |policy| {
        let entries = policy.get("allow_host");
        settings.allow_host = entries.iter().flat_map(Item::strings).map(|(_, text)| text.to_owned().into()).collect();
        settings.allow_outbound = edge::networks(policy, "allow_outbound");
    });

    settings.grants = root.table("project", super::grant::read);
    settings.proxy = root.table("proxy", proxy);
    settings.floating_address = root.table("floating_address", super::floating_address::read);
    settings.gitops = root.table("gitops", gitops);
    settings.acme = super::acme::read(root);
    settings.public_dns = root.table("public_dns", super::public_dns::read);
    settings.ai = super::ai::read(root);

    settings.update = root.table("update", |update| {
        let key = update.string("key").map(str::to_owned);
        let index = update.string("index").map(str::to_owned);
        // A key without an index is kept with an empty index, which validation reports.
        (index.is_some() || key.is_some()).then(|| Update { index: index.unwrap_or_default(), key })
    });

    settings.backup = super::backup::settings(root);
    settings.registries = super::registry::read(root);
    settings.observability = observability::observability(root).map(Box::new);
    settings.notify = observability::notify(root);
    settings
}

/// Reads `[network]`. A default value is stored as unset, so that stating it changes nothing.
fn read_network(table: &mut Table<'_>, settings: &mut Settings) {
    // This key is always refused. If its value is not a string, `string` has already reported that instead.
    if let Some(item) = table.get("node_interface")
        && item.string().is_some()
    {
        item.report_unsupported_key(
            "`node_interface`",
            "remove it: nodes reach each other at the addresses they joined with",
        );
    }

    let service_cidr = table.get("service_cidr").and_then(|item| item.parse(network::range, Some(network::CIDR_HINT)));
    settings.service_cidr = service_cidr.filter(|range| *range != network::SERVICE_CIDR);

    let xdp = table.get("xdp").and_then(|item| item.word(&XdpMode::ALL.map(XdpMode::name)));
    settings.xdp = XdpMode::ALL.into_iter().find(|mode| Some(mode.name()) == xdp).unwrap_or_default();

    let hint = Some(network::CONTAINER_CIDR_HINT);
    let container_cidr = table.get("container_cidr").and_then(|item| item.parse(network::container_range, hint));

    // The default range is stored if it overlaps the service range, so that validation reports the overlap at this key.
    let service_range = settings.service_cidr();
    settings.container_cidr =
        container_cidr.filter(|range| *range != CONTAINER_CIDR || overlaps(*range, service_range));

    let tunnel = table.get("tunnel").and_then(|item| item.word(&TunnelKind::ALL.map(TunnelKind::name)));
    settings.tunnel = TunnelKind::ALL.into_iter().find(|kind| Some(kind.name()) == tunnel).unwrap_or_default();

    let port = table.get("tunnel_port").and_then(|item| {
        let number = item.count()?;
        let port = u16::try_from(number).ok();
        if port.is_none() {
            item.report_invalid(format!("{number} is out of range: 1 to 65535"), None);
        }
        port
    });

    settings.tunnel_port = port.filter(|port| *port != DEFAULT_TUNNEL_PORT);
    settings.connections_per_second = table.get("connections_per_second").and_then(|item| item.count());
}

fn proxy(table: &mut Table<'_>) -> Option<Box<ProxySettings>> {
    let proxy = ProxySettings {
        trusted_proxies: edge::networks(table, "trusted_proxies"),
        proxy_protocol: edge::networks(table, "proxy_protocol"),
        ban_exempt: edge::networks(table, "ban_exempt"),
        health_path: table.string("health_path").map(str::to_owned),
        header_timeout: table.seconds("header_timeout_secs"),
        idle_timeout: table.seconds("idle_timeout_secs"),
        body_timeout: table.seconds("body_timeout_secs"),
        send_timeout: table.seconds("send_timeout_secs"),
        connect_timeout: table.seconds("connect_timeout_secs"),
        half_close_timeout: table.seconds("half_close_timeout_secs"),
    };
    (proxy != ProxySettings::default()).then(|| Box::new(proxy))
}

fn domain(item: &Item<'_>) -> Option<String> {
    let hint = Some("for example \"example.com\"");
    match item.parse(str::parse::<Host>, hint)? {
        Host::Exact(name) => Some(name),
        Host::Wildcard(_) | Host::Any => {
            item.report_invalid("the cluster domain cannot contain `*`: every service gets a subdomain of it", hint);
            None
        }
    }
}

fn gitops(table: &mut Table<'_>) -> Option<GitOps> {
    const REPO_HINT: Option<&str> = Some("for example \"myorg/infra\" or \"https://git.example.com/ops/infra.git\"");

    let hosts = table.get("allow_hosts");
    let gitops = GitOps {
        repo: table.get("repo").and_then(|item| item.parse(str::parse, REPO_HINT)),
        branch: table.get("branch").and_then(|item| item.parse(str::parse, None)),
        path: table.string("path").and_then(gitops::normalize_directory).map(str::to_owned),
        interval_secs: table.seconds("interval").and_then(|interval| u32::try_from(interval.as_secs()).ok()),
        credential: table.get("credential").and_then(|item| item.parse(str::parse, Some("write the name of a secret"))),
        prune: table.flag("prune").unwrap_or_default(),
        allow_hosts: hosts.iter().flat_map(Item::strings).map(|(_, text)| text.to_ascii_lowercase()).collect(),
    };

    // An empty table is treated as absent.
    Some(gitops).filter(|gitops| *gitops != GitOps::default())
}
