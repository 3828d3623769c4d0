//! Sends the commit statuses of one webhook in order, under the same host rules as a fetch. Redirects are not followed.
//!
//! A token that was only meant for reading the repository may be unable to write statuses. If the host refuses such a
//! token before it has accepted any status, the sender stops using it and shows no error.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Request, StatusCode};
use orca_model::collections::SortedMap;
use orca_model::git::repo::Repo;
use orca_model::git::webhook::Webhook;
use orca_model::secret::TokenId;
use orca_model::state::State;
use orca_outbound::{Client, Limits, RequestError};
use orca_wire::cause::error_chain;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{debug, warn};
use zeroize::Zeroizing;

use super::api::{self, Endpoint, HostSoftware, ResponseKind};
use super::tracker::{CommitState, CommitStatus, find_preview};
use crate::checkout::{GitError, resolve_allowed_address};
use crate::clock::now;
use crate::core::Core;
use crate::git::sync::open_credential;
use crate::notify::new_client;
use crate::preview;

/// The delays before the retries of a status, unless the host specifies one.
const RETRY_DELAYS: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20), Duration::from_secs(60)];
/// GitHub's rate limit is reset every hour.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60 * 60);
/// After this many rejected statuses, a host is assumed to have no known API. One rejection may concern only its commit.
const REJECTIONS_MAX: u32 = 4;
/// The error page of a host can be a complete web page.
const RESPONSE_LIMITS: Limits = Limits { timeout: Duration::from_secs(20), bytes: 1 << 20 };

pub struct StatusSender {
    core: Arc<Core>,
    id: TokenId,
    webhook: Webhook,
    /// The endpoint that has accepted a status.
    endpoint: Option<Endpoint>,
    /// The GitLab pipeline that has received the pending status of each commit. It runs until it receives the result.
    pipeline_ids: SortedMap<String, u64>,
}

/// The messages omit the bodies of responses, which may come from a host on a private network.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Git(#[from] GitError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the secret does not contain a token")]
    NotAToken,
    #[error("the Git host responded with {status}")]
    Response { status: StatusCode, kind: ResponseKind },
}

impl SendError {
    fn kind(&self) -> ResponseKind {
        match self {
            SendError::Response { kind, .. } => *kind,
            SendError::Request(_) | SendError::Git(GitError::Unresolved { .. }) => ResponseKind::Unavailable(None),
            SendError::NotAToken => ResponseKind::Unauthorized,
            SendError::Git(_) => ResponseKind::Rejected,
        }
    }
}

impl StatusSender {
    pub fn new(core: Arc<Core>, id: TokenId, webhook: Webhook) -> StatusSender {
        StatusSender { core, id, webhook, endpoint: None, pipeline_ids: SortedMap::new() }
    }

    pub async fn run(mut self, mut statuses: mpsc::Receiver<CommitStatus>) {
        let client = new_client().await;
        let mut rejection_count = 0;

        while let Some(status) = statuses.recv().await {
            let result = self.send_with_retries(&client, &status, &statuses).await;
            if status.state != CommitState::Pending {
                self.pipeline_ids.remove(&status.commit);
            }
            let Err(error) = result else {
                self.core.caches.commit_status_errors.lock().remove(&self.id);
                continue;
            };

            let cause = error_chain(&error);
            if !self.webhook.status_reporting.is_automatic() || self.endpoint.is_some() {
                warn!(webhook = self.webhook.name, cause, "cannot report a commit status");
                let message = format!("{cause}; {}", self.next_step(&error));
                self.core.caches.commit_status_errors.lock().insert(self.id.clone(), message);
                continue;
            }

            debug!(webhook = self.webhook.name, cause, "the repository's credential has not reported a commit status");
            let SendError::Response { kind, .. } = error else { continue };
            rejection_count += u32::from(kind == ResponseKind::Rejected);
            if kind == ResponseKind::Unauthorized || rejection_count == REJECTIONS_MAX {
                // Repeated failures could make the host block this server.
                while statuses.recv().await.is_some() {}
            }
        }
    }

    fn next_step(&self, error: &SendError) -> String {
        let name = &self.webhook.name;
        match error.kind() {
            ResponseKind::Accepted | ResponseKind::Unavailable(_) => {
                "check that the servers can reach the API of the Git host; the next push tries again".to_owned()
            }
            ResponseKind::Unauthorized | ResponseKind::Rejected => format!(
                "store a token that may write the repository's commit statuses, and run `orca webhooks statuses {name} \
                 --credential SECRET`, or stop the reports with `--off`"
            ),
        }
    }

    async fn send_with_retries(
        &mut self,
        client: &Client,
        status: &CommitStatus,
        waiting: &mpsc::Receiver<CommitStatus>,
    ) -> Result<(), SendError> {
        for default_delay in RETRY_DELAYS {
            let Err(error) = self.send(client, status).await else { return Ok(()) };
            let ResponseKind::Unavailable(delay) = error.kind() else { return Err(error) };
            sleep(delay.unwrap_or_default().clamp(default_delay, RETRY_DELAY_MAX)).await;

            // The result matters more than the notice that precedes it.
            if status.state == CommitState::Pending && !waiting.is_empty() {
                return Err(error);
            }
        }
        self.send(client, status).await
    }

    /// Tries the candidate endpoints until one accepts the status.
    async fn send(&mut self, client: &Client, status: &CommitStatus) -> Result<(), SendError> {
        let candidates = match &self.endpoint {
            Some(endpoint) => vec![endpoint.clone()],
            None => api::candidate_endpoints(&self.webhook.repo),
        };

        let mut errors = Vec::new();
        for endpoint in candidates {
            match Box::pin(self.send_to(client, &endpoint, status)).await {
                Ok(()) => {
                    self.endpoint = Some(endpoint);
                    return Ok(());
                }
                Err(error @ SendError::Response { .. }) => errors.push(error),
                Err(error) => return Err(error),
            }
        }

        // The endpoints of other software reject every request, so any other error is the relevant one.
        let relevant = errors.into_iter().min_by_key(|error| match error.kind() {
            ResponseKind::Accepted | ResponseKind::Unavailable(_) => 0,
            ResponseKind::Unauthorized => 1,
            ResponseKind::Rejected => 2,
        });
        Err(relevant.expect("every repository has a candidate endpoint"))
    }

    async fn send_to(&mut self, client: &Client, endpoint: &Endpoint, status: &CommitStatus) -> Result<(), SendError> {
        let state = self.core.raft.state();
        check_host(&state, endpoint).await?;

        let name = self.webhook.status_credential().ok_or(SendError::NotAToken)?;
        let authorization = bearer_header(open_credential(&self.core, &state, name)?.expose())?;
        let link = preview_url(&state, &self.webhook, status);
        let context = api::status_context(&self.webhook);
        let mut body = api::request_body(endpoint.software, &context, status, link.as_deref());
        if endpoint.software == HostSoftware::GitLab {
            let pipeline_id = self.pipeline_ids.get(&status.commit).copied();
            api::select_pipeline(&mut body, self.webhook.branch.as_str(), status, pipeline_id);
        }

        let request = Request::post(format!("{}/{}", endpoint.url, status.commit))
            .header(AUTHORIZATION, authorization)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .body(Bytes::from(body.to_string()))
            .map_err(|_| invalid_endpoint(endpoint))?;

        let response = client.send(request, RESPONSE_LIMITS).await?;
        match api::classify_response(&response, now()) {
            ResponseKind::Accepted => {
                if let Some(id) = api::parse_pipeline_id(response.body()) {
                    self.pipeline_ids.insert(status.commit.clone(), id);
                }
                Ok(())
            }
            kind => Err(SendError::Response { status: response.status(), kind }),
        }
    }
}

/// Applies the `[gitops]` rules. The client resolves the name again, but a host that is not in `allow_hosts` uses
/// HTTPS, so another address would also need its certificate.
async fn check_host(state: &State, endpoint: &Endpoint) -> Result<(), GitError> {
    let url: Repo = endpoint.url.parse().map_err(|_| invalid_endpoint(endpoint))?;
    let rules = state.settings.gitops.clone().unwrap_or_default();
    if let Some(reason) = rules.rejection_reason(&url) {
        return Err(GitError::Refused(reason));
    }
    resolve_allowed_address(url.host(), url.port(), &rules).await.map(drop)
}

fn invalid_endpoint(endpoint: &Endpoint) -> GitError {
    GitError::Refused(format!("{} is not a valid URL", endpoint.url))
}

/// The header for a credential of the form `TOKEN` or `USER:TOKEN`. A private key is refused, so that it is never sent.
fn bearer_header(credential: &[u8]) -> Result<HeaderValue, SendError> {
    let credential = credential.trim_ascii();
    let token = credential.splitn(2, |byte| *byte == b':').last().unwrap_or_default();
    if token.is_empty() || !credential.iter().all(u8::is_ascii_graphic) {
        return Err(SendError::NotAToken);
    }

    let text = Zeroizing::new([b"Bearer ".as_slice(), token].concat());
    let mut header = HeaderValue::from_bytes(&text).map_err(|_| SendError::NotAToken)?;
    header.set_sensitive(true);
    Ok(header)
}

/// The URL of a deployed preview. A name below `localhost` opens only on a node, so it is the last choice.
fn preview_url(state: &State, webhook: &Webhook, status: &CommitStatus) -> Option<String> {
    let number = status.pull_request.filter(|_| status.state == CommitState::Deployed)?;
    let (preview_project, record) = find_preview(state, webhook, number)?;

    let hosts = preview::info(state, preview_project, record).hosts;
    let host = hosts.iter().filter(|host| !host.contains('*')).min_by_key(|host| host.ends_with(".localhost"))?;
    let scheme = if host.ends_with(".localhost") { "http" } else { "https" };
    Some(format!("{scheme}://{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_is_sent() {
        assert_eq!(bearer_header(b"abc\n").unwrap(), "Bearer abc");
        assert_eq!(bearer_header(b"oauth2:abc").unwrap(), "Bearer abc");
        assert!(bearer_header(b"-----BEGIN KEY-----\nComment:abc").is_err());
        assert!(bearer_header(b"user:").is_err());
    }
}
