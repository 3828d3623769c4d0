//! A `psql` session in a server's container that starts and stops a non-exclusive base backup. Each request prints one
//! line of JSON. After an error, `psql` prints it and exits.
//!
//! The session also holds a temporary replication slot, which stops the server from deleting the write-ahead log (WAL)
//! that the backup needs. A statement that ends with `\gset` stores its result in variables, and so prints nothing.

use std::time::Duration;

use futures_util::StreamExt as _;
use orca_backup::BackupModeResult;
use orca_model::postgres::wal::SegmentName;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::ServerError;
use super::discovery::Server;
use crate::docker::{Docker, Exec, ExecRequest, Source, output_tail};
use crate::postgres::CONNECT_SCRIPT;

/// The slowest request waits for a checkpoint, which writes all modified buffers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The longest response has a label and a line for each tablespace.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// PostgreSQL 15 renamed the functions and removed exclusive backups.
const RENAMED_FUNCTIONS_VERSION: u32 = 150_000;

/// Disables the session's timeouts, and prints a [`ServerDescription`]. The session is idle while the files are read,
/// and must not be closed then. The settings are selected from `pg_settings`, because older releases lack some of them.
const DESCRIBE_SERVER: &str = "\
    SELECT count(set_config(name, '0', false)) FROM pg_settings \
    WHERE name IN ('idle_session_timeout', 'lock_timeout', 'transaction_timeout') \\gset\n\
    SELECT json_build_object('version', current_setting('server_version_num')::int, 'is_standby', pg_is_in_recovery());";

/// Commits an empty transaction without waiting for a standby, completes the current WAL segment, and prints its name.
const SWITCH_SEGMENT: &str = "\
    SET synchronous_commit = local;\n\
    SELECT txid_current() \\gset\n\
    SELECT to_json(pg_walfile_name(pg_switch_wal()));";

/// Dropping the session ends backup mode and drops the slot.
pub(in crate::postgres) struct Session {
    psql: Exec,
    /// The statement that ends backup mode.
    stop_request: String,
}

#[derive(Deserialize)]
struct ServerDescription {
    version: u32,
    is_standby: bool,
}

impl Session {
    pub async fn start_backup(docker: &Docker, server: &Server) -> Result<Session, ServerError> {
        let mut psql =
            docker.containers().exec_as(server.replica, Some(server.user.clone()), connect_request(server)).await?;

        let description: ServerDescription = request(&mut psql, DESCRIBE_SERVER).await?;
        if description.is_standby {
            return Err(ServerError::Standby);
        }

        // The slot is created first, so that it keeps all WAL since the checkpoint that starts the backup.
        // The two flags make it reserve WAL immediately, and make it temporary.
        let slot = format!("orca_backup_{:016x}", rand::random::<u64>());
        let create_slot = format!("SELECT count(*) FROM pg_create_physical_replication_slot('{slot}', true, true);");
        request::<u64>(&mut psql, &create_slot).await?;

        // A slot has a directory in the data directory of its server. If it is absent, `psql` reached another server.
        if !server.directories.data.join("pg_replslot").join(&slot).is_dir() {
            return Err(ServerError::OtherServer);
        }

        let start_position = request(&mut psql, &start_request(description.version)).await?;
        Ok(Session { psql, stop_request: stop_request(description.version, start_position) })
    }

    pub async fn stop_backup(&mut self) -> Result<BackupModeResult, ServerError> {
        request(&mut self.psql, &self.stop_request).await
    }
}

/// Commits a transaction, and completes the WAL segment that has it. The commit is needed because a recovery stops at
/// the first commit after its target time, and fails if there is none.
pub(in crate::postgres) async fn switch_segment(docker: &Docker, server: &Server) -> Result<SegmentName, ServerError> {
    let mut psql =
        docker.containers().exec_as(server.replica, Some(server.user.clone()), connect_request(server)).await?;
    request(&mut psql, SWITCH_SEGMENT).await
}

/// The command that starts `psql` in the server's container. `connect.sh` describes its arguments.
pub(in crate::postgres) fn connect_request(server: &Server) -> ExecRequest {
    let mut argv = Vec::from(["/bin/sh", "-c", CONNECT_SCRIPT, "orca-backup"].map(str::to_owned));
    argv.extend([
        server.psql.to_string_lossy().into_owned(),
        server.pid_file.port.to_string(),
        server.pid_file.socket_directory.clone().unwrap_or_default(),
        server.pid_file.loopback_address.unwrap_or_default().to_owned(),
    ]);

    ExecRequest { argv, stdin: true, ..ExecRequest::default() }
}

/// The statement that starts backup mode, and prints the WAL position as a number of bytes. It requests an immediate
/// checkpoint (`true`), because a scheduled one takes minutes. The older function also takes `exclusive`.
fn start_request(version: u32) -> String {
    let call = match version {
        ..RENAMED_FUNCTIONS_VERSION => "pg_start_backup('orca', true, false)",
        _ => "pg_backup_start('orca', true)",
    };

    format!("SELECT {call} - '0/0'::pg_lsn;")
}

/// The statement that ends backup mode, and prints a [`BackupModeResult`]. It does not wait for WAL archiving, because
/// the backup includes its WAL. The timeline is taken from the first eight hexadecimal digits of a segment's name.
fn stop_request(version: u32, start_position: u64) -> String {
    let call = match version {
        ..RENAMED_FUNCTIONS_VERSION => "pg_stop_backup(false, false)",
        _ => "pg_backup_stop(false)",
    };

    format!(
        "SELECT json_build_object('label', labelfile, 'tablespace_map', coalesce(spcmapfile, ''), \
         'wal', json_build_object(\
         'timeline', ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::bigint, \
         'segment_bytes', pg_size_bytes(current_setting('wal_segment_size')), \
         'page_bytes', current_setting('wal_block_size')::int, \
         'start_position', {start_position}, 'stop_position', lsn - '0/0'::pg_lsn)) FROM {call};"
    )
}

async fn request<T: DeserializeOwned>(psql: &mut Exec, sql: &str) -> Result<T, ServerError> {
    let exchanged = timeout(REQUEST_TIMEOUT, exchange(psql, sql)).await.map_err(|_| ServerError::TimedOut)?;
    let response = exchanged?;
    serde_json::from_slice(&response).map_err(|_| ServerError::InvalidResponse)
}

/// Sends the statements, and returns their line of output.
pub(in crate::postgres) async fn exchange(psql: &mut Exec, sql: &str) -> Result<Vec<u8>, ServerError> {
    // A write fails if `psql` has exited. The error is ignored, because the output that is read below has the cause.
    let _ = psql.input.write_all(format!("{sql}\n").as_bytes()).await;
    let _ = psql.input.flush().await;

    let mut response = Vec::new();
    let mut all_output = Vec::new();
    while let Some(Ok(chunk)) = psql.output.next().await {
        all_output.extend_from_slice(&chunk.bytes);
        if chunk.source == Source::Stdout {
            response.extend_from_slice(&chunk.bytes);
        }

        // A line that ends with CRLF is not a response. It is Docker's report that the command could not start.
        if response.ends_with(b"\n") && !response.ends_with(b"\r\n") {
            return Ok(response);
        }
        if all_output.len() > RESPONSE_BYTES_MAX {
            return Err(ServerError::InvalidResponse);
        }
    }

    // The output ended without a response, so it holds the error message, if there is one.
    let output = String::from_utf8_lossy(&all_output);
    let message = output_tail(&Vec::from_iter(output.split_whitespace()).join(" "));
    Err(ServerError::Psql(if message.is_empty() { "the session was closed".to_owned() } else { message }))
}
