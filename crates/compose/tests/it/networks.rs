//! The conversion of a service's `networks`.

use orca_compose::{ImportResult, Request, import};
use orca_config::toml::{Problem, SourceFile};
use orca_model::project::DeployedProject;

use crate::support::{MemoryFiles, converted, import_text, notes};

const INTERNAL: &str = "services:\n  db:\n    image: a\n    networks: [back]\n    ports: ['5432:5432', '80:80']\n  \
                        api:\n    image: a\n    networks: [back, default]\n  web:\n    image: a\n    x-orca: {acknowledge: [networks]}\n\
                        networks:\n  back: {internal: true}\n";

/// A project that runs the services of this service.toml.
fn deployed(text: &str) -> DeployedProject {
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    let project = orca_config::toml::project(&file, &"shop".parse().expect("a label")).expect("valid TOML");
    DeployedProject { services: project.services, ..DeployedProject::default() }
}

fn import_into(deployed: DeployedProject, text: &str) -> Result<ImportResult, Vec<Problem>> {
    let sources = vec![SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() }];
    let request = Request { sources, default_name: "shop".to_owned(), deployed, ..Request::default() };
    import(&request, &MemoryFiles::default())
}

fn warnings(imported: &ImportResult) -> String {
    imported.deploy_inputs().warnings.join("\n")
}

fn blocked_services(imported: &ImportResult) -> Vec<String> {
    let services = deployed(&imported.text).services.into_values();
    services.filter(|spec| spec.container.is_internet_blocked).map(|spec| spec.name.to_string()).collect()
}

#[test]
fn a_new_service_on_internal_networks_has_no_internet_access_and_no_open_port_in_any_deploy() {
    let first = import_into(DeployedProject::default(), INTERNAL).unwrap();
    assert_eq!(blocked_services(&first), ["db"]);
    assert!(!first.text.contains("expose") && !first.text.contains("routes"), "{}", first.text);
    assert!(notes(&first).contains("can reach each other in Orca: `db` and `web`. "), "{}", notes(&first));

    let second = import_into(DeployedProject { record: first.record.clone(), ..deployed(&first.text) }, INTERNAL);
    assert_eq!(second.unwrap().text, first.text);

    let (text, _) = converted("services:\n  a:\n    image: a\n    network_mode: none\n");
    assert!(text.contains("internet = false"), "{text}");
}

#[test]
fn an_internal_network_takes_effect_for_a_deployed_service() {
    let first = import_into(DeployedProject::default(), &INTERNAL.replace("{internal: true}", "{}")).unwrap();
    assert!(first.text.contains("5432"), "{}", first.text);

    let edited =
        import_into(DeployedProject { record: first.record.clone(), ..deployed(&first.text) }, INTERNAL).unwrap();
    assert_eq!(blocked_services(&edited), ["db"]);
    assert!(!edited.text.contains("expose"), "{}", edited.text);
}

#[test]
fn the_user_must_choose_if_an_earlier_release_may_have_ignored_an_internal_network() {
    let running = deployed("[[service]]\nname = \"db\"\nimage = \"a\"\nexpose = [\"5432/tcp\"]\n");

    let text = INTERNAL.replace(", '80:80'", "");
    let problems = import_into(running.clone(), &text).unwrap_err();
    assert!(problems[0].hint.as_ref().unwrap().contains("`x-orca: {internet: false}`"), "{problems:#?}");

    let accepted = text.replacen("    image", "    x-orca: {internet: true}\n    image", 1);
    assert!(blocked_services(&import_into(running, &accepted).unwrap()).is_empty());
}

#[test]
fn separate_networks_are_refused_unless_they_are_acknowledged_or_deployed() {
    let separated = INTERNAL.replace("    x-orca: {acknowledge: [networks]}\n", "");
    let problems = import_into(DeployedProject::default(), &separated).unwrap_err();
    assert!(problems[0].message.contains("`db` and `web`"), "{problems:#?}");

    let mut first = import_into(DeployedProject::default(), INTERNAL).unwrap();
    first.record_shown_notes(&DeployedProject::default());
    let project = DeployedProject { record: first.record.clone(), ..deployed(&first.text) };
    assert_eq!(import_into(project.clone(), &separated).unwrap().text, first.text);
    assert!(import_into(project, &separated.replace("[back, default]", "[default]")).is_err());
}

#[test]
fn a_service_with_dots_in_its_name_resolves_by_that_name() {
    let (text, notes) = converted("services: {wazuh.indexer: {image: a}}");
    assert!(text.contains("aliases = [\"wazuh.indexer\"]") && !notes.contains("must use"), "{text}{notes}");
}

#[test]
fn middlewares_of_an_entry_point_in_traefiks_file_are_refused() {
    let text = "services:\n  proxy: {image: traefik, volumes: ['./traefik.yml:/etc/traefik/traefik.yml:ro']}\n  \
                app: {image: a, expose: [80], labels: ['traefik.http.routers.a.rule=Host(`a.test`)']}";
    let convert = |text: &str, file: &'static str| import_text(text, &MemoryFiles([("traefik.yml", file)].into()));
    let protected = "entryPoints: {web: {http: {middlewares: [auth@file]}}}";

    assert!(convert(text, protected).unwrap_err()[0].message.contains("attaches middlewares"));
    assert!(convert(text, "# no middlewares\nentryPoints: {web: {}}").is_ok());
    assert!(convert(&text.replace("traefik, ", "traefik, x-orca: {acknowledge: [volumes]}, "), protected).is_ok());
}

#[test]
fn a_harmful_dropped_key_is_refused_until_it_is_acknowledged() {
    for (name, service_key, declarations) in [
        ("network_mode", "network_mode: service:vpn", ""),
        ("network_mode", "network_mode: container:vpn", ""),
        ("volumes_from", "volumes_from: [vpn]", ""),
        ("external_links", "external_links: [db]", ""),
        ("ipc", "ipc: service:vpn", ""),
        ("pid", "pid: container:vpn", ""),
        ("runtime", "runtime: runsc", ""),
        ("image", "volumes: [{type: image, source: b, target: /b}]", ""),
        ("driver", "volumes: ['data:/data']", "volumes: {data: {driver: rclone}}"),
        ("driver_opts", "volumes: [{source: data, target: /data}]", "volumes: {data: {driver_opts: {type: zfs}}}"),
        ("driver", "networks: [lan]", "networks: {lan: {driver: macvlan}}"),
        ("external", "networks: [databases]", "networks: {databases: {external: true}}"),
    ] {
        let text = format!(
            "services:\n  app:\n    image: a\n    {service_key}\n  vpn:\n    image: a\n    x-orca: {{acknowledge: [networks]}}\n{declarations}\n"
        );
        let block = format!("x-orca: {{acknowledge: [{name}]}}");
        let acknowledged = text.replacen("    image", &format!("    {block}\n    image"), 1);
        let running = deployed("[[service]]\nname = \"app\"\nimage = \"a\"\n");

        for project in [DeployedProject::default(), running] {
            let problems = import_into(project.clone(), &text).unwrap_err();
            assert!(problems.len() == 1 && problems[0].hint.as_ref().unwrap().contains(&block), "{problems:#?}");
            assert_eq!(warnings(&import_into(project, &acknowledged).unwrap()), "", "{acknowledged}");
        }
    }
}

#[test]
fn harmless_and_acknowledged_keys_cause_no_warning() {
    for (service_keys, declarations) in [
        ("network_mode: bridge", ""),
        ("security_opt: ['no-new-privileges:true']", ""),
        ("volumes: ['data:/data']", "volumes: {data: {driver: local}}"),
        ("networks: [shared]", "networks: {shared: {external: true, name: traefik_default}}"),
        ("networks: [shared]\n    labels: [traefik.enable=true]", "networks: {shared: {external: true}}"),
        ("dns: 10.0.0.1\n    x-orca: {acknowledge: [dns, ipam]}", "networks: {default: {ipam: {driver: default}}}"),
    ] {
        let text = format!("services:\n  app:\n    image: a\n    {service_keys}\n{declarations}\n");
        assert_eq!(warnings(&import_into(DeployedProject::default(), &text).unwrap()), "", "{text}");
    }

    let misspelt = "services:\n  app:\n    image: a\n    x-orca: {acknowledge: [network_mod]}\n";
    let problems = import_into(DeployedProject::default(), misspelt).unwrap_err();
    assert!(problems[0].hint.as_ref().unwrap().contains("network_mode"), "{problems:#?}");
}

#[test]
fn a_second_internal_port_is_reported_as_reachable_without_a_placement_constraint() {
    let text = "services:\n  api:\n    image: a\n    ports: ['8080:80']\n    expose: ['9000', '9001']\n  \
                web:\n    image: a\n    environment:\n      API_URL: http://api:9000\n";
    let imported = import_text(text, &MemoryFiles::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    let notes = notes(&imported);
    assert!(notes.contains("reach all of its ports by name") && !notes.contains("placement"), "{notes}");
}

#[test]
fn network_aliases_become_aliases_unless_they_are_invalid_or_taken() {
    let text = "services:\n  db:\n    image: a\n    networks:\n      back:\n        aliases: [sql, db, web, db.local, db..x]\n      \
                front:\n        aliases: [sql]\n  web:\n    image: a\n    networks: [front]\n";
    let imported = import_text(text, &MemoryFiles::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert!(imported.text.contains("\naliases = [\"sql\", \"db.local\"]\n"), "{}", imported.text);
    let notes = notes(&imported);
    assert!(notes.contains("the alias `web` is omitted: the name is already in use"), "{notes}");
    assert!(notes.contains("the alias `db..x` is omitted"), "{notes}");
}
