//! Gives the user who ran the installation through sudo a context with an admin token of their own.
//!
//! The context is written by `orca context add`, run as that user. Root never writes to a directory that the user controls.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use orca_client::context::ClusterTarget;
use orca_client::exit::Failure;
use orca_client::session::Session;
use orca_model::secret::TokenName;
use orca_model::state::Role;
use orca_wire::message::call;
use orca_wire::message::client::CreateToken;
use orca_wire::message::output::{CreatedToken, Whoami};

use super::system;

#[derive(Debug)]
pub struct User {
    pub name: String,
    uid: u32,
    gid: u32,
    home: PathBuf,
    /// The file of contexts, if the user's environment is known.
    contexts: Option<PathBuf>,
}

impl User {
    /// The user who invoked sudo, unless that is root.
    pub fn invoking(contexts: Option<PathBuf>) -> Option<User> {
        let uid = std::env::var("SUDO_UID").ok()?.parse::<u32>().ok().filter(|uid| *uid != 0)?;
        let entry = system::run(&["getent", "passwd", &uid.to_string()]).ok()?;
        let [name, _, _, gid, _, home, _] = entry.trim_end().split(':').collect::<Vec<_>>()[..] else { return None };
        Some(User { name: name.to_owned(), uid, gid: gid.parse().ok()?, home: home.into(), contexts })
    }

    /// Saves a context for the cluster of the local server, unless the user has a working one. Returns its name.
    pub async fn save_context(&self, program: &Path, server: ClusterTarget) -> Result<String, Failure> {
        let address = server.addresses.first().cloned().unwrap_or_default();
        let session = Session::open(server, None).await?;
        let Whoami { cluster, cluster_id, .. } = session.call(call::Whoami).await?;

        // The name includes part of the ID, because clusters are named after hosts, and two may have the same name.
        let context = format!("{cluster:.50}-{cluster_id:.6}");
        if self.run(program, &["--context", &context, "nodes"], "").is_ok() {
            return Ok(context);
        }

        let request =
            CreateToken { name: self.token_name(&session).await?, role: Role::Admin, projects: None, expires: None };
        let CreatedToken { id, text: token } = session.call(call::CreateToken(request)).await?;
        if let Err(failure) =
            self.run(program, &["context", "add", &context, "--replace", "--address", &address], &token)
        {
            session.call(call::RevokeToken { id }).await?;
            return Err(failure);
        }
        Ok(context)
    }

    /// The user's name, followed by a number if a token already has that name.
    async fn token_name(&self, session: &Session) -> Result<String, Failure> {
        let tokens = session.call(call::ListTokens).await?.tokens;

        let base = Some(format!("{:.32}", self.name.to_lowercase())).filter(|name| TokenName::new(name).is_ok());
        let base = base.unwrap_or_else(|| format!("user-{}", self.uid));
        let mut names = std::iter::once(base.clone()).chain((2..).map(|number| format!("{base}-{number}")));
        Ok(names.find(|name| tokens.iter().all(|token| token.name != *name)).expect("there is always another number"))
    }

    /// Runs `orca` as this user.
    fn run(&self, program: &Path, arguments: &[&str], input: &str) -> Result<(), Failure> {
        let failure = || Failure::general(format!("`{}` failed for the user {}", arguments.join(" "), self.name));

        let mut command = Command::new(program);
        command.args(arguments).uid(self.uid).gid(self.gid).current_dir("/").env_clear().env("HOME", &self.home);
        command.envs(self.contexts.iter().map(|file| ("ORCA_CONTEXT", file)));
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());

        let exited = command.spawn().and_then(|mut child| {
            if let Some(mut stdin) = child.stdin.take() {
                // If the command has already exited, its message gives the cause.
                let _ = stdin.write_all(input.as_bytes());
            }
            child.wait_with_output()
        });
        let exited = exited.map_err(|error| failure().with_cause(error.to_string()))?;
        match exited.status.success() {
            true => Ok(()),
            false => {
                Err(String::from_utf8_lossy(&exited.stderr).lines().map(str::trim).fold(failure(), Failure::with_cause))
            }
        }
    }
}
