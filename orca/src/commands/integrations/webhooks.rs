//! `webhooks`: manages the webhooks that deploy on a Git push.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use orca_model::secret::{SecretName, TokenId};
use orca_model::webhook::PushOutcome;
use orca_model::webhook::delivery::Commit;
use orca_model::webhook::repo::{Branch, Repo};
use orca_wire::message::client::{NewWebhook, Request, Response, WebhookInfo};
use serde::Serialize;

use crate::commands::{changed, done, session, terminal};
use crate::exit::Failure;
use crate::moment;
use crate::options::{GlobalOptions, RoleArg};
use crate::output::text::{Align, Text, TextStyle, table};
use crate::output::{Output, Screen};
use crate::session::{Session, unexpected};

#[derive(Debug, Subcommand)]
pub enum Webhooks {
    /// Create a webhook and print the settings to enter at the Git host
    Add(WebhookAddArgs),
    /// List webhooks with the result of the most recent push
    List,
    /// Remove a webhook
    Rm(WebhookArgs),
    /// Show the changes that a push would apply now
    Test(WebhookTestArgs),
}

#[derive(Debug, Clone, Args)]
pub struct WebhookAddArgs {
    /// Repository, as `owner/name` on GitHub or as an https:// or ssh:// URL
    pub repo: Repo,
    /// Service to redeploy on a push; with --infra, the name of the webhook
    #[arg(required_unless_present = "infra")]
    pub service: Option<String>,
    /// Deploy the projects defined in the repository
    #[arg(long)]
    pub infra: bool,
    /// Branch to deploy; pushes to other branches are ignored
    #[arg(long, default_value_t)]
    pub branch: Branch,
    /// With --infra: repository directory that contains the projects [default: the repository root]
    #[arg(long, value_name = "DIR", requires = "infra")]
    pub path: Option<String>,
    /// With --infra: secret that holds the token or SSH key for a private repository
    #[arg(long, value_name = "SECRET", requires = "infra")]
    pub credential: Option<SecretName>,
    /// Role that determines the permissions of a push
    #[arg(long, value_enum, default_value = "deployer")]
    pub role: RoleArg,
    /// Prompt for the signing secret instead of generating one
    #[arg(long)]
    pub own_secret: bool,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookArgs {
    /// Webhook name or ID, as listed by `orca webhooks list`
    pub webhook: String,
}

#[derive(Debug, Clone, Args)]
pub struct WebhookTestArgs {
    /// Webhook name or ID, as listed by `orca webhooks list`
    pub webhook: String,
    /// Apply the changes, even if the branch has no new commits or was rewritten
    #[arg(long)]
    pub deploy: bool,
}

pub async fn run(command: Webhooks, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        Webhooks::Add(args) => {
            let secret = args.own_secret.then(|| terminal::secret("Webhook signing secret")).transpose()?;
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
    struct WebhookOutput<'a> {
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
        output.object("webhook", &WebhookOutput { id: &id, name: &name, url: &url, secret: secret.as_deref() });
        return done();
    }
    output.print(&format!("Created webhook {name}. Configure it for push events at the Git host:\n  URL     {url}\n"));
    if let Some(secret) = &secret {
        output.print(&format!("  Secret  {secret}\n"));
        output.notice(&Text::of(TextStyle::Dim, "The secret is shown only once."));
    }
    done()
}

async fn list(session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct WebhookList {
        webhooks: Vec<WebhookInfo>,
    }
    let webhooks = match session.ask(&Request::ListWebhooks).await? {
        Response::Webhooks { webhooks } => webhooks,
        other => return Err(unexpected(&other)),
    };
    if output.json {
        output.object("webhooks", &WebhookList { webhooks });
        return done();
    }
    if webhooks.is_empty() {
        output.notice(&Text::of(
            TextStyle::Dim,
            "There are no webhooks. Create one: orca webhooks add OWNER/REPO --infra",
        ));
    }
    output.lines(&rows(&output.screen(moment::now()), &webhooks));
    done()
}

fn rows(screen: &Screen, webhooks: &[WebhookInfo]) -> Vec<Text> {
    let rows = webhooks.iter().map(|webhook| {
        let last = match &webhook.last {
            _ if webhook.is_underway() => Text::of(TextStyle::Cyan, "a push is being deployed"),
            None => Text::of(TextStyle::Dim, "no push yet"),
            Some(last) => {
                let ink = if last.ending == PushOutcome::Failed { TextStyle::Red } else { TextStyle::Plain };
                Text::of(ink, last.outcome.clone()).and(TextStyle::Dim, format!(", {} ago", screen.ago(last.at)))
            }
        };
        vec![
            Text::plain(webhook.name.clone()),
            Text::of(TextStyle::Dim, webhook.id.to_string()),
            Text::plain(format!("{} {}", webhook.repo, webhook.branch)),
            Text::plain(webhook.does()),
            last,
        ]
    });
    table(0, &[Align::Left; 5], rows.collect())
}

async fn test(session: &Session, output: &Output, args: WebhookTestArgs) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct WebhookTestOutput {
        commit: Option<Commit>,
        would: Vec<String>,
    }
    let WebhookTestArgs { webhook, deploy } = args;
    let (commit, would) = match session.ask(&Request::TestWebhook { webhook, deploy }).await? {
        Response::WebhookTested { commit, would } => (commit, would),
        other => return Err(unexpected(&other)),
    };
    if output.json {
        output.object("test", &WebhookTestOutput { commit, would });
        return done();
    }
    if let Some(commit) = &commit {
        output.print(&format!("{} by {}: {}\n", commit.short(), commit.author, commit.subject));
    }
    would.iter().for_each(|line| output.print(&format!("  {line}\n")));
    done()
}
