//! The SQL of a monitor's session. Each request prints one line.

use orca_model::standby::role::DesiredRole;

use super::controller::Statement;
use crate::docker::plain_name;

pub const PREPARE: &str = include_str!("statement/prepare.sql");
pub const CHECKPOINT: &str = "CHECKPOINT;\nSELECT 'true';";

pub fn observe(role: &DesiredRole) -> String {
    let standby = match role {
        DesiredRole::Primary { standby, .. } => standby.as_ref(),
        DesiredRole::Demoting { standby } => Some(standby),
        DesiredRole::Standby { .. } => None,
    };
    format!("EXECUTE observe('{}');", standby.map(plain_name).unwrap_or_default())
}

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
    }
}

/// Sets a variable of `psql` before the statements. The value has no character that could end it.
fn with(variable: &str, value: &str, statements: &str) -> String {
    let value =
        value.replace(|character: char| !character.is_ascii_alphanumeric() && !" $+-/:=".contains(character), "");
    format!("\\set {variable} '{value}'\n{statements}")
}
