//! The SQL of a monitor's session. Each request prints one line.

use orca_model::postgres::standby::role::DesiredRole;

use super::controller::Statement;
use super::role_directory::plain_name;

pub const PREPARE: &str = include_str!("statement/prepare.sql");
pub const CHECKPOINT: &str = "CHECKPOINT;\nSELECT 'true';";
pub const CHECKPOINT_BRIEFLY: &str = include_str!("statement/checkpoint_briefly.sql");
pub const READ_LOCAL_STATE: &str = include_str!("statement/read_local_state.sql");

pub fn observe(role: &DesiredRole) -> String {
    let standby = match role {
        DesiredRole::Primary { standby, .. } => standby.as_ref(),
        DesiredRole::Demoting { standby } => Some(standby),
        DesiredRole::Standby { .. } => None,
    };
    with("standby", &standby.map(plain_name).unwrap_or_default(), include_str!("statement/observe.sql"))
}

/// For a statement that transfers the [configuration](super::configuration), this only reads the source.
pub fn text(statement: &Statement) -> String {
    match statement {
        Statement::Reload => "SELECT pg_reload_conf();".to_owned(),
        // The function's own wait would check only every 100 ms.
        Statement::Promote => "SELECT CASE WHEN pg_is_in_recovery() THEN pg_promote(false) ELSE true END;".to_owned(),
        Statement::ResumeReplay => "SELECT 'true' FROM pg_wal_replay_resume();".to_owned(),
        Statement::Restart => include_str!("statement/restart.sql").to_owned(),
        Statement::CreateLogin { verifier } => with("verifier", verifier, include_str!("statement/create_login.sql")),
        Statement::AddAccessRule => include_str!("statement/add_access_rule.sql").to_owned(),
        Statement::PublishMarker(marker) => with("marker", marker, include_str!("statement/publish_marker.sql")),
        Statement::AdoptMarker(marker) => with("marker", marker, include_str!("statement/adopt_marker.sql")),
        Statement::LeaveDatabase => format!("{}{PREPARE}", include_str!("statement/leave_database.sql")),
        Statement::RecordStart => include_str!("statement/record_start.sql").to_owned(),
        Statement::PublishConfiguration(_) => "EXECUTE configuration(true);".to_owned(),
        Statement::AdoptConfiguration(_) => {
            "SELECT shobj_description(oid, 'pg_tablespace') FROM pg_tablespace WHERE spcname = 'pg_global';".to_owned()
        }
    }
}

pub fn publish_configuration(publication: &str) -> String {
    with("publication", publication, include_str!("statement/publish_configuration.sql"))
}

pub fn adopt_configuration(files: &str) -> String {
    with("files", files, include_str!("statement/adopt_configuration.sql"))
}

/// Sets a variable of `psql` before the statements. The value has no character that could end it.
fn with(variable: &str, value: &str, statements: &str) -> String {
    let value =
        value.replace(|character: char| !character.is_ascii_alphanumeric() && !" $+-./:=_".contains(character), "");
    format!("\\set {variable} '{value}'\n{statements}")
}
