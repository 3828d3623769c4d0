//! The cluster settings of `cluster.toml`, their defaults, and the queries on their host access policy.

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::ai::Ai;
use super::grant::Grant;
use super::public_dns::PublicDns;
use super::{Allowance, BackupSettings, HostAccessRequest, Notify, Observability, ProxySettings, Service, Update};
use crate::certificate::acme;
use crate::collections::{SortedMap, SortedSet};
use crate::floating_address::FloatingSettings;
use crate::git::gitops::GitOps;
use crate::id::Label;
use crate::image::registry::ClusterRegistry;
use crate::network;
use crate::network::overlay::{CONTAINER_CIDR, DEFAULT_TUNNEL_PORT, TunnelKind, overlaps};
use crate::network::xdp::XdpMode;
use crate::secret::SecretName;
use crate::template::Template;

/// The cluster's settings, from `cluster.toml`.
// Settings from outside must pass `check::settings`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Settings {
    /// This and `log_level` have no effect, and a plan warns about them.
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub name: Option<Label>,
    /// The domain at which the proxy serves the cluster's HTTP API.
    pub domain: Option<String>,
    /// The wildcard domain below which new Compose projects are served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apps_domain: Option<String>,
    #[cfg_attr(feature = "openapi", schemars(skip))]
    pub log_level: Option<String>,
    /// The contact address for certificates. Setting it accepts the authority's terms; without it, no certificate is
    /// ordered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme_email: Option<String>,
    /// The directory URL of the ACME authority, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme_directory: Option<String>,
    /// External account binding and the DNS providers for certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Box<acme::Acme>>,
    /// The names whose address records follow the nodes that can serve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_dns: Option<Box<PublicDns>>,
    /// The host access that an `admin` may grant to a service.
    pub allow_host: SortedSet<Allowance>,
    /// Private networks in which modules may reach the hosts of their `outbound`.
    #[serde(default, skip_serializing_if = "SortedSet::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "Vec<String>"))]
    pub allow_outbound: SortedSet<IpNet>,
    /// The domains and node ports that are reserved for each project.
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    #[cfg_attr(feature = "openapi", schemars(with = "SortedMap<String, Grant>"))]
    pub grants: SortedMap<Label, Grant>,
    /// The network for the virtual addresses of services, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<String>"))]
    pub service_cidr: Option<Ipv4Net>,
    #[serde(default, skip_serializing_if = "XdpMode::is_auto")]
    pub xdp: XdpMode,
    /// The network for the addresses of containers, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<String>"))]
    pub container_cidr: Option<Ipv4Net>,
    #[serde(default, skip_serializing_if = "TunnelKind::is_default")]
    pub tunnel: TunnelKind,
    /// The UDP port of the tunnel, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_port: Option<u16>,
    /// The limit on new connections to the HTTP and HTTPS ports, per client address and node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections_per_second: Option<u32>,
    /// Trusted proxies, the PROXY protocol, the health path and the timeouts of the HTTP proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<SortedMap<String, serde_json::Value>>"))]
    pub proxy: Option<Box<ProxySettings>>,
    /// The address that moves to a node that can serve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schemars(with = "Option<SortedMap<String, serde_json::Value>>"))]
    pub floating_address: Option<Box<FloatingSettings>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gitops: Option<GitOps>,
    /// The language model for `orca ask`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ai: Option<Ai>,
    /// The source of Orca updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<Update>,
    /// The backup repository and schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSettings>,
    /// The registry credentials that projects may pull with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registries: Vec<ClusterRegistry>,
    /// External destinations for logs and events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observability: Option<Box<Observability>>,
    /// The notification channels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<Notify>,
}

impl Settings {
    /// The default ACME directory, which is that of Let's Encrypt.
    pub const ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

    /// The tables that refer to this secret.
    pub fn tables_using(&self, secret: &SecretName) -> Vec<&'static str> {
        // Except for the repository credential, references in settings have no scope.
        let global_name = secret.is_global().then(|| secret.name());
        let mut ai = self.ai.iter().flat_map(|ai| ai.secrets());
        let mut backup = self.backup.iter().flat_map(BackupSettings::secrets);
        let headers = self.observability.iter().flat_map(|observability| observability.headers.values());
        let mut credentials = self.gitops.iter().filter_map(|gitops| gitops.credential.as_ref());
        let mut passwords = self.registries.iter().filter_map(|registry| registry.login.secret());

        let uses = [
            ("[acme]", self.acme.iter().flat_map(|acme| acme.secrets()).any(|name| Some(name) == global_name)),
            ("[ai]", ai.any(|name| Some(name) == global_name)),
            ("[backup]", backup.any(|name| Some(name) == global_name)),
            ("[gitops]", credentials.any(|credential| credential == secret)),
            ("[[notify]]", self.notify.iter().flat_map(Notify::secrets).any(|name| Some(name) == global_name)),
            ("[observability]", headers.flat_map(Template::secrets).any(|name| Some(name) == global_name)),
            ("[[registry]]", passwords.any(|password| Some(password.name()) == global_name)),
        ];

        uses.into_iter().filter(|(_, is_used)| *is_used).map(|(table, _)| table).collect()
    }

    pub fn service_cidr(&self) -> Ipv4Net {
        self.service_cidr.unwrap_or(network::SERVICE_CIDR)
    }

    /// The range of container addresses. There is none if it overlaps `service_cidr`, as the default may in a cluster
    /// that predates it.
    pub fn container_cidr(&self) -> Option<Ipv4Net> {
        Some(self.container_cidr.unwrap_or(CONTAINER_CIDR)).filter(|range| !overlaps(*range, self.service_cidr()))
    }

    pub fn tunnel_port(&self) -> u16 {
        self.tunnel_port.unwrap_or(DEFAULT_TUNNEL_PORT)
    }

    /// The zone in which DNS-01 challenges for this host or wildcard are published.
    pub fn dns_zone(&self, host: &str) -> Option<&acme::DnsZone> {
        self.acme.as_ref()?.zone_of(host)
    }

    pub fn acme_directory(&self) -> &str {
        self.acme_directory.as_deref().unwrap_or(Settings::ACME_DIRECTORY)
    }

    /// The host access that a service requests but is not allowed.
    pub fn forbidden_access<'a>(&self, service: &'a Service) -> Vec<HostAccessRequest<'a>> {
        service.requested_host_access().into_iter().filter(|request| !self.allows(*request)).collect()
    }

    fn allows(&self, request: HostAccessRequest<'_>) -> bool {
        self.allow_host.iter().any(|allowance| allowance.allows(request))
    }

    /// The host access that a service has under these settings and would lose under `next`.
    pub fn revoked_access(&self, next: &Settings, service: &Service) -> SortedSet<Allowance> {
        let lost = next.forbidden_access(service).into_iter().filter(|request| self.allows(*request));
        lost.map(Allowance::from).collect()
    }
}
