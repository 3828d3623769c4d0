//! Runs a Docker credential helper. `docker-credential-NAME get` reads a server's name from standard input, and prints
//! either JSON or, with a failing status, a message. Its standard error goes to Orca's log.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use orca_model::image::registry::is_helper_name;
use orca_model::report::login::LoginProblem;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::Credentials;
use crate::process_group::ProcessGroup;

/// The helper of a cloud makes two or three requests, and repeats those that fail.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest tokens have a few KiB.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// The message becomes part of the replica's report.
const MESSAGE_CHARS_MAX: usize = 200;
const NOT_FOUND_MESSAGE: &str = "credentials not found in native keychain";
/// The user name that marks the secret as an identity token.
const TOKEN_USERNAME: &str = "<token>";
/// Variables for Orca itself. A helper needs the others, such as `HOME`, `AWS_PROFILE` and `HTTPS_PROXY`.
const PRIVATE_VARIABLE_PREFIXES: [&str; 4] = ["ORCA_", "NOTIFY_SOCKET", "LISTEN_", "WATCHDOG_"];

/// Docker accepts the keys in any case.
#[derive(Deserialize)]
struct Response {
    #[serde(rename = "Username", alias = "username", default)]
    username: String,
    #[serde(rename = "Secret", alias = "secret")]
    secret: String,
}

#[derive(Debug, thiserror::Error)]
enum HelperError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it printed more than {OUTPUT_BYTES_MAX} bytes")]
    OutputTooLong,
    /// The output is not quoted, because it may contain the secret.
    #[error("its output is not JSON with `Username` and `Secret`")]
    InvalidOutput,
    /// The ECR helper responds in this way to every error.
    #[error("it has no credentials for {0}")]
    NotFound(String),
    #[error("{message} ({status})")]
    Exited { status: ExitStatus, message: String },
}

/// Requests the credentials for a server from the helper of this name in `PATH`.
pub async fn get(helper: &str, server: &str) -> Result<Credentials, LoginProblem> {
    if !is_helper_name(helper) {
        return Err(LoginProblem::HelperMissing { helper: helper.escape_debug().take(MESSAGE_CHARS_MAX).collect() });
    }

    let mut command = Command::new(format!("docker-credential-{helper}"));
    command.arg("get");
    for (name, _) in env::vars_os() {
        if PRIVATE_VARIABLE_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    // Helpers keep their configuration and cache there, and a service without `User=` has no `HOME`.
    command.envs(env::home_dir().map(|home| ("HOME", home)));

    run(command, helper, server, RESPONSE_TIMEOUT).await
}

async fn run(command: Command, helper: &str, server: &str, limit: Duration) -> Result<Credentials, LoginProblem> {
    let helper = helper.to_owned();
    match timeout(limit, exchange(command, server)).await {
        Ok(Ok(credentials)) => Ok(credentials),
        Ok(Err(HelperError::Io(error))) if error.kind() == io::ErrorKind::NotFound => {
            Err(LoginProblem::HelperMissing { helper })
        }
        Ok(Err(error)) => Err(LoginProblem::HelperFailed { helper, reason: error.to_string() }),
        Err(_) => Err(LoginProblem::HelperTimedOut { helper, seconds: limit.as_secs() }),
    }
}

async fn exchange(mut command: Command, server: &str) -> Result<Credentials, HelperError> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()?;
    let group = ProcessGroup::of(&child);

    let mut input = child.stdin.take().expect("standard input is piped");
    // A helper may respond without reading its input.
    let _ = input.write_all(server.as_bytes()).await;
    drop(input);

    let mut output = Zeroizing::new(Vec::new());
    let pipe = child.stdout.take().expect("standard output is piped");
    if pipe.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut output).await? as u64 > OUTPUT_BYTES_MAX {
        return Err(HelperError::OutputTooLong);
    }

    let status = child.wait().await?;
    group.release();

    if status.success() { parse_response(&output, server) } else { Err(parse_failure(&output, status, server)) }
}

fn parse_response(output: &[u8], server: &str) -> Result<Credentials, HelperError> {
    // Like Docker, this ignores text after the first value.
    let response = serde_json::Deserializer::from_slice(output).into_iter::<Response>().next();
    let Some(Ok(Response { username, secret })) = response else { return Err(HelperError::InvalidOutput) };

    if secret.is_empty() {
        Err(HelperError::NotFound(server.to_owned()))
    } else if username == TOKEN_USERNAME {
        Ok(Credentials::IdentityToken(secret.into()))
    } else {
        Ok(Credentials::Password { username, password: secret.into() })
    }
}

fn parse_failure(output: &[u8], status: ExitStatus, server: &str) -> HelperError {
    let text = String::from_utf8_lossy(output);
    let message = match text.trim() {
        NOT_FOUND_MESSAGE => return HelperError::NotFound(server.to_owned()),
        // A script can fail after it has printed the credentials.
        text if text.is_empty() || text.contains('{') => "it exited with an error".to_owned(),
        text => text.replace(char::is_control, " ").chars().take(MESSAGE_CHARS_MAX).collect(),
    };

    HelperError::Exited { status, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str, limit: Duration) -> Result<Credentials, LoginProblem> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run(command, "test", "registry.test", limit).await
    }

    #[tokio::test]
    async fn the_server_is_the_input_and_a_token_is_recognized_by_its_user_name() {
        let password = run_script(r#"printf '{"Username":"AWS","Secret":"for %s"}' "$(cat)""#, RESPONSE_TIMEOUT).await;
        let expected = "for registry.test".to_owned().into();
        assert_eq!(password, Ok(Credentials::Password { username: "AWS".to_owned(), password: expected }));

        let token = run_script(r#"echo '{"ServerURL":"a","Username":"<token>","Secret":"b"}'"#, RESPONSE_TIMEOUT).await;
        assert_eq!(token, Ok(Credentials::IdentityToken("b".to_owned().into())));
    }

    #[tokio::test]
    async fn a_failure_is_reported_without_the_secret() {
        for (script, reason) in [
            ("echo 'credentials not found in native keychain'; exit 1", "it has no credentials for registry.test"),
            (r#"echo '{"Username":"","Secret":""}'"#, "it has no credentials for registry.test"),
            (r"printf 'vault\nis locked'; exit 2", "vault is locked (exit status: 2)"),
            (r#"echo '{"Secret":"hunter2"}'; exit 1"#, "it exited with an error (exit status: 1)"),
            ("echo hunter2", "its output is not JSON with `Username` and `Secret`"),
            ("yes", "it printed more than 65536 bytes"),
        ] {
            let expected = LoginProblem::HelperFailed { helper: "test".to_owned(), reason: reason.to_owned() };
            assert_eq!(run_script(script, RESPONSE_TIMEOUT).await, Err(expected), "{script}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_helper_that_never_responds_times_out() {
        let expected = LoginProblem::HelperTimedOut { helper: "test".to_owned(), seconds: 30 };
        assert_eq!(run_script("tail -f /dev/null", RESPONSE_TIMEOUT).await, Err(expected));
    }

    #[tokio::test]
    async fn a_missing_program_is_named() {
        for helper in ["orca-test-absent", "../absent"] {
            assert_eq!(get(helper, "registry.test").await, Err(LoginProblem::HelperMissing { helper: helper.into() }));
        }
    }
}
