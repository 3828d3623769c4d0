//! Restart policies, NFS volumes, shared volumes and monitoring, for new and for deployed services.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use orca_compose::{ImportResult, Request, import};
use orca_config::toml::{Problem, SourceFile};
use orca_model::project::DeployedProject;
use orca_model::spec::restart::RestartPolicy;
use orca_model::spec::{Allowance, NfsExport, Service, Strategy, VolumeSource};

use crate::support::{MemoryFiles, import_text, notes};

const NFS_PROJECT: &str = "services: {a: {image: a, scale: 1, volumes: ['media:/media']}}
volumes: {media: {driver_opts: {type: nfs4, o: 'addr=nas,soft', device: ':/srv/media/'}}}";

fn convert(text: &str, deployed: &DeployedProject) -> ImportResult {
    try_convert(text, deployed).unwrap_or_else(|problems| panic!("{problems:#?}"))
}

fn try_convert(text: &str, deployed: &DeployedProject) -> Result<ImportResult, Vec<Problem>> {
    let source = SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() };
    let deployed = deployed.clone();
    let request = Request { sources: vec![source], default_name: "shop".to_owned(), deployed, ..Request::default() };
    import(&request, &MemoryFiles::default())
}

/// The project after a deploy of this file.
fn deploy(text: &str, deployed: &DeployedProject) -> DeployedProject {
    let imported = convert(text, deployed);
    DeployedProject { record: imported.record, ..deployed_without_record(&imported.text) }
}

fn deployed_without_record(service_file: &str) -> DeployedProject {
    let file = SourceFile { name: "service.toml".to_owned(), text: service_file.to_owned() };
    let project = orca_config::toml::project(&file, &"shop".parse().unwrap()).unwrap();
    DeployedProject { services: project.services, ..DeployedProject::default() }
}

fn new_service(text: &str) -> Service {
    deploy(text, &DeployedProject::default()).services.into_values().next().unwrap()
}

fn first_error(text: &str) -> String {
    import_text(text, &MemoryFiles::default()).unwrap_err()[0].to_string()
}

#[test]
fn a_new_service_gets_its_restart_policy_instead_of_becoming_a_job() {
    for (keys, policy) in [
        ("restart: no", "no"),
        ("restart: 'on-failure:4'", "on-failure:4"),
        ("restart: always, deploy: {restart_policy: {condition: none}}", "no"),
        ("deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}", "on-failure:2"),
        ("x-orca: {job: false}", "on-failure"),
        ("restart: unless-stopped", "always"),
    ] {
        let service = new_service(&format!("services: {{seed: {{image: a, command: seed, {keys}}}}}"));
        assert_eq!((service.job, service.container.restart.to_string().as_str()), (None, policy), "{keys}");
    }

    assert!(new_service("services: {a: {image: a, x-orca: {job: true}}}").job.is_some());
    assert!(first_error("services: {a: {image: a, x-orca: {job: maybe}}}").contains("expected `true` or `false`"));
}

#[test]
fn a_restart_policy_replaces_no_replica_until_it_is_edited() {
    let text = "services: {a: {image: a, restart: on-failure}, b: {image: b, command: b, restart: 'no'}}";
    let earlier = deployed_without_record(
        "[[service]]\nname = 'a'\nimage = 'a'\n[[job]]\nname = 'b'\nimage = 'b'\ncommand = ['b']\nrun_on_deploy = true",
    );

    let upgraded = deploy(text, &earlier);
    assert_eq!(upgraded.services, earlier.services);
    assert_eq!(deploy(text, &upgraded).services, earlier.services);

    let edited = deploy(&text.replace("on-failure", "'no'"), &upgraded);
    assert_eq!(edited.service("a").unwrap().container.restart, RestartPolicy::No);
}

#[test]
fn a_service_that_was_deployed_without_the_hosts_processes_gets_them_only_on_request() {
    let earlier = deployed_without_record("[[service]]\nname = 'a'\nimage = 'a'");
    let problems = try_convert("services: {a: {image: a, pid: host}}", &earlier).unwrap_err();
    assert!(problems[0].message.contains("root access"), "{problems:#?}");

    let confirmed = deploy("services: {a: {image: a, pid: host, x-orca: {pid: host}}}", &earlier);
    assert!(confirmed.service("a").unwrap().container.host_pid);
}

#[test]
fn a_new_service_inherits_the_declared_volumes_of_another() {
    let text = "volumes: {code: {}, logs: {}, more: {}, own: {}}
services:
  a: {image: a, volumes_from: ['b:ro'], volumes: ['own:/logs']}
  b: {image: b, volumes: ['code:/code:rw', 'logs:/logs', {type: volume, source: more, target: /more}]}";
    let explicit = text.replace(
        "volumes_from: ['b:ro'], volumes: ['own:/logs'",
        "volumes: ['code:/code:ro', 'own:/logs', 'more:/more:ro'",
    );

    let first = deploy(text, &DeployedProject::default());
    assert_eq!(first.services, deploy(&explicit, &DeployedProject::default()).services);
    assert_eq!(deploy(text, &first).services, first.services);
    assert!(notes(&convert(text, &first)).contains("a `VOLUME` that only the image declares"));

    let anonymous = text.replace("'logs:/logs'", "/cache");
    assert!(first_error(&anonymous).contains("cannot keep `volumes_from`"));
    assert!(try_convert(&anonymous, &first).is_err());

    let earlier = deployed_without_record("[[service]]\nname = 'a'\nimage = 'a'");
    let acknowledged = text.replace("image: a,", "image: a, x-orca: {acknowledge: [volumes_from]},");
    assert_eq!(deploy(&acknowledged, &deploy(&acknowledged, &earlier)).service("a").unwrap().volumes.len(), 1);

    let without = deploy(&text.replace("volumes_from: ['b:ro'], ", ""), &DeployedProject::default());
    assert_eq!(deploy(text, &without).services, first.services, "an edit takes effect");
}

#[test]
fn an_nfs_volume_is_mounted_from_its_server_and_not_seeded() {
    let service = new_service(&NFS_PROJECT.replace("scale: 1", "scale: 3"));
    let export = NfsExport { address: "nas:/srv/media".to_owned(), options: "soft,nfsvers=4".to_owned() };
    assert_eq!(service.volumes[0].source, VolumeSource::Nfs(export));
    assert!(!service.is_exclusive());

    let imported = convert(NFS_PROJECT, &DeployedProject::default());
    assert!(imported.seeds.is_empty());
    assert!(notes(&imported).contains("nfs:nas:/srv/media"));

    assert!(first_error(&NFS_PROJECT.replace("addr=nas", "addr=")).contains("is not an NFS export"));
    assert!(first_error(&NFS_PROJECT.replace("soft", "mountaddr=b")).contains("`mountaddr` is not allowed"));
}

#[test]
fn an_nfs_volume_that_is_deployed_as_a_local_one_is_refused_until_the_user_decides() {
    let earlier =
        deployed_without_record("[[service]]\nname = 'a'\nimage = 'a'\nvolume = {name = 'media', path = '/media'}");
    assert!(try_convert(NFS_PROJECT, &earlier).unwrap_err()[0].to_string().contains("`x-orca: {nfs: true}`"));

    let kept = NFS_PROJECT.replace("{driver_opts", "{x-orca: {nfs: false}, driver_opts");
    assert_eq!(deploy(&kept, &earlier).services, earlier.services);
    assert_eq!(convert(&kept, &earlier).deploy_inputs().warnings, Vec::<String>::new());

    let switched = deploy(&kept.replace("false", "true"), &earlier);
    assert!(matches!(switched.service("a").unwrap().volumes[0].source, VolumeSource::Nfs(_)));
    assert_eq!(deploy(NFS_PROJECT, &switched).services, switched.services);
}

#[test]
fn replicas_share_their_writable_volumes_and_scaling_down_replaces_none() {
    let text = "services: {a: {image: a, scale: 3, volumes: ['a:/a', 'b:/b:ro']}}\nvolumes: {a: {}, b: {}}";
    let deployed = deploy(text, &DeployedProject::default());
    let volumes = &deployed.service("a").unwrap().volumes;
    assert_eq!([volumes[0].shared, volumes[1].shared], [true, false]);

    assert_eq!(deploy(&text.replace("scale: 3", "scale: 1"), &deployed).service("a").unwrap().volumes, *volumes);
    assert!(first_error(&text.replace("a:/a", "/a")).contains("anonymous volume"));
}

#[test]
fn a_monitoring_agent_needs_one_allowance_and_read_only_mounts() {
    let text = "services: {a: {image: a, pid: host, volumes: ['/:/host:ro,rslave', '/proc:/host/proc:ro', '/sys:/sys:ro', \
                '/var/run:/var/run:ro', '/var/lib/docker:/var/lib/docker:ro', '/dev/disk:/dev/disk:ro']}}";
    let service = new_service(text);
    let allowances: Vec<Allowance> = service.requested_host_access().into_iter().map(Allowance::from).collect();

    assert_eq!(allowances, [Allowance::PathTree("/dev/disk".to_owned()), Allowance::Monitoring]);
    assert!(service.container.host_pid);
    assert!(notes(&convert(text, &DeployedProject::default())).contains("root access"));
    assert_eq!(new_service(&text.replace("/proc:ro", "/proc")), service);
}

#[test]
fn the_default_policy_restarts_no_deployed_service_but_follows_an_edit() {
    let text = "services: {a: {image: a}}";
    let earlier = deployed_without_record("[[service]]\nname = 'a'\nimage = 'a'");
    let upgraded = deploy(text, &deploy(text, &earlier));
    assert_eq!(upgraded.services, earlier.services);
    let on_failure = RestartPolicy::OnFailure { retries: None };
    assert_eq!(upgraded.service_record("a").unwrap().runtime.deferred_restart, Some(on_failure));

    let always = deploy("services: {a: {image: a, restart: always}}", &upgraded);
    assert_eq!(deploy(text, &always).service("a").unwrap().container.restart, on_failure);
    assert!(
        new_service("services: {a: {image: a, x-orca: {autoscale: {max: 2, cpu: 50}}, cpus: 1}}")
            .container
            .restart
            .is_always()
    );
}

#[test]
fn stop_first_never_runs_an_extra_replica() {
    let text = "services: {a: {image: a, deploy: {replicas: 1, update_config: {order: stop-first}}}}";
    assert_eq!(new_service(text).deploy.strategy, Strategy::Recreate);
    let several = new_service(&text.replace("replicas: 1", "replicas: 3")).deploy;
    assert_eq!((several.max_surge, several.max_unavailable), (0, 1));
    assert_eq!(new_service(&text.replace("stop-first", "start-first")).deploy.strategy, Strategy::Rolling);
}

#[test]
fn shell_variables_and_selinux_labels_are_kept_but_restart_no_deployed_service() {
    let text = "services: {a: {image: a, restart: always, command: [sh, -c, 'echo $${A}'], \
                volumes: ['/srv/a.conf:/a:ro,z', {type: bind, source: /srv/b.conf, target: /b, bind: {selinux: Z}}]}}";
    let service = new_service(text);
    assert_eq!(service.command[2], "echo ${A}");
    let labels = Vec::from_iter(service.container.selinux_labels.iter().map(|(path, label)| (&**path, label.as_str())));
    assert_eq!(labels, [("/a", "shared"), ("/b", "private")]);

    let earlier = deployed_without_record(
        "[[service]]\nname = 'a'\nimage = 'a'\ncommand = ['sh', '-c', 'echo $A']\n\
         volume = [{host = '/srv/a.conf', path = '/a', read_only = true}, {host = '/srv/b.conf', path = '/b'}]",
    );
    assert_eq!(deploy(text, &deploy(text, &earlier)).services, earlier.services);
}

#[test]
fn a_missing_configuration_directory_is_writable() {
    let text = "services: {a: {image: a, volumes: ['./ssl:/etc/nginx/certs']}}";
    let first = deploy(text, &DeployedProject::default());
    assert!(first.service("a").unwrap().writes_named_volume());
    assert_eq!(deploy(text, &first).services, first.services);
}
