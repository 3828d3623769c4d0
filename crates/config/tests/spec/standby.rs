//! `standby = true`.

use orca_model::spec::Service;
use orca_model::spec::change::change;

use crate::{project, rendered};

const STANDBY: &str = "standby = true\nport = 5432";
const VOLUME: &str = "volume = { name = \"data\", path = \"/var/lib/postgresql/data\" }";

fn file_text(lines: &[&str]) -> String {
    format!("[[service]]\nname = \"db\"\nimage = \"postgres:17\"\n{}\n", lines.join("\n"))
}

fn parse(lines: &[&str]) -> Service {
    project(&file_text(lines)).expect("a valid file").services.into_values().next().expect("one service")
}

fn refusal(lines: &[&str]) -> String {
    let text = file_text(lines);
    rendered(&text, &project(&text).expect_err("an invalid file"))
}

#[test]
fn usual_settings_are_accepted() {
    for line in [
        "replicas = 0",
        "backup.archive_wal = true",
        "placement.labels = { disk = \"ssd\" }",
        r#"command = ["postgres", "-c", "max_connections=200", "-c", "synchronous_commit=remote_apply"]"#,
        r#"command = ["-c", "wal_level=logical", "--fsync=ON"]"#,
    ] {
        let service = parse(&[STANDBY, VOLUME, line]);
        assert_eq!(service.standby_volume().unwrap().as_str(), "data");
    }
}

#[test]
fn an_unsuitable_service_is_refused_with_the_reason() {
    let two_volumes = r#"volume = [{ name = "data", path = "/var/lib/postgresql" }, { name = "b", path = "/dumps" }]"#;
    let reader = "[[service]]\nname = \"reader\"\nimage = \"a\"\nvolume = { name = \"data\", path = \"/data\" }";
    for (lines, expected) in [
        (["", ""], "no named volume has PostgreSQL's data directory"),
        ([two_volumes, ""], "would lack the volume at /dumps"),
        ([VOLUME, reader], "`reader` also mounts the volume `data`"),
        ([VOLUME, "placement.node = \"a\""], "needs a second node"),
        ([VOLUME, "network = \"host\""], "cannot follow a failover"),
        ([VOLUME, "restart = \"no\""], "remove `restart`"),
        ([VOLUME, "env.POSTGRES_INITDB_WALDIR = \"/wal\""], "WAL inside the data directory"),
        ([VOLUME, r#"command = ["sh", "-c", "postgres"]"#], "without a shell"),
        ([VOLUME, r#"command = ["postgres", "--Synchronous-Commit=local"]"#], "would not wait"),
        ([VOLUME, r#"command = ["-c", "synchronous_standby_names=*"]"#], "which Orca manages"),
        ([VOLUME, r#"command = ["-cfsync=off"]"#], "a power failure"),
        ([VOLUME, r#"command = ["-c", "max_wal_senders=0"]"#], "at least 2"),
    ] {
        let problems = refusal(&[STANDBY, lines[0], lines[1]]);
        assert!(problems.contains(expected), "{expected}: {problems}");
    }

    assert!(refusal(&["standby = true", VOLUME]).contains("add `port = 5432`"));
}

#[test]
fn the_setting_replaces_the_replica_and_is_stored_only_if_used() {
    let plain = parse(&["port = 5432", VOLUME]);
    let replicated = parse(&[STANDBY, VOLUME]);

    assert!(!serde_json::to_string(&plain).unwrap().contains("standby"));
    assert_eq!(change(&plain, &replicated).describe(), ["standby false -> true"]);
    assert!(change(&plain, &replicated).needs_new_replicas() && change(&replicated, &plain).needs_new_replicas());
}
