//! Validation of a service's redirects: their sources, targets and status codes, and the absence of loops.
//!
//! The source (`from`) of a redirect is a whole host, one path, or a prefix such as `/old/*`. Its target (`to`) is a
//! URL or a path. If the source is a prefix, a final `*` in the target stands for the rest of the requested path.

use std::borrow::Cow;

use orca_model::network::path;
use orca_model::spec::edge::{Redirect, RedirectFrom};
use orca_model::spec::{Host, Route, Service, exact_path, path_prefix};
use orca_model::template::SECRET_REFERENCE_PREFIX;

use super::syntax::check_authority;
use super::{KeyPath, Kind, SpecValidator, ValidationError};

/// Maximum redirects per service. The service itself should handle larger sets.
pub const REDIRECTS_MAX: usize = 100;
/// Maximum length of a redirect target.
pub const TARGET_LENGTH_MAX: usize = 2048;

/// Browsers give up after this many redirects.
const STEPS_MAX: usize = 20;

/// Finds a redirect such as `/a/*` to `/a/b/*`, which makes a longer path every time. It ends only if another of the
/// project's `services` has a route for the longer path.
pub(super) fn find_growing_redirect(service: &Service, services: &[&Service]) -> Option<ValidationError> {
    let redirects = &service.edge.redirects;
    let is_valid = |redirect: &Redirect| check_target(&redirect.from, &redirect.to).is_ok();
    if redirects.len() > REDIRECTS_MAX || !redirects.iter().all(is_valid) {
        return None;
    }

    let grows = |index: &usize| !creates_loop(service, *index, None) && creates_loop(service, *index, Some(services));
    let at = KeyPath::of("redirects").index((0..redirects.len()).find(grows)?).key("to");
    let hint = "redirect to a path outside the source, or to one that another service of the project serves";
    Some(ValidationError::conflict(at, "this redirect creates a loop", hint))
}

impl SpecValidator {
    pub(super) fn check_redirects(&mut self, service: &Service, redirects: &[Redirect]) {
        self.check_count("redirects", redirects.len(), REDIRECTS_MAX, "redirects");
        let redirects = &redirects[..redirects.len().min(REDIRECTS_MAX)];
        let errors_before = self.errors.len();
        for (index, redirect) in redirects.iter().enumerate() {
            let Redirect { from, to, status } = redirect;
            let key_path = KeyPath::of("redirects").index(index);
            // A source must already be in normalized form, and the service must serve all paths of a source host.
            let is_source_valid = match from {
                RedirectFrom::Host(name) => {
                    name.parse() == Ok(Host::Exact(name.clone())) && service.routes.contains(&Route::all_paths_of(name))
                }
                RedirectFrom::Path(path) => exact_path(path).as_ref() == Ok(path),
                RedirectFrom::Prefix(path) => path_prefix(path).as_ref() == Ok(path),
            };
            if !is_source_valid {
                self.add_at(key_path.key("from"), "this is not a host or a path of the service");
            }
            if redirects[..index].iter().any(|earlier| earlier.from == *from) {
                self.add_at(key_path.key("from"), "there is already a redirect from this source")
                    .with_hint("remove one of the two");
            }
            if let Err((problem, hint)) = check_target(from, to) {
                self.add_at(key_path.key("to"), problem).with_hint(hint);
            }

            if !Redirect::STATUSES.contains(status) {
                self.add_at(key_path.key("status"), format!("{status} is not a redirect status code")).with_hint(
                    "write 308 for a permanent redirect, 307 for a temporary one; 301 and 302 are older forms",
                );
            }
        }

        // The search for loops follows the redirects, which is possible only if all of them are valid.
        if self.errors.len() > errors_before {
            return;
        }

        let looping = (0..redirects.len()).find(|index| creates_loop(service, *index, None));
        if let Some(index) = looping {
            self.add_at(KeyPath::of("redirects").index(index).key("to"), "this redirect creates a loop")
                .with_kind(Kind::Conflict)
                .with_hint("redirect to a host or a path that is not itself redirected");
        }
    }
}

/// Validates a redirect target for `from`. The error has the problem and a hint.
fn check_target(from: &RedirectFrom, to: &str) -> Result<(), (String, String)> {
    const EXAMPLE: &str = "for example \"https://example.com\" or \"/new/*\"";

    if to.len() > TARGET_LENGTH_MAX {
        return Err((format!("the target can have at most {TARGET_LENGTH_MAX} characters"), EXAMPLE.to_owned()));
    }
    if to.contains(SECRET_REFERENCE_PREFIX) {
        return Err(("a secret cannot be used in a redirect".to_owned(), EXAMPLE.to_owned()));
    }

    // RFC 3986, section 2, does not allow these characters in a URL. Browsers would read a backslash as a slash.
    if let Some(invalid) = to.chars().find(|c| !c.is_ascii_graphic() || "\"<>\\^`{|}".contains(*c)) {
        return Err((
            format!("a URL cannot contain `{invalid}`"),
            "percent-encode it, for example `%20` for a space".to_owned(),
        ));
    }

    let RedirectTarget { host, path } = RedirectTarget::of(to);
    match (host, path) {
        (None, Some(path)) if !path.starts_with('/') => {
            // A target such as `example.com/new` is probably a URL that lacks its scheme.
            let first_segment = to.split('/').next().unwrap_or_default();
            let starts_with_host = first_segment.contains('.') && check_authority(first_segment).is_ok();
            let hint = if starts_with_host { format!("write \"https://{to}\"") } else { EXAMPLE.to_owned() };
            return Err((format!("`{to}` is neither a URL nor a path"), hint));
        }
        // Browsers interpret `//example.com` as a URL with the current scheme, not as a path.
        (None, Some(path)) if path.starts_with("//") => {
            return Err((format!("`{to}` would redirect to another host"), format!("write \"https:{to}\"")));
        }
        (Some(host), _) => check_authority(host).map_err(|problem| (problem.to_string(), EXAMPLE.to_owned()))?,
        (None, _) => {}
    }

    if let Some((before, after)) = to.split_once('*') {
        if !matches!(from, RedirectFrom::Prefix(_)) {
            let hint = "write `from = \"/old/*\"` too, or remove the `*`".to_owned();
            return Err(("`*` refers to the wildcard in `from`, but `from` has none".to_owned(), hint));
        }
        if !after.is_empty() || !before.ends_with('/') {
            return Err((
                "`*` is allowed only at the end, after a `/`".to_owned(),
                "for example \"/new/*\"".to_owned(),
            ));
        }
    }

    match (from, host) {
        (RedirectFrom::Host(name), None) => {
            let hint = format!("write a URL with another host: \"https://…{to}\"");
            Err((format!("all of `{name}` is redirected, so the target cannot be a path on that host"), hint))
        }
        _ => Ok(()),
    }
}

/// The parts of a redirect target, without any normalization. A URL has a host, and may lack a path.
struct RedirectTarget<'a> {
    /// The host, with its port if it has one.
    host: Option<&'a str>,
    path: Option<&'a str>,
}

impl RedirectTarget<'_> {
    fn of(to: &str) -> RedirectTarget<'_> {
        let Some(rest) = to.strip_prefix("https://").or_else(|| to.strip_prefix("http://")) else {
            return RedirectTarget { host: None, path: Some(to) };
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (host, path) = rest.split_at(end);
        RedirectTarget { host: Some(host), path: Some(path).filter(|path| path.starts_with('/')) }
    }
}

/// A class of requests that redirects treat alike: for one host or any of the service's hosts, and for one path or all
/// paths below it.
#[derive(Clone, PartialEq)]
struct RequestPattern<'a> {
    /// `None` stands for any host of the service.
    host: Option<Cow<'a, str>>,
    path: String,
    /// Whether the pattern includes the paths below `path`.
    is_prefix: bool,
}

/// Whether following the redirect at `index` results in a loop. The search starts with the requests that match its
/// source, and applies the first matching redirect until a pattern repeats.
///
/// It ends without a loop if no redirect matches, or if the target is not one of the service's hosts. A search that
/// does not end counts as a loop only if the project's `services` are known, because one of them may get the request.
fn creates_loop(service: &Service, index: usize, services: Option<&[&Service]>) -> bool {
    let redirects = &service.edge.redirects;
    let (host, path, is_prefix) = match &redirects[index].from {
        RedirectFrom::Host(name) => (Some(Cow::Borrowed(name.as_str())), "/", true),
        RedirectFrom::Path(path) => (None, path.as_str(), false),
        RedirectFrom::Prefix(path) => (None, path.as_str(), true),
    };
    let mut requests = RequestPattern { host, path: path.to_owned(), is_prefix };
    let mut seen = Vec::new();
    while seen.len() <= redirects.len().max(STEPS_MAX) {
        let Some(redirect) = redirects.iter().find(|redirect| matches_all(redirect, &requests)) else { return false };
        let next = apply_redirect(redirect, &requests);
        let is_service_host = next.host.as_ref().is_none_or(|host| {
            let host = Host::Exact(host.to_string());
            service.routes.iter().any(|route| route.host.covers(&host))
        });
        if !is_service_host || services.is_some_and(|services| is_served_by_other(service, &next, services)) {
            return false;
        }

        seen.push(requests);
        if seen.contains(&next) {
            return true;
        }
        requests = next;
    }

    services.is_some()
}

/// Whether another service has a more specific route for these requests on a host of this one.
fn is_served_by_other(service: &Service, requests: &RequestPattern<'_>, services: &[&Service]) -> bool {
    let covers = |route: &&Route| path::covers(route.path.as_bytes(), requests.path.as_bytes());
    let own_length = service.routes.iter().filter(covers).map(|route| route.path.len()).max().unwrap_or(0);
    let others = services.iter().filter(|other| other.name != service.name);
    others
        .flat_map(|other| other.routes.iter().filter(covers))
        .any(|route| route.path.len() > own_length && service.routes.iter().any(|own| route.host.covers(&own.host)))
}

/// Whether a redirect matches all requests of the pattern.
fn matches_all(redirect: &Redirect, requests: &RequestPattern<'_>) -> bool {
    match &redirect.from {
        RedirectFrom::Host(name) => requests.host.as_deref() == Some(name),
        RedirectFrom::Path(path) => !requests.is_prefix && requests.path == *path,
        RedirectFrom::Prefix(path) => path::covers(path.as_bytes(), requests.path.as_bytes()),
    }
}

/// The requests that clients send after they receive this redirect.
fn apply_redirect<'a>(redirect: &'a Redirect, requests: &RequestPattern<'a>) -> RequestPattern<'a> {
    let RedirectTarget { host, path } = RedirectTarget::of(&redirect.to);

    // A target without a host keeps the requested one.
    let host = host.map(|host| Cow::Owned(host.to_ascii_lowercase())).or_else(|| requests.host.clone());

    // A target without a path keeps the requested one. Otherwise, its query and fragment do not affect matching.
    let Some(path) = path else { return RequestPattern { host, ..requests.clone() } };
    let path = path.split(['?', '#']).next().unwrap_or_default();
    match (&redirect.from, path.strip_suffix("/*")) {
        // For example, a redirect from `/old/*` to `/new/*` turns `/old/a` into `/new/a`.
        (RedirectFrom::Prefix(old_prefix), Some(new_prefix)) => {
            let rest = &requests.path[old_prefix.trim_end_matches('/').len()..];
            let path = format!("{new_prefix}{rest}");
            RequestPattern {
                host,
                path: if path.is_empty() { "/".to_owned() } else { path },
                is_prefix: requests.is_prefix,
            }
        }
        // A target without `*` sends all requests to one path.
        _ => RequestPattern { host, path: path.to_owned(), is_prefix: false },
    }
}
