//! HTTP Basic authentication (RFC 7617). Password hashes take about 100 ms to verify by design, so verification runs
//! off the worker threads, one at a time on each node: a brute-force attack gets one core and few guesses. Valid
//! credentials are cached as a fast hash with a per-process key, so a page with fifty images costs one verification,
//! even if they are requested concurrently.

use std::collections::HashSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use argon2::{Argon2, PasswordVerifier as _};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use orca_model::collections::SortedMap;
use orca_model::spec::edge::{RateLimit, password_hash};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use super::rate_limit::{Limiter, Quota};

/// Maximum requests waiting for verification: more than the images of a page, and 25 seconds of work if all differ.
const WAITING_MAX: usize = 256;
/// Maximum cached logins. Beyond this, all are verified again.
const CACHED_LOGINS_MAX: usize = 4096;
/// Limits the password verifications that each client may cause.
const VERIFICATION_LIMIT: RateLimit = RateLimit { requests_per_second: 1, burst: 20 };

/// Limits the waiting requests per client: enough for a page with its images, but not the whole queue.
const QUEUEING_LIMIT: RateLimit = RateLimit { requests_per_second: 10, burst: 128 };

/// The users of one service.
#[derive(Default)]
pub struct Users(SortedMap<String, Arc<str>>);

/// Checks the logins of all services.
pub struct Authenticator {
    limiter: Arc<Limiter>,
    key: hmac::Key,
    cached_logins: Mutex<HashSet<[u8; 32]>>,
    queue_slots: Semaphore,
    verifier: Arc<Semaphore>,
}

/// Why authentication failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthError {
    /// The credentials are missing or invalid.
    InvalidCredentials,
    /// The client made too many attempts and may retry after this delay.
    TooManyAttempts(Duration),
    /// The verification queue is full.
    Busy,
}

impl Users {
    /// Parses `name:hash` lines. Invalid lines grant no access and do not affect the others. Also returns their number.
    pub fn new(lines: impl Iterator<Item = impl AsRef<str>>) -> (Users, usize) {
        let mut users = SortedMap::new();
        let mut invalid = 0;

        for line in lines {
            match line.as_ref().trim().split_once(':') {
                Some((name, hash)) if password_hash(hash).is_ok() => {
                    drop(users.insert(name.to_owned(), Arc::from(hash)))
                }
                _ => invalid += 1,
            }
        }

        (Users(users), invalid)
    }
}

impl Authenticator {
    pub fn new(limiter: Arc<Limiter>) -> Authenticator {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        let queue_slots = Semaphore::new(WAITING_MAX);
        let verifier = Arc::new(Semaphore::new(1));
        Authenticator { limiter, key, cached_logins: Mutex::default(), queue_slots, verifier }
    }

    /// Whether a client may pass with the `Authorization` that it sent.
    pub async fn check(
        self: &Arc<Authenticator>,
        users: &Users,
        authorization: Option<&HeaderValue>,
        client: IpAddr,
    ) -> Result<(), AuthError> {
        let (name, password) = authorization.and_then(credentials).ok_or(AuthError::InvalidCredentials)?;
        let user = users.0.get(name.as_str());
        // The timing must not reveal whether the user exists.
        let hash = Arc::clone(user.or_else(|| users.0.values().next()).ok_or(AuthError::InvalidCredentials)?);
        let login = self.cache_key(&hash, &password);
        if user.is_some() && self.is_cached(&login) {
            return Ok(());
        }

        let queue_key = self.limiter.key("login queue", client);
        self.limiter
            .admit(Quota::new(&QUEUEING_LIMIT), queue_key, Instant::now())
            .map_err(AuthError::TooManyAttempts)?;
        let _slot = self.queue_slots.try_acquire().map_err(|_| AuthError::Busy)?;
        let permit = Arc::clone(&self.verifier).acquire_owned().await.map_err(|_| AuthError::Busy)?;
        // An earlier request in the queue may have had the same credentials.
        if user.is_some() && self.is_cached(&login) {
            return Ok(());
        }

        let key = self.limiter.key("login", client);
        self.limiter.admit(Quota::new(&VERIFICATION_LIMIT), key, Instant::now()).map_err(AuthError::TooManyAttempts)?;

        let is_user = user.is_some();
        let authenticator = Arc::clone(self);
        let checked = tokio::task::spawn_blocking(move || {
            let is_valid = verify_password(&password, &hash) && is_user;
            if is_valid {
                authenticator.cache_login(login);
            }
            // Held until here even if the client has disconnected.
            drop(permit);
            is_valid
        });

        match checked.await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(AuthError::InvalidCredentials),
        }
    }

    /// The cache key of a login. It changes with the hash in the service file.
    fn cache_key(&self, hash: &str, password: &[u8]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(hash.as_bytes());
        context.update(b"\0");
        context.update(password);
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn is_cached(&self, login: &[u8; 32]) -> bool {
        self.cached_logins.lock().contains(login)
    }

    fn cache_login(&self, login: [u8; 32]) {
        let mut cached_logins = self.cached_logins.lock();
        if cached_logins.len() >= CACHED_LOGINS_MAX {
            cached_logins.clear();
        }
        cached_logins.insert(login);
    }
}

/// Parses the user name and password from a header.
pub(super) fn credentials(field: &HeaderValue) -> Option<(String, Zeroizing<Vec<u8>>)> {
    let (scheme, encoded) = field.to_str().ok()?.split_once(' ')?;
    let decoded =
        Zeroizing::new(STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?);
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let name = str::from_utf8(&decoded[..colon]).ok()?.to_owned();
    Some((name, Zeroizing::new(decoded[colon + 1..].to_vec())))
}

fn verify_password(password: &[u8], hash: &str) -> bool {
    match hash.starts_with("$argon2") {
        true => Argon2::default().verify_password(password, hash).is_ok(),
        false => bcrypt::verify(password, hash).unwrap_or(false),
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} users", self.0.len())
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logins").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use argon2::PasswordHasher as _;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn field(name: &str, password: &str) -> HeaderValue {
        format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))).parse().unwrap()
    }

    fn users(passwords: &[(&str, &str)]) -> Users {
        let (users, invalid) = Users::new(passwords.iter().map(htpasswd_line));
        assert_eq!(invalid, 0);
        users
    }

    fn htpasswd_line((name, password): &(&str, &str)) -> String {
        format!("{name}:{}", bcrypt::hash_with_salt(password, 4, [7; 16]).unwrap())
    }

    fn authenticator() -> Arc<Authenticator> {
        Arc::new(Authenticator::new(Arc::new(Limiter::new())))
    }

    #[tokio::test]
    async fn only_a_matching_name_and_password_pass() {
        let authenticator = authenticator();
        let users = users(&[("ann", "one:two"), ("bob", "three")]);
        let check = async |name, password| authenticator.check(&users, Some(&field(name, password)), CLIENT).await;
        // The second attempt uses the cache.
        for _ in 0..2 {
            assert_eq!(check("ann", "one:two").await, Ok(()));
            assert_eq!(check("ann", "three").await, Err(AuthError::InvalidCredentials));
            assert_eq!(check("bob", "one:two").await, Err(AuthError::InvalidCredentials));
            assert_eq!(check("eve", "one:two").await, Err(AuthError::InvalidCredentials));
        }

        assert_eq!(authenticator.check(&users, None, CLIENT).await, Err(AuthError::InvalidCredentials));
        let bearer = HeaderValue::from_static("Bearer YW5uOm9uZTp0d28=");
        assert_eq!(authenticator.check(&users, Some(&bearer), CLIENT).await, Err(AuthError::InvalidCredentials));
    }

    #[tokio::test]
    async fn both_kinds_of_hashes_are_read() {
        let params = argon2::Params::new(8, 1, 1, None).unwrap();
        let argon2 = Argon2::from(params).hash_password_with_salt(b"secret", b"somesalt").unwrap().to_string();
        let hashes = [
            // `htpasswd -nbB ann secret` writes $2y$.
            bcrypt::hash_with_salt("secret", 4, [1; 16]).unwrap().format_for_version(bcrypt::Version::TwoY),
            argon2,
        ];

        for hash in hashes {
            let (users, _) = Users::new([format!("ann:{hash}")].iter());
            assert_eq!(authenticator().check(&users, Some(&field("ann", "secret")), CLIENT).await, Ok(()), "{hash}");
            assert!(authenticator().check(&users, Some(&field("ann", "Secret")), CLIENT).await.is_err());
        }
    }

    #[tokio::test]
    async fn concurrent_requests_with_the_same_login_cost_one_verification() {
        let authenticator = authenticator();
        let users = Arc::new(users(&[("ann", "secret")]));

        // Exceeds the verification limit of one client.
        let tasks: Vec<_> = (0..100)
            .map(|_| {
                let authenticator = Arc::clone(&authenticator);
                let users = Arc::clone(&users);
                tokio::spawn(async move { authenticator.check(&users, Some(&field("ann", "secret")), CLIENT).await })
            })
            .collect();

        for checked in tasks {
            assert_eq!(checked.await.unwrap(), Ok(()));
        }
    }

    #[tokio::test]
    async fn a_guessing_client_is_rate_limited_without_locking_out_others() {
        let authenticator = authenticator();
        let users = users(&[("ann", "secret")]);
        let mut denied = Vec::new();
        for guess in 0..40 {
            denied.extend(authenticator.check(&users, Some(&field("ann", &guess.to_string())), CLIENT).await.err());
        }
        assert!(matches!(denied.last(), Some(AuthError::TooManyAttempts(_))), "{denied:?}");
        let other = "10.0.0.1".parse().unwrap();
        assert_eq!(authenticator.check(&users, Some(&field("ann", "secret")), other).await, Ok(()));
        assert_eq!(
            authenticator.check(&users, Some(&field("ann", "secret")), CLIENT).await,
            Ok(()),
            "it is known by now"
        );
    }
}
