//! `archive_wal` in `[service.backup]`.

use orca_model::spec::Service;
use orca_model::spec::change::change;

use crate::{project, rendered};

const ARCHIVE: &str = "backup.archive_wal = true";
const VOLUME: &str = "volume = { name = \"data\", path = \"/var/lib/postgresql/data\" }";

fn parse(lines: &[&str]) -> Result<Service, String> {
    let text = format!("[[service]]\nname = \"db\"\nimage = \"postgres:17\"\n{}\n", lines.join("\n"));
    let project = project(&text).map_err(|problems| rendered(&text, &problems))?;
    Ok(project.services.into_values().next().expect("one service"))
}

#[test]
fn the_volume_with_the_data_directory_is_archived() {
    let dumps = "{ name = \"dumps\", path = \"/dumps\" }";
    for (path, env, expected) in [
        ("/var/lib/postgresql/data", "", "data"),
        ("/var/lib/postgresql", "", "data"),
        ("/var/lib/postgresql/18/docker", "", "data"),
        ("/var/lib/postgresql", "env.PGDATA = \"/dumps/pgdata\"", "dumps"),
    ] {
        let volumes = format!("volume = [{dumps}, {{ name = \"data\", path = \"{path}\" }}]");
        let service = parse(&[ARCHIVE, &volumes, env]).unwrap();
        assert_eq!(service.wal_volume().unwrap().as_str(), expected, "{path} {env}");
    }
}

#[test]
fn the_usual_commands_of_the_official_image_are_accepted() {
    for command in [
        r#"command = ["postgres", "-c", "max_connections=200"]"#,
        r#"command = ["-c", "wal_level=logical"]"#,
        r#"command = ["docker-entrypoint.sh", "postgres"]"#,
        r#"entrypoint = ["tini", "--", "/usr/local/bin/docker-entrypoint.sh"]"#,
    ] {
        parse(&[ARCHIVE, VOLUME, command]).unwrap();
    }
}

#[test]
fn an_unsuitable_service_is_refused_with_the_reason() {
    for (lines, expected) in [
        (["", ""], "no named volume has PostgreSQL's data directory"),
        ([VOLUME, "env.PGDATA = \"/elsewhere\""], "no named volume has PostgreSQL's data directory"),
        (["volume = { name = \"data\", path = \"/data\", backup = false }", ""], "is not backed up"),
        ([VOLUME, "backup.enabled = false"], "useless without backups"),
        ([VOLUME, "backup.wal_spool_max = \"1Mi\""], "at least 16Mi"),
        ([VOLUME, r#"command = ["sh", "-c", "postgres"]"#], "without a shell"),
        ([VOLUME, r#"command = ["postgres", "--Archive-Command=true"]"#], "sets `archive_command`"),
        ([VOLUME, r#"command = ["-cwal_level=minimal"]"#], "`wal_level=minimal`"),
    ] {
        let problems = parse(&[ARCHIVE, lines[0], lines[1]]).unwrap_err();
        assert!(problems.contains(expected), "{problems}");
    }
}

#[test]
fn only_the_switch_replaces_the_replica_and_an_unused_one_is_not_stored() {
    let plain = parse(&[VOLUME, "backup.pause_secs = 1"]).unwrap();
    let archived = parse(&[VOLUME, ARCHIVE]).unwrap();
    let limited = parse(&[VOLUME, ARCHIVE, "backup.wal_spool_max = \"4Gi\""]).unwrap();

    assert!(!serde_json::to_string(&plain.backup).unwrap().contains("wal"));
    assert!(change(&plain, &archived).needs_new_replicas() && change(&archived, &plain).needs_new_replicas());
    assert!(!change(&archived, &limited).needs_new_replicas());
}
