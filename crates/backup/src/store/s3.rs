//! A repository in an S3 bucket. Requests are signed by `rusty-s3` and sent by Orca's outbound HTTP client.
//! [`rustic_core`] calls the backend from its own threads, each of which blocks until the response arrives.

pub mod listing;
pub mod retry;

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use hyper::header::{HeaderValue, RANGE};
use hyper::{Method, Request, Response, StatusCode};
use md5::{Digest as _, Md5};
use orca_outbound as outbound;
use outbound::{Client, Limits};
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use tokio::runtime::Handle;

use self::retry::{Failure, RetryState};
use crate::Access;
use crate::store::{self, ListedFile, Store};

/// The validity period of a request signature, which allows for clock skew.
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(15 * 60);
/// Long enough to transfer a pack file over a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const STYLE_TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Larger than any repository file that Orca writes. Other tools write packs of up to 128 MiB.
const BYTES_MAX: usize = 160 << 20;
/// Buckets with Object Lock refuse uploads without a checksum. Unlike `x-amz-checksum-*`, every server supports this
/// one.
const CHECKSUM_HEADER: &str = "content-md5";
/// The maximum length of a quoted server error.
const ERROR_CHARS_MAX: usize = 300;

pub struct S3 {
    /// The bucket with its name in the path.
    path_style: Bucket,
    /// The bucket with its name in the host name, unless the endpoint is an IP address.
    host_style: Option<Bucket>,
    /// Set once the server has accepted either style.
    uses_host_style: OnceLock<bool>,
    credentials: Credentials,
    /// The prefix of all keys. It ends with a slash unless it is empty.
    prefix: String,
    runtime: Handle,
    client: Client,
    has_responded: AtomicBool,
    /// Set when a request has used up its retries, and cleared by a success. While set, no request is retried.
    is_failing: AtomicBool,
    /// Waits between attempts.
    pub pause: fn(Duration),
}

#[derive(Debug, thiserror::Error)]
pub enum S3Error {
    #[error(transparent)]
    Request(#[from] outbound::RequestError),
    #[error("the server responded with {status}{details}")]
    Refused { status: StatusCode, code: String, details: String },
    #[error("invalid response from the server: {0}")]
    InvalidResponse(String),
    #[error("`{0}` is not the address of an S3 server")]
    Address(String),
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3")
            .field("bucket", &self.path_style.name())
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

impl S3 {
    pub fn new(access: &Access, endpoint: &str, bucket: &str, prefix: &str, runtime: Handle) -> Result<S3, S3Error> {
        let invalid_address = || S3Error::Address(endpoint.to_owned());
        let with_style =
            |style| Bucket::new(endpoint.parse().ok()?, style, bucket.to_owned(), access.region.clone()).ok();
        let path_style = with_style(UrlStyle::Path).ok_or_else(invalid_address)?;
        let has_host_name = path_style.base_url().domain().is_some();

        Ok(S3 {
            path_style,
            host_style: has_host_name.then(|| with_style(UrlStyle::VirtualHost)).flatten(),
            uses_host_style: OnceLock::new(),
            credentials: Credentials::new(access.access_key.expose(), access.secret_key.expose()),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            runtime,
            client: Client::new(None),
            has_responded: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            pause: std::thread::sleep,
        })
    }

    fn key(&self, file_type: FileType, id: &Id) -> String {
        self.key_of_path(&store::path(file_type, id))
    }

    fn key_of_path(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// Sends a request with the bucket in the path, which most servers accept. Some refuse that, each with its own error
    /// code, so after a first refusal the other style is tested.
    fn send(&self, request: impl Fn(&Bucket) -> Request<Bytes>) -> Result<Response<Bytes>, S3Error> {
        let host_style = self.host_style.as_ref();
        if let Some(bucket) = host_style.filter(|_| self.uses_host_style.get() == Some(&true)) {
            return self.send_with_retries(|| request(bucket));
        }

        let result = self.send_with_retries(|| request(&self.path_style));
        let is_refused = match &result {
            Ok(_) => false,
            Err(S3Error::Refused { code, .. }) => code != "NoSuchKey",
            Err(_) => return result,
        };
        let uses_host_style = *self.uses_host_style.get_or_init(|| is_refused && self.accepts_host_style());
        match host_style.filter(|_| uses_host_style) {
            Some(bucket) => self.send_with_retries(|| request(bucket)),
            None => result,
        }
    }

    /// A server that ignores the host name would take the prefix for a bucket, so only a listing proves the style.
    fn accepts_host_style(&self) -> bool {
        let Some(bucket) = &self.host_style else { return false };
        let mut action = bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(self.prefix.as_str());
        action.with_max_keys(1);

        let limits = Limits { timeout: STYLE_TEST_TIMEOUT, bytes: BYTES_MAX };
        let response = self.runtime.block_on(self.client.send(request(Method::GET, &action, Bytes::new()), limits));
        response.is_ok_and(|response| listing::parse(&String::from_utf8_lossy(response.body())).is_ok())
    }

    /// Sends a request, and repeats it after transient errors. Each attempt is signed again.
    fn send_with_retries(&self, request: impl Fn() -> Request<Bytes>) -> Result<Response<Bytes>, S3Error> {
        let limits = Limits { timeout: REQUEST_TIMEOUT, bytes: BYTES_MAX };
        let mut retries = RetryState::default();
        let mut first_failure = None;
        loop {
            let response = self.runtime.block_on(self.client.send(request(), limits));
            self.has_responded.fetch_or(response.is_ok(), Ordering::Relaxed);
            let error = match response.map_err(S3Error::from).and_then(check_status) {
                Ok(response) => {
                    self.is_failing.store(false, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };

            let failure = self.classify(&error);
            let elapsed = first_failure.get_or_insert_with(Instant::now).elapsed();
            match retries.next_pause(failure, elapsed, rand::random()) {
                Some(pause) if !self.is_failing.load(Ordering::Relaxed) => (self.pause)(pause),
                Some(_) | None => {
                    self.is_failing.fetch_or(failure != Failure::Permanent, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    }

    fn classify(&self, error: &S3Error) -> Failure {
        match error {
            S3Error::Refused { status, code, .. } => Failure::of_response(*status, code),
            S3Error::Request(outbound::RequestError::Untrusted { .. } | outbound::RequestError::Address(_))
            | S3Error::InvalidResponse(_)
            | S3Error::Address(_) => Failure::Permanent,
            S3Error::Request(outbound::RequestError::Unreachable { .. })
                if !self.has_responded.load(Ordering::Relaxed) =>
            {
                Failure::Unreachable
            }
            S3Error::Request(
                outbound::RequestError::Unreachable { .. }
                | outbound::RequestError::Timeout { .. }
                | outbound::RequestError::ConnectionFailed { .. },
            ) => Failure::Transient,
        }
    }

    fn list(&self, directory: &str) -> Result<Vec<ListedFile>, S3Error> {
        let prefix = format!("{}{directory}/", self.prefix);
        let mut files = Vec::new();
        let mut token = None::<String>;
        loop {
            let response = self.send(|bucket| {
                let mut action = bucket.list_objects_v2(Some(&self.credentials));
                action.with_prefix(prefix.as_str());
                if let Some(token) = &token {
                    action.with_continuation_token(token.clone());
                }
                request(Method::GET, &action, Bytes::new())
            })?;
            let page = listing::parse(&String::from_utf8_lossy(response.body()))
                .map_err(|error| S3Error::InvalidResponse(error.to_string()))?;
            files.extend(page.files);
            match page.continuation_token {
                None => return Ok(files),
                next if next == token => return Err(S3Error::InvalidResponse("the listing repeats a page".to_owned())),
                next => token = next,
            }
        }
    }

    /// The content of an object, or `None` if it does not exist.
    fn get(&self, key: &str) -> Result<Option<Bytes>, S3Error> {
        let response =
            self.send(|bucket| request(Method::GET, &bucket.get_object(Some(&self.credentials), key), Bytes::new()));
        none_if_not_found(response.map(Response::into_body))
    }

    fn put(&self, key: &str, body: &Bytes) -> Result<(), S3Error> {
        let checksum = BASE64_STANDARD.encode(Md5::digest(body));
        let written = self.send(|bucket| {
            let mut action = bucket.put_object(Some(&self.credentials), key);
            action.headers_mut().insert(CHECKSUM_HEADER, checksum.clone());
            let mut request = request(Method::PUT, &action, body.clone());
            request
                .headers_mut()
                .insert(CHECKSUM_HEADER, HeaderValue::from_str(&checksum).expect("Base64 is a valid value"));
            request
        });

        written.map(drop)
    }

    /// Some servers respond with 404 if the object does not exist, as after an attempt whose response was lost.
    fn delete(&self, key: &str) -> Result<(), S3Error> {
        let response = self
            .send(|bucket| request(Method::DELETE, &bucket.delete_object(Some(&self.credentials), key), Bytes::new()));
        none_if_not_found(response).map(drop)
    }

    fn read(&self, file_type: FileType, id: &Id, range: Option<(u32, u32)>) -> Result<Bytes, S3Error> {
        let key = self.key(file_type, id);
        let response = self.send(|bucket| {
            let action = bucket.get_object(Some(&self.credentials), &key);
            let mut request = request(Method::GET, &action, Bytes::new());
            if let Some((offset, length)) = range {
                let last = u64::from(offset) + u64::from(length).saturating_sub(1);
                let range = HeaderValue::from_str(&format!("bytes={offset}-{last}"));
                request.headers_mut().insert(RANGE, range.expect("digits are a value"));
            }
            request
        })?;

        let bytes = response.into_body();
        match range {
            Some((_, length)) if bytes.len() != length as usize => {
                Err(S3Error::InvalidResponse(format!("received {} bytes instead of {length}", bytes.len())))
            }
            _ => Ok(bytes),
        }
    }
}

fn request<'a>(method: Method, action: &impl S3Action<'a>, body: Bytes) -> Request<Bytes> {
    let uri = action.sign(SIGNATURE_VALIDITY);
    Request::builder().method(method).uri(uri.as_str()).body(body).expect("a URL is a URI")
}

fn none_if_not_found<T>(result: Result<T, S3Error>) -> Result<Option<T>, S3Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(S3Error::Refused { status: StatusCode::NOT_FOUND, code, .. }) if code != "NoSuchBucket" => Ok(None),
        Err(error) => Err(error),
    }
}

/// Converts a response with an error status into an error.
fn check_status(response: Response<Bytes>) -> Result<Response<Bytes>, S3Error> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    // The body of an error contains `<Code>AccessDenied</Code><Message>…</Message>`
    let text = String::from_utf8_lossy(response.body());
    let code = element_text(&text, "Code");
    let message = element_text(&text, "Message");
    let details = code.iter().chain(&message).fold(String::new(), |joined, part| joined + ": " + part);
    Err(S3Error::Refused { status, code: code.unwrap_or_default(), details })
}

/// The text of the first XML element with this name, truncated for use in an error message.
fn element_text(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(text.chars().take(ERROR_CHARS_MAX).collect())
}

impl ReadBackend for S3 {
    fn location(&self) -> String {
        format!("s3:{}{}", self.path_style.base_url(), self.prefix)
    }

    fn list_with_size(&self, file_type: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let list_error = |error| store::access_error("listed", file_type.dirname(), error);
        if file_type == FileType::Config {
            let config = self.get(&self.key(file_type, &Id::default())).map_err(list_error)?;
            let size = config.map(|config| u32::try_from(config.len()).unwrap_or(u32::MAX));
            return Ok(size.map(|size| (Id::default(), size)).into_iter().collect());
        }
        self.list_files(file_type.dirname())
    }

    fn read_full(&self, file_type: FileType, id: &Id) -> RusticResult<Bytes> {
        self.read(file_type, id, None).map_err(|error| store::access_error("read", &store::path(file_type, id), error))
    }

    fn read_partial(&self, file_type: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        self.read(file_type, id, Some((offset, length)))
            .map_err(|error| store::access_error("read", &store::path(file_type, id), error))
    }

    fn warmup_path(&self, file_type: FileType, id: &Id) -> String {
        self.key(file_type, id)
    }
}

impl WriteBackend for S3 {
    fn write_bytes(&self, file_type: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let body = match content.into_vec() {
            mut single if single.len() == 1 => single.remove(0),
            parts => parts.concat().into(),
        };
        self.put(&self.key(file_type, id), &body)
            .map_err(|error| store::access_error("written", &store::path(file_type, id), error))
    }

    fn remove(&self, file_type: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.delete(&self.key(file_type, id))
            .map_err(|error| store::access_error("removed", &store::path(file_type, id), error))
    }
}

impl Store for S3 {
    fn list_directory(&self, directory: &str) -> RusticResult<Vec<ListedFile>> {
        self.list(directory).map_err(|error| store::access_error("listed", directory, error))
    }

    fn read_file(&self, path: &str) -> RusticResult<Option<Bytes>> {
        self.get(&self.key_of_path(path)).map_err(|error| store::access_error("read", path, error))
    }

    fn write_file(&self, path: &str, content: Bytes) -> RusticResult<()> {
        self.put(&self.key_of_path(path), &content).map_err(|error| store::access_error("written", path, error))
    }

    fn remove_file(&self, path: &str) -> RusticResult<()> {
        self.delete(&self.key_of_path(path)).map_err(|error| store::access_error("removed", path, error))
    }
}

#[cfg(test)]
mod tests;
