//! Tests of the host access that a service requests, and of `[policy] allow_host`, whose entries are [`Allowance`]s.

use orca_model::collections::SortedSet;
use orca_model::spec::host::{
    Allowance, HostAccess, HostAccessRequest, UnmountableReason, check_allowable, check_mountable,
};
use orca_model::spec::{NfsExport, Service, Settings, Volume, VolumeSource};

use crate::toml;

fn service(change: impl FnOnce(&mut Service)) -> Service {
    let text = "[[service]]\nname = \"web\"\nimage = \"a\"\n".to_owned();
    let file = toml::SourceFile { name: "service.toml".to_owned(), text };
    let project = toml::project(&file, &"shop".parse().unwrap()).unwrap();
    let mut service = project.services.into_values().next().unwrap();
    change(&mut service);
    service
}

fn service_mounting(path: &str) -> Service {
    let source = VolumeSource::Host(path.to_owned());
    service(|service| {
        service.volumes.push(Volume {
            source,
            path: "/data".to_owned(),
            subpath: None,
            backup: None,
            read_only: true,
            shared: false,
        })
    })
}

fn host_volume(path: &str) -> Volume {
    Volume {
        source: VolumeSource::Host(path.to_owned()),
        path: path.to_owned(),
        subpath: None,
        backup: None,
        read_only: true,
        shared: false,
    }
}

fn settings(allowed: &[&str]) -> Settings {
    let allow_host = allowed.iter().map(|text| Allowance::from((*text).to_owned())).collect();
    Settings { allow_host, ..Settings::default() }
}

#[test]
fn a_service_may_use_only_allowed_host_access_and_paths_below_allowed_ones() {
    for (allowed, path, is_allowed) in [
        ("/srv", "/srv", true),
        ("/srv", "/srv/data", true),
        ("/srv/data", "/srv", false),
        ("/srv/dat", "/srv/data", false),
        ("/srv", "/srv/../etc", false),
        ("/srv/..", "/srv/../etc", false),
        ("", "/srv", false),
        ("srv", "/srv", false),
        ("network", "/network", false),
    ] {
        let service = service_mounting(path);
        let forbidden = settings(&[allowed]).forbidden_access(&service);
        assert_eq!(
            forbidden,
            Vec::from_iter((!is_allowed).then_some(HostAccessRequest::Path(path))),
            "{allowed} {path}"
        );
    }

    let privileged = service(|service| service.host.privileged = true);
    let both = service(|service| service.host = HostAccess { privileged: true, network: true });
    assert_eq!(settings(&["/", "network"]).forbidden_access(&privileged), [HostAccessRequest::Privileged]);
    assert_eq!(settings(&["privileged"]).forbidden_access(&privileged), []);
    assert_eq!(settings(&["privileged"]).forbidden_access(&both), [HostAccessRequest::Network]);
    assert_eq!(settings(&["privileged", "network"]).forbidden_access(&both), []);
    assert_eq!(settings(&[]).forbidden_access(&service(|_| {})), []);
}

#[test]
fn allowances_are_stored_as_sorted_strings() {
    let text = r#"["","/","/srv","network","privileged"]"#;
    let allowed: SortedSet<Allowance> = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&allowed).unwrap(), text);
    assert_eq!(allowed.iter().nth(2), Some(&Allowance::from(HostAccessRequest::Path("/srv"))));
}

#[test]
fn sensitive_host_paths_are_never_mounted_and_parts_of_etc_only_read_only() {
    use UnmountableReason::{Exposes, RootDirectory, Writable};
    for (path, read_only, expected) in [
        ("/srv/media", false, Ok(())),
        ("/etc/ssl/certs", true, Ok(())),
        ("/etc/ssl/certs/ca-certificates.crt", true, Ok(())),
        ("/etc/localtime", true, Ok(())),
        ("/etc/ssl/certs", false, Err(Writable)),
        ("/etc/ssl/private", true, Err(Exposes("/etc"))),
        ("/etc/ssl", true, Err(Exposes("/etc"))),
        ("/etc/passwd", true, Err(Exposes("/etc"))),
        ("/", true, Err(RootDirectory)),
        ("/proc/1", true, Err(Exposes("/proc"))),
        ("/var", true, Err(Exposes("/var/lib/docker"))),
        ("/var/run/docker.sock", true, Err(Exposes("/var/run/docker.sock"))),
        ("/run", true, Err(Exposes("/run/docker.sock"))),
        ("/var/lib/orca/node", true, Err(Exposes("/var/lib/orca"))),
        ("/etcetera", false, Ok(())),
    ] {
        assert_eq!(check_mountable(path, read_only), expected, "{path} {read_only}");
    }

    for (path, expected) in [
        ("/srv", Ok(())),
        ("/etc", Ok(())),
        ("/var", Ok(())),
        ("/etc/ssl", Ok(())),
        ("/etc/ssl/certs", Ok(())),
        ("/etc/shadow", Err(Exposes("/etc"))),
        ("/sys/fs", Err(Exposes("/sys"))),
        ("/", Err(RootDirectory)),
    ] {
        assert_eq!(check_allowable(path), expected, "{path}");
    }
}

#[test]
fn new_settings_revoke_the_access_that_they_no_longer_allow() {
    let service = service(|service| {
        service.volumes = vec![host_volume("/srv/a"), host_volume("/srv/b"), host_volume("/opt")];
        service.host.network = true;
    });
    let revoked = settings(&["/srv", "network"]).revoked_access(&settings(&["/srv/b"]), &service);
    assert_eq!(revoked.iter().map(Allowance::as_str).collect::<Vec<_>>(), ["/srv/a", "network"]);
    assert!(settings(&[]).revoked_access(&settings(&[]), &service).is_empty());
}

#[test]
fn the_socket_a_device_and_a_kernel_parameter_each_need_their_own_entry() {
    let service = service(|service| {
        service.container.docker_socket = Some("/var/run/docker.sock".to_owned());
        service.container.devices.insert("/dev/dri/card0:/dev/card:r".to_owned());
        service.container.sysctls.insert("net.ipv4.ip_forward".to_owned(), "1".to_owned());
    });
    let unrelated_allowances =
        settings(&["privileged", "/var/run", "/dev", "device:/dev", "device:/dev/dr", "sysctl:net"]);
    assert_eq!(unrelated_allowances.forbidden_access(&service).len(), 3);
    assert_eq!(
        settings(&["docker-socket", "device:/dev/dri", "sysctl:net.ipv4.ip_forward"]).forbidden_access(&service),
        []
    );
}

#[test]
fn only_the_monitoring_entry_allows_system_directories_and_host_processes() {
    let other_entries = settings(&["/", "/proc", "/sys", "/var", "/run", "privileged", "docker-socket", "network"]);
    let mounting = ["/", "/proc", "/sys/fs/cgroup", "/var/run", "/var/lib/docker"].map(service_mounting);

    for monitor in mounting.into_iter().chain([service(|service| service.container.host_pid = true)]) {
        assert_eq!(other_entries.forbidden_access(&monitor), [HostAccessRequest::Monitoring]);
        assert_eq!(settings(&["monitoring"]).forbidden_access(&monitor), []);
    }
    assert_eq!(
        settings(&["monitoring"]).forbidden_access(&service_mounting("/srv")),
        [HostAccessRequest::Path("/srv")]
    );
}

#[test]
fn an_nfs_entry_allows_the_directories_of_one_export() {
    let source = VolumeSource::Nfs(NfsExport { address: "nas:/srv/media".to_owned(), options: String::new() });
    let client = service(|service| service.volumes.push(Volume { source, ..host_volume("/media") }));

    for (entry, is_allowed) in [
        ("nfs:nas:/srv/media", true),
        ("nfs:nas:/", true),
        ("nfs:nas:/srv/med", false),
        ("nfs:other:/srv", false),
        ("/srv", false),
        ("network", false),
    ] {
        assert_eq!(settings(&[entry]).forbidden_access(&client).is_empty(), is_allowed, "{entry}");
    }
}

#[test]
fn only_reading_time_zone_files_is_not_host_access() {
    for path in ["/etc/localtime", "/etc/timezone", "/usr/share/zoneinfo", "/usr/share/zoneinfo/Europe/Berlin"] {
        let mut service = service_mounting(path);
        assert!(service.requested_host_access().is_empty(), "{path}");

        service.container.create_paths.insert("/data".to_owned());
        assert_eq!(service.requested_host_access(), [HostAccessRequest::Path(path)]);

        let mut writable = service_mounting(path);
        writable.volumes[0].read_only = false;
        assert_eq!(writable.requested_host_access(), [HostAccessRequest::Path(path)]);
    }

    for path in ["/etc/hosts", "/etc/localtime/x", "/usr/share", "/usr/share/zoneinfo/../../../root"] {
        assert_eq!(service_mounting(path).requested_host_access(), [HostAccessRequest::Path(path)]);
    }
}
