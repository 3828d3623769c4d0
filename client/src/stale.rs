//! Selects the commands that print stale data when the cluster has no quorum, and their exit code in that case.

use std::process::ExitCode;

use crate::cli::{ClientCommand, Command};
use crate::commands::integrations::webhooks::Webhooks;
use crate::commands::project::preview::Envs;
use crate::commands::security::secrets::Secrets;
use crate::commands::security::token::Tokens;
use crate::commands::service::job::Jobs;
use crate::commands::storage::backup::Backups;
use crate::commands::storage::snapshot::Snapshots;
use crate::commands::storage::volume::Volumes;
use crate::exit::{Exit, Failure};

/// The behaviour of a command without quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StalePolicy {
    /// The command acts on its reads or waits for changes, so it must not see stale data.
    Refuse,
    /// The command prints stale data and exits with 11.
    Print,
    /// The command succeeds with a warning.
    Accept,
}

impl StalePolicy {
    pub fn of(command: &Command) -> StalePolicy {
        let Command::Client(command) = command else { return StalePolicy::Refuse };
        let only_prints = match command {
            ClientCommand::Snapshot { command: Snapshots::Save(_) } => return StalePolicy::Accept,
            ClientCommand::Status(args) => !args.follow,
            ClientCommand::Logs(args) => !args.follow,
            ClientCommand::Events(args) => !args.follow,
            ClientCommand::Job { command: Jobs::Logs(args) } => !args.follow,
            ClientCommand::Top(args) => args.once,
            ClientCommand::Ps(_)
            | ClientCommand::Ls
            | ClientCommand::Nodes
            | ClientCommand::Why(_)
            | ClientCommand::Ask(_)
            | ClientCommand::History(_)
            | ClientCommand::Job { command: Jobs::Ls | Jobs::History(_) }
            | ClientCommand::Env { command: Envs::List }
            | ClientCommand::Secrets { command: Secrets::List(_) }
            | ClientCommand::Token { command: Tokens::List }
            | ClientCommand::Certs { command: None }
            | ClientCommand::Webhooks { command: Webhooks::List }
            | ClientCommand::Volume { command: Volumes::Ls }
            | ClientCommand::Backup { command: Backups::List(_) } => true,
            _ => false,
        };

        if only_prints { StalePolicy::Print } else { StalePolicy::Refuse }
    }

    /// The result of a command that has read stale data.
    pub fn conclude(self, result: Result<ExitCode, Failure>) -> Result<ExitCode, Failure> {
        match result {
            Ok(code) if self == StalePolicy::Accept || code != ExitCode::from(Exit::Done) => Ok(code),
            Ok(_) => Err(Failure::new(Exit::NoQuorum, "no server with a quorum can be reached; the output is stale")
                .fix("start the stopped servers, or restore UDP connectivity between the servers")
                .more("orca doctor")),
            // The object may exist in the current state.
            Err(mut failure) if failure.exit == Exit::NotFound => {
                failure.exit = Exit::NoQuorum;
                Err(failure.why("no server with a quorum can be reached, so this result is stale"))
            }
            Err(failure) => Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::cli::{self, Cli};

    fn policy(line: &str) -> StalePolicy {
        let matches = cli::command().try_get_matches_from(["orca"].into_iter().chain(line.split(' '))).unwrap();
        StalePolicy::of(&Cli::from_arg_matches(&matches).unwrap().command)
    }

    #[test]
    fn commands_that_act_or_follow_never_read_stale_data() {
        for line in ["status", "nodes", "why api", "logs api", "top --once", "secrets list", "certs", "volume ls"] {
            assert_eq!(policy(line), StalePolicy::Print, "{line}");
        }
        for line in ["deploy", "plan", "stop api", "status -f", "logs -f api", "top", "tui", "certs trust"] {
            assert_eq!(policy(line), StalePolicy::Refuse, "{line}");
        }
        assert_eq!(policy("snapshot save state"), StalePolicy::Accept);
    }

    #[test]
    fn a_stale_read_exits_with_11_and_a_stale_snapshot_with_0() {
        let done = ExitCode::from(Exit::Done);
        assert_eq!(StalePolicy::Print.conclude(Ok(done)).unwrap_err().exit, Exit::NoQuorum);
        assert_eq!(StalePolicy::Accept.conclude(Ok(done)).unwrap(), done);
        let failed = |exit| StalePolicy::Print.conclude(Err(Failure::new(exit, "failed"))).unwrap_err().exit;
        assert_eq!(failed(Exit::NotFound), Exit::NoQuorum);
        assert_eq!(failed(Exit::Unauthorised), Exit::Unauthorised);
    }
}
