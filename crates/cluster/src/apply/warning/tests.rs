use expect_test::expect;
use orca_config::toml::{SourceFile, settings};
use orca_model::id::NodeId;
use orca_model::time::Timestamp;
use orca_model::volume::{Location, VolumeId, VolumeRecord, VolumeStatus};

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::deploy;
use crate::warning::render;

fn service(name: &str, volume: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"postgres:17\"\nvolume = [{volume}]\n")
}

fn named_mount(volume: &str) -> String {
    format!("{{ name = \"{volume}\", path = \"/data\" }}")
}

/// `shop/db` has been placed with this volume.
fn state_with_db(volume: &str) -> State {
    let mut state = State::default();
    deploy(&mut state, "shop", &service("db", volume));
    state.services.get_mut(&"shop/db".parse().unwrap()).unwrap().data_node = Some(NodeId(1));
    state
}

fn warnings(state: &State, project: &str, text: &str) -> String {
    render(&service_warnings(state, &put(project, text), true)).join("\n")
}

#[test]
fn a_renamed_service_is_reported_with_the_location_of_the_data() {
    let state = state_with_db(&named_mount("data"));
    assert!(warnings(&state, "shop", &service("pg", &named_mount("pg"))).contains("uses the data in shop/data"));
    assert_eq!(warnings(&state, "blog", &service("db", &named_mount("data"))), "", "the projects are unrelated");
}

#[test]
fn data_in_an_image_volume_is_reported_when_its_service_is_renamed() {
    let mut state = state_with_db("");
    let record = VolumeRecord {
        id: VolumeId(1),
        kind: VolumeKind::Image { service: "db".parse().unwrap(), path: "/data".to_owned() },
        node: NodeId(1),
        location: Location::Docker("0123".to_owned()),
        generation: 1,
        status: VolumeStatus::Ready,
        created: Timestamp(1),
        retained: Vec::new(),
        copy_history: orca_model::volume::copy_history::CopyHistory::default(),
        standby: orca_model::postgres::standby::StandbyRecord::default(),
    };

    state.volumes.insert("shop/db-data".parse().unwrap(), record);
    assert_eq!(warnings(&state, "shop", &service("db", "")), "");
    assert!(warnings(&state, "shop", &service("pg", "")).contains("shop/db-data"));
}

#[test]
fn changes_that_keep_the_data_cause_no_warning() {
    let state = state_with_db(&named_mount("data"));
    let db = service("db", &named_mount("data"));
    for text in [db.clone(), service("pg", &named_mount("data")), db.clone() + &service("cache", &named_mount("cache"))]
    {
        assert_eq!(warnings(&state, "shop", &text), "", "{text}");
    }
    assert_eq!(warnings(&state, "blog", &service("db", &named_mount("posts"))), "");

    let partial = put("shop", &service("cache", &named_mount("cache")));
    assert!(service_warnings(&state, &partial, false).is_empty(), "the files may still have `db`");
}

fn parse_settings(text: &str) -> Settings {
    settings(&SourceFile { name: "cluster.toml".to_owned(), text: text.to_owned() }).unwrap()
}

fn notify_table(events: &str) -> String {
    format!("[[notify]]\nwebhook = \"https://a.test\"\nevents = [{events}]\n")
}

#[test]
fn settings_that_disable_backups_or_notifications_are_reported() {
    let backup = "[backup]\nrepository = \"/mnt/a\"\n";
    let schedule = "schedule = \"0 3 * * *\"\n";
    let all = parse_settings(&format!("{backup}{schedule}{}", notify_table("\"node_dead\", \"backup_failed\"")));
    assert!(settings_warnings(&all, &all).is_empty() && settings_warnings(&parse_settings(""), &all).is_empty());
    expect![[r#"
        cluster.toml turns off backups: it has no [backup] table, and replaces all current settings
        cluster.toml turns off notifications: it has no [[notify]] table, and replaces all current settings"#]]
    .assert_eq(&render(&settings_warnings(&all, &parse_settings(""))).join("\n"));

    let fewer = settings_warnings(
        &all,
        &parse_settings(&format!("{}schedule = false\n{}", backup.replace("/a", "/b"), notify_table("\"node_dead\""))),
    );
    expect![[r#"
        cluster.toml turns off scheduled backups
        cluster.toml changes the backup repository: existing backups stay in /mnt/a
        cluster.toml turns off notifications of backup-failed"#]]
    .assert_eq(&render(&fewer).join("\n"));
}

#[test]
fn several_replicas_that_write_to_a_host_directory_are_reported() {
    let count = |host: &str, keys: &str| {
        let mount = format!("{{ host = '{host}', path = '/data' }}");
        concurrent_writer_warnings(&put("shop", &format!("{}replicas = 2\n{keys}", service("db", &mount)))).len()
    };
    assert_eq!([count("/opt/a", ""), count("/run/a.sock", ""), count("/opt/a", "shared_paths = ['/data']")], [1, 0, 0]);
}

#[test]
fn only_the_first_deploy_of_a_volume_says_that_it_has_no_backups() {
    let warning = |state: &State, mount: &str| missing_backup_warning(state, &put("shop", &service("db", mount)));
    let mut state = State::default();
    let data = named_mount("data");
    assert!(warning(&state, &data).unwrap().to_string().starts_with("no backups are taken of volume shop/data"));
    assert_eq!(warning(&state_with_db(&data), &data), None);
    assert_eq!(warning(&state, "{ name = 'data', path = '/data', backup = false }"), None);

    state.settings = parse_settings("[backup]\nrepository = '/mnt/a'");
    assert_eq!(warning(&state, &data), None);
    assert!(warning(&state, "{ host = '/opt/a', path = '/data' }").unwrap().to_string().contains("`backup = true`"));
}
