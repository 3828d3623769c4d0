//! Gets the credentials for a pull: the service's own, or else those that `[[registry]]` grants to its project. They
//! are read again for every pull, because the tokens of some registries expire within hours.
//!
//! If the granted credentials are unavailable, the pull is anonymous, so that public images still run. The problem is
//! reported if the registry then refuses the pull.

pub mod config_file;
mod helper;

use bollard::auth::DockerCredentials;
use orca_model::collections::SortedMap;
use orca_model::desired::{Container, DesiredReplica};
use orca_model::image::is_rate_limit;
use orca_model::image::registry::{DOCKER_HUB, RegistryLogin, registry_host};
use orca_model::report::login::LoginProblem;
use orca_model::report::replica::Cause;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_outbound::registry;
use orca_wire::message::build::Job;
use tracing::warn;
use zeroize::Zeroizing;

use self::config_file::{ConfigFile, StoredLogin};
use crate::docker::container::secrets::{UnsealError, UnsealSecret, resolve};

/// The name of Docker Hub in the engine's API, in `config.json` and for credential helpers.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

#[derive(Debug, PartialEq, Eq)]
pub enum Credentials {
    Password {
        username: String,
        password: Zeroizing<String>,
    },
    /// An OAuth refresh token.
    IdentityToken(Zeroizing<String>),
}

/// The credentials of one pull, or the reason why it has none.
#[derive(Debug)]
pub struct PullLogin {
    host: String,
    credentials: Option<Credentials>,
    problem: Option<LoginProblem>,
}

impl PullLogin {
    pub async fn resolve(
        desired: &DesiredReplica,
        container: &Container,
        unseal: UnsealSecret<'_>,
    ) -> Result<PullLogin, Cause> {
        let host = registry_host(&container.image);
        let mut login = PullLogin { host: host.clone(), credentials: None, problem: None };

        if let Some(registry) = &container.registry {
            let username = resolve(&registry.username, desired, unseal)?.to_string();
            let password = resolve(&registry.password, desired, unseal)?;
            login.credentials = Some(Credentials::Password { username, password });
        } else if let Some(granted) = &container.cluster_login {
            match Box::pin(read_credentials(granted, &host, unseal)).await {
                Ok(credentials) => login.credentials = Some(credentials),
                Err(problem) => {
                    warn!(image = container.image, %problem, "pulling an image without credentials");
                    login.problem = Some(problem);
                }
            }
        } else if ConfigFile::read(&config_file::path()).await.is_ok_and(|config| config.mentions(&host)) {
            // The node has a `docker login` for this registry, but the project may not use it.
            login.problem = Some(LoginProblem::DockerLoginNotGranted);
        }

        Ok(login)
    }

    /// The login that a build has for the registry of this image.
    pub async fn of_build(job: &Job, image: &str) -> PullLogin {
        PullLogin::of_grant(job.logins.get(&registry_host(image)), &job.login_passwords, image).await
    }

    /// A login of `[[registry]]` that a server has sent with its password.
    pub async fn of_grant(
        login: Option<&RegistryLogin>,
        passwords: &SortedMap<SecretName, OpaqueBytes>,
        image: &str,
    ) -> PullLogin {
        let host = registry_host(image);
        let unseal = |name: &SecretName| {
            passwords.get(name).map(|value| Zeroizing::new(value.0.clone())).ok_or(UnsealError::Absent)
        };
        let credentials = match login {
            Some(login) => Box::pin(read_credentials(login, &host, &unseal)).await.ok(),
            None => None,
        };
        PullLogin { host, credentials, problem: None }
    }

    /// Whether the pull sends credentials.
    pub fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }

    /// Whether a login exists, even if it is not sent. An ambiguous refusal is then reported as a denial, and not as a
    /// missing image.
    pub fn is_configured(&self) -> bool {
        self.has_credentials() || self.problem.is_some()
    }

    /// Only the engine can exchange an identity token.
    pub fn to_registry_credentials(&self) -> Option<registry::Credentials> {
        match self.credentials.as_ref()? {
            Credentials::Password { username, password } => Some(registry::Credentials::new(username, password)),
            Credentials::IdentityToken(_) => None,
        }
    }

    pub fn to_engine_credentials(&self) -> Option<DockerCredentials> {
        let server =
            DockerCredentials { serveraddress: Some(server_name(&self.host).to_owned()), ..Default::default() };
        Some(match self.credentials.as_ref()? {
            Credentials::Password { username, password } => {
                DockerCredentials { username: Some(username.clone()), password: Some(password.to_string()), ..server }
            }
            Credentials::IdentityToken(token) => DockerCredentials { identitytoken: Some(token.to_string()), ..server },
        })
    }

    /// Adds the reason for an anonymous pull to a failure that credentials could have prevented.
    pub fn explain(&self, cause: Cause) -> Cause {
        let is_granted_login_unavailable =
            self.problem.as_ref().is_some_and(|problem| *problem != LoginProblem::DockerLoginNotGranted);
        let login = self.problem.clone();
        match cause {
            Cause::ImageDenied { image, .. } => Cause::ImageDenied { image, login },
            // Some registries hide private images from anonymous clients, and most limit those clients first.
            Cause::ImageMissing { image, .. } if is_granted_login_unavailable => Cause::ImageDenied { image, login },
            Cause::PullFailed { image, reason, .. } if is_granted_login_unavailable && is_rate_limit(&reason) => {
                Cause::ImageDenied { image, login }
            }
            other => other,
        }
    }
}

/// The current credentials of a `[[registry]]` on this node.
pub async fn read_credentials(
    login: &RegistryLogin,
    host: &str,
    unseal: UnsealSecret<'_>,
) -> Result<Credentials, LoginProblem> {
    match login {
        RegistryLogin::Password { username, password } => {
            let value = unseal(password).ok();
            let text = value.as_ref().and_then(|bytes| str::from_utf8(bytes).ok());
            let text = text.ok_or_else(|| LoginProblem::PasswordMissing { secret: password.name().to_owned() })?;
            Ok(Credentials::Password { username: username.clone(), password: Zeroizing::new(text.to_owned()) })
        }
        RegistryLogin::Helper(name) => helper::get(name, server_name(host)).await,
        RegistryLogin::DockerLogin => match ConfigFile::read(&config_file::path()).await?.find(host)? {
            StoredLogin::Credentials(credentials) => Ok(credentials),
            StoredLogin::Helper(name) => helper::get(&name, server_name(host)).await,
        },
    }
}

/// The name under which Docker keeps the credentials for a host.
pub fn server_name(host: &str) -> &str {
    if host == DOCKER_HUB { DOCKER_HUB_SERVER } else { host }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anonymous(problem: Option<LoginProblem>) -> PullLogin {
        PullLogin { host: DOCKER_HUB.to_owned(), credentials: None, problem }
    }

    fn failed(reason: &str) -> Cause {
        Cause::PullFailed { image: "a".to_owned(), reason: reason.to_owned(), present: false }
    }

    #[test]
    fn an_identity_token_is_sent_without_a_user_name() {
        let credentials = Some(Credentials::IdentityToken("refresh".to_owned().into()));
        let expected = DockerCredentials {
            identitytoken: Some("refresh".to_owned()),
            serveraddress: Some("https://index.docker.io/v1/".to_owned()),
            ..Default::default()
        };
        assert_eq!(PullLogin { credentials, ..anonymous(None) }.to_engine_credentials(), Some(expected));
    }

    #[test]
    fn a_login_problem_explains_only_failures_that_credentials_prevent() {
        let problem = Some(LoginProblem::HelperMissing { helper: "pass".to_owned() });
        let login = anonymous(problem.clone());
        let missing = Cause::ImageMissing { image: "a".to_owned(), present: false };
        for cause in [Cause::ImageDenied { image: "a".to_owned(), login: None }, missing.clone(), failed("HTTP 429")] {
            assert_eq!(login.explain(cause), Cause::ImageDenied { image: "a".to_owned(), login: problem.clone() });
        }

        assert_eq!(login.explain(failed("no such host")), failed("no such host"));
        assert_eq!(anonymous(Some(LoginProblem::DockerLoginNotGranted)).explain(missing.clone()), missing);
    }
}
