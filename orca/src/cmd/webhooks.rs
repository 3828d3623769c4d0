//! `webhooks`: which pushes change what runs.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_cluster::secret::{SecretName, TokenId};
use orca_cluster::webhook::Ending;
use orca_cluster::webhook::delivery::Commit;
use orca_cluster::webhook::repo::{Branch, Repo};
use orca_wire::message::client::{NewWebhook, Request, Response, WebhookInfo};
use serde::Serialize;

use super::{changed, done, session, terminal};
use crate::exit::Failure;
use crate::moment;
use crate::options::{Global, RoleArg};
use crate::output::text::{Ink, Side, Text, table};
use crate::output::{Output, Screen};
use crate::session::{Session, unexpected};

#[derive(Debug, Subcommand)]
pub enum Webhooks {
    /// Create a webhook, and print what the Git host needs to know
    Add(WebhookAddArgs),
    /// List webhooks, and what came of the last push
    List,
    /// Remove a webhook
    Rm(WebhookArgs),
    /// Show what a push would do now
    Test(WebhookTestArgs),
}

#[derive(Debug, Clone, Args)]
pub struct WebhookAddArgs {
    /// `owner/name` on GitHub, or an https:// or ssh:// address
    pub repo: Repo,
    /// The service that a push redeploys; with --infra, what the webhook is called
    #[arg(required_unless_present = "infra")]
    pub service: Option<String>,
    /// Deploy the projects that are in the repository
    #[arg(long)]
    pub infra: bool,
    /// Only pushes to this branch count
    #[arg(long, default_value_t)]
    pub branch: Branch,
    /// With --infra: the directory of the repository that the projects are in [default: its root]
    #[arg(long, value_name = "DIR", requires = "infra")]
    pub path: Option<String>,
    /// With --infra: the secret with which a private repository is read, a token or an SSH key
    #[arg(long, value_name = "SECRET", requires = "infra")]
    pub credential: Option<SecretName>,
    /// What pushes may do
    #[arg(long, value_enum, default_value = "deployer")]
    pub role: RoleArg,
    /// Ask for the secret that deliveries are signed with, instead of creating one
    #[arg(long)]
    pub own_secret: bool,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookArgs {
    /// Its name or ID, as `orca webhooks list` shows it
    pub webhook: String,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookTestArgs {
    /// Its name or ID, as `orca webhooks list` shows it
    pub webhook: String,
    /// Do it, even if the branch has nothing new or was rewritten
    #[arg(long)]
    pub deploy: bool,
}

pub async fn run(command: Webhooks, global: &Global, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        Webhooks::Add(args) => {
            let secret =
                args.own_secret.then(|| terminal::secret("Secret that the Git host signs with")).transpose()?;
            add(&session(global).await?, output, args, secret.map(|secret| secret.to_string())).await
        }
        Webhooks::List => list(&session(global).await?, output).await,
        Webhooks::Rm(args) => {
            let session = session(global).await?;
            output.confirm(&format!("Remove webhook {}?", args.webhook))?;
            let response = session.ask(&Request::RemoveWebhook { webhook: args.webhook.clone() }).await?;
            changed(output, response, &format!("Removed {}", args.webhook))
        }
        Webhooks::Test(args) => test(&session(global).await?, output, args).await,
    }
}

async fn add(
    session: &Session,
    output: &Output,
    args: WebhookAddArgs,
    secret: Option<String>,
) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Added<'a> {
        id: &'a TokenId,
        name: &'a str,
        url: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret: Option<&'a str>,
    }
    let WebhookAddArgs { repo, service, infra, branch, path, credential, role, own_secret: _ } = args;
    let service_name = service.unwrap_or_else(|| "infra".to_owned());
    let new = NewWebhook { repo, service_name, branch, secret, infra, path, credential, role: Some(role.into()) };
    let (id, name, url, secret) = match session.ask(&Request::AddWebhook(Box::new(new))).await? {
        Response::Webhook { id, name, url, secret } => (id, name, url, secret),
        other => return Err(unexpected(&other)),
    };
    if output.json {
        output.object("webhook", &Added { id: &id, name: &name, url: &url, secret: secret.as_deref() });
        return done();
    }
    output.print(&format!("Created webhook {name}. Enter this at the Git host, for push events:\n  URL     {url}\n"));
    if let Some(secret) = &secret {
        output.print(&format!("  Secret  {secret}\n"));
        output.notice(&Text::of(Ink::Dim, "The secret is shown only now."));
    }
    done()
}

async fn list(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Listed {
        webhooks: Vec<WebhookInfo>,
    }
    let webhooks = match session.ask(&Request::ListWebhooks).await? {
        Response::Webhooks { webhooks } => webhooks,
        other => return Err(unexpected(&other)),
    };
    if output.json {
        output.object("webhooks", &Listed { webhooks });
        return done();
    }
    if webhooks.is_empty() {
        output.notice(&Text::of(Ink::Dim, "There are no webhooks. Create one: orca webhooks add OWNER/REPO --infra"));
    }
    output.lines(&rows(&output.screen(moment::now()), &webhooks));
    done()
}

fn rows(screen: &Screen, webhooks: &[WebhookInfo]) -> Vec<Text> {
    let rows = webhooks.iter().map(|webhook| {
        let last = match &webhook.last {
            _ if webhook.is_underway() => Text::of(Ink::Cyan, "a push is being carried out"),
            None => Text::of(Ink::Dim, "no push yet"),
            Some(last) => {
                let ink = if last.ending == Ending::Failed { Ink::Red } else { Ink::Plain };
                Text::of(ink, last.outcome.clone()).and(Ink::Dim, format!(", {} ago", screen.ago(last.at)))
            }
        };
        vec![
            Text::plain(webhook.name.clone()),
            Text::of(Ink::Dim, webhook.id.to_string()),
            Text::plain(format!("{} {}", webhook.repo, webhook.branch)),
            Text::plain(webhook.does()),
            last,
        ]
    });
    table(0, &[Side::Left; 5], rows.collect())
}

async fn test(session: &Session, output: &Output, args: WebhookTestArgs) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct Tested {
        commit: Option<Commit>,
        would: Vec<String>,
    }
    let WebhookTestArgs { webhook, deploy } = args;
    let (commit, would) = match session.ask(&Request::TestWebhook { webhook, deploy }).await? {
        Response::WebhookTested { commit, would } => (commit, would),
        other => return Err(unexpected(&other)),
    };
    if output.json {
        output.object("test", &Tested { commit, would });
        return done();
    }
    if let Some(commit) = &commit {
        output.print(&format!("{} by {}: {}\n", commit.short(), commit.author, commit.subject));
    }
    would.iter().for_each(|line| output.print(&format!("  {line}\n")));
    done()
}
