//! `token`: creates, lists and revokes access tokens and join tokens.

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_model::human::age;
use orca_model::id::Label;
use orca_model::network::nat::host_of;
use orca_model::rights::Projects;
use orca_model::secret::{TokenId, display_token_name};
use orca_model::state::nodes::DEFAULT_SERVER_COUNT;
use orca_model::state::{NodeRole, Role};
use orca_model::time::Timestamp;
use orca_wire::message::call;
use orca_wire::message::client::{CreateToken, JoinTokenInfo, TokenInfo};
use orca_wire::message::output::{CreatedToken, Tokens, token_projects};
use serde::Serialize;

use crate::commands::{connect_session, exit_success, report_change};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, RoleArg, node_role};
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::session::Session;
use crate::time;

/// The end of the warning for a join token that can admit a server.
const SERVER_GRANT: &str = "which receives the vault key: it can decrypt all secrets and has admin access to the cluster; \
                            a token from `orca token create --join --agent` admits only an agent";

/// Long enough to set up a machine. The help of `--ttl` states it too.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token; it is shown only once
    Create(TokenCreateArgs),
    /// List tokens and open join tokens, without their secret parts
    List,
    /// Revoke a token or a join token
    Revoke(TokenRevokeArgs),
}

#[derive(Debug, Clone, Args)]
pub struct TokenCreateArgs {
    /// Name of the user or client, consisting of a-z, 0-9, dots, hyphens and underscores
    #[arg(required_unless_present = "join", conflicts_with = "join")]
    pub name: Option<String>,
    /// Role that determines the permissions of the token
    #[arg(long, value_enum, required_unless_present = "join", conflicts_with = "join")]
    pub role: Option<RoleArg>,
    /// Restrict the token to this project; can be repeated
    #[arg(short, long = "project", value_name = "PROJECT", conflicts_with = "join")]
    pub projects: Vec<Label>,
    /// Lifetime of the token, such as 24h or 90d [default: valid until revoked]
    #[arg(long, value_name = "SPAN", value_parser = time::parse_duration, conflicts_with = "ttl")]
    pub expires: Option<Duration>,
    /// Create a join token for one machine and print the join command
    #[arg(long)]
    pub join: bool,
    /// With --join: the machine becomes a server, which can decrypt all secrets [default: only while the cluster
    /// has fewer than three servers]
    #[arg(long = "server", requires = "join", conflicts_with = "agent")]
    pub as_server: bool,
    /// With --join: the machine can only become an agent, which only runs services
    #[arg(long, requires = "join")]
    pub agent: bool,
    /// Lifetime of a join token [default: 1h]; without --join, the same as --expires
    #[arg(long, value_name = "SPAN", value_parser = time::parse_duration)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, Clone, Args)]
pub struct TokenRevokeArgs {
    /// Token ID or name, as listed by `orca token list`
    pub id: String,
}

pub async fn run(command: TokenCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    match command {
        TokenCommand::Create(args) if args.join => create_join_token(&session, &args, output).await,
        TokenCommand::Create(TokenCreateArgs { name, role, projects, expires, ttl, .. }) => {
            let (name, role) = name.zip(role).expect("clap requires both without --join");
            let expires = expires.or(ttl).map(|span| time::now() + span);
            let request = CreateToken { name, role: role.into(), projects: Projects::new(projects), expires };
            let token = session.call(call::CreateToken(request)).await?;
            print_token(output, &token.id, &token.text)
        }
        TokenCommand::List => list(output, session.call(call::ListTokens).await?),
        TokenCommand::Revoke(args) => {
            let id = find(&session.call(call::ListTokens).await?.tokens, &args.id)?;
            let change = session.call(call::RevokeToken { id: id.clone() }).await?;
            report_change(output, change, &format!("Revoked {id}"))
        }
    }
}

/// The token with this ID, or else with this name.
fn find(tokens: &[TokenInfo], text: &str) -> Result<TokenId, Failure> {
    if let Some(token) = tokens.iter().find(|token| token.id.as_str() == text) {
        return Ok(token.id.clone());
    }
    let named: Vec<&TokenId> = tokens.iter().filter(|token| token.name == text).map(|token| &token.id).collect();
    match named.as_slice() {
        [id] => Ok((*id).clone()),
        // A join token has no name, and is not among these tokens, so the server decides about any valid ID.
        [] => text.parse().map_err(|_| {
            // The text is not repeated: it can be a whole token, with its secret.
            Failure::new(Exit::NotFound, "there is no token with this ID or name")
                .with_fix("`orca token list` lists all tokens")
        }),
        ids => {
            let failure = Failure::invalid_input(format!("{} tokens are named {text:?}", ids.len()));
            Err(ids.iter().fold(failure, |failure, id| failure.with_fix(format!("orca token revoke {id}"))))
        }
    }
}

/// Creates a join token for one machine, and prints the command to run there.
async fn create_join_token(session: &Session, args: &TokenCreateArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct TokenOutput<'a> {
        id: &'a TokenId,
        token: &'a str,
        server: &'a str,
        command: &'a str,
        expires: Timestamp,
        /// Null if the token cannot admit a server.
        warning: Option<&'a str>,
    }

    let servers = session.call(call::Whoami).await?.servers;
    let server = reachable_server_address(session.addresses(), &servers);
    let is_local_only = server.is_none();
    let server = server.or_else(|| session.addresses().first().map(ToString::to_string)).unwrap_or_default();

    let role = node_role(args.as_server, args.agent);
    let lifetime = args.ttl.or(args.expires).unwrap_or(JOIN_TOKEN_LIFETIME);
    let expires = time::now() + lifetime;
    let CreatedToken { id, text } = session.call(call::CreateJoinToken { role, expires }).await?;

    let command = format!("orca join {server} --token {text}");
    let warning = server_warning(role).filter(|_| role.is_some() || servers.len() < DEFAULT_SERVER_COUNT);
    if output.json {
        let warning = warning.as_deref();
        let created = TokenOutput { id: &id, token: &text, server: &server, command: &command, expires, warning };
        output.print_json("join", &created);
    } else {
        output.print(&format!("{command}\n"));
        let span = age(lifetime);
        let lines = [
            format!("Run this on the new machine within {span}; the token is valid for one machine."),
            format!("To install it as a service there: orca install-service --leader {server} (prompts for the token)"),
        ];
        lines.into_iter().for_each(|line| output.print_notice(&Text::styled(TextStyle::Dim, line)));
        if let Some(warning) = &warning {
            output.warn(warning);
        }
        if is_local_only {
            output.print_notice(&Text::plain(format!(
                "{server} is only reachable from this machine. To let other machines join, restart the server on a \
                 network address: orca server --listen 10.0.0.5:6880"
            )));
        }
    }
    exit_success()
}

fn server_warning(role: Option<NodeRole>) -> Option<String> {
    match role {
        Some(NodeRole::Server) => Some(format!("this token admits a server, {SERVER_GRANT}")),
        None => Some(format!("the holder of this token can join as a server, {SERVER_GRANT}")),
        Some(NodeRole::Agent) => None,
    }
}

/// A server address that other machines can reach. Prefers an address that this client used, unless it is local, to
/// one that the cluster reports.
fn reachable_server_address(used: &[SocketAddr], known: &[String]) -> Option<String> {
    let used = used.iter().find(|address| !is_local(address.ip())).map(ToString::to_string);
    used.or_else(|| known.iter().find(|address| is_reachable_by_others(address)).cloned())
}

fn is_reachable_by_others(address: &str) -> bool {
    let host = host_of(address);
    host != "localhost" && !host.parse().is_ok_and(is_local)
}

fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || ip.is_unspecified()
}

fn print_token(output: &Output, id: &TokenId, text: &str) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct TokenOutput<'a> {
        id: &'a TokenId,
        token: &'a str,
    }
    if output.json {
        output.print_json("token", &TokenOutput { id, token: text });
    } else {
        output.print(&format!("{text}\n"));
        output.print_notice(&Text::styled(
            TextStyle::Dim,
            format!("Shown only once. Revoke it with: orca token revoke {id}"),
        ));
    }
    exit_success()
}

fn list(output: &Output, listed: Tokens) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct TokenList {
        tokens: Vec<TokenInfo>,
        join_tokens: Vec<JoinTokenInfo>,
    }

    let Tokens { tokens, join_tokens } = listed;
    if output.json {
        output.print_json("tokens", &TokenList { tokens, join_tokens });
    } else {
        output.print_lines(&rows(&output.screen(time::now()), &tokens, &join_tokens));
    }
    exit_success()
}

fn rows(screen: &Screen, tokens: &[TokenInfo], join_tokens: &[JoinTokenInfo]) -> Vec<Text> {
    let rows = tokens.iter().map(|token| {
        let role = match token.role {
            Role::Domains => "domains",
            Role::Viewer => "viewer",
            Role::Deployer => "deployer",
            Role::Admin => "admin",
        };
        let projects = token_projects(token.project.clone(), token.projects.clone());
        let scope = projects.map_or_else(|| "all projects".to_owned(), |projects| projects.to_string());
        let expires = match token.expires {
            None => Text::styled(TextStyle::Dim, "does not expire"),
            Some(at) if at <= screen.now => Text::styled(TextStyle::Red, "expired"),
            Some(at) => Text::plain(format!("expires in {}", age(at.since(screen.now)))),
        };
        vec![
            Text::plain(token.id.to_string()),
            Text::plain(display_token_name(&token.name, token.id.as_str())),
            Text::plain(role),
            Text::plain(scope),
            Text::styled(TextStyle::Dim, screen.cell("created ", screen.age_of(token.created) + " ago", "")),
            expires,
        ]
    });

    let join_rows = join_tokens.iter().map(|token| join_token_row(screen, token));
    Table::new(
        screen,
        0,
        &["ID", "NAME", "ROLE", "SCOPE", "CREATED", "EXPIRY"].map(left),
        rows.chain(join_rows).collect(),
    )
    .into_lines()
}

fn join_token_row(screen: &Screen, token: &JoinTokenInfo) -> Vec<Text> {
    let role = match token.role {
        Some(NodeRole::Server) => "server",
        Some(NodeRole::Agent) => "agent",
        None => "server or agent",
    };

    vec![
        Text::plain(token.id.to_string()),
        Text::plain("(join token)"),
        Text::plain(role),
        Text::plain("one machine"),
        Text::styled(TextStyle::Dim, screen.cell("created ", screen.age_of(token.created) + " ago", "")),
        Text::plain(format!("expires in {}", age(token.expires.since(screen.now)))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_by_its_id_and_then_by_an_unambiguous_name() {
        let all = [("aaaaaaaa", "ci"), ("bbbbbbbb", "aaaaaaaa"), ("cccccccc", "restorer"), ("dddddddd", "restorer")];
        let tokens = all.map(|(id, name)| TokenInfo {
            id: id.parse().unwrap(),
            name: name.to_owned(),
            role: Role::Admin,
            project: None,
            projects: Vec::new(),
            created: Timestamp(1),
            expires: None,
        });
        for (text, id) in [("ci", "aaaaaaaa"), ("aaaaaaaa", "aaaaaaaa"), ("join2345", "join2345")] {
            assert_eq!(find(&tokens, text).unwrap().as_str(), id);
        }
        assert_eq!(find(&tokens, "restorer").unwrap_err().fixes.len(), 2);
        assert_eq!(find(&tokens, "anna").unwrap_err().exit, Exit::NotFound);
    }

    fn select(used: &[&str], known: &[&str]) -> Option<String> {
        let used: Vec<SocketAddr> = used.iter().map(|address| address.parse().unwrap()).collect();
        let known: Vec<String> = known.iter().map(|address| (*address).to_owned()).collect();
        reachable_server_address(&used, &known)
    }

    #[test]
    fn the_join_command_has_an_address_that_other_machines_can_reach() {
        let servers = ["127.0.0.1:6880", "10.0.0.5:6880"];
        assert_eq!(select(&["127.0.0.1:6880"], &servers).as_deref(), Some("10.0.0.5:6880"));
        assert_eq!(select(&["192.0.2.1:6880"], &servers).as_deref(), Some("192.0.2.1:6880"));
        assert_eq!(
            select(&["[::1]:6880"], &["localhost:1", "node.example:6880"]).as_deref(),
            Some("node.example:6880")
        );
        assert_eq!(select(&["[::1]:6880"], &["127.0.0.1:6880", "[::1]:6880"]), None);
    }
}
