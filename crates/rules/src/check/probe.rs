//! Validation of liveness and readiness probes.

use std::time::Duration;

use orca_model::paths::request_path;
use orca_model::spec::{Check, HttpRequest, Probe, Scheme, Service};

use super::syntax::{CONNECTION_HEADERS, check_authority, check_header_name, check_header_value};
use super::{
    DURATION_MAX, HEADERS_MAX, KeyPath, Kind, PROBE_INTERVAL_MIN, SpecValidator, THRESHOLD_MAX, TIMEOUT_MIN,
    ValidationError,
};

impl SpecValidator {
    pub(super) fn check_probe(&mut self, key: &'static str, probe: &Probe, service: &Service) {
        let Probe { check, interval, timeout, failure_threshold, success_threshold, initial_delay, http } = probe;
        let key_path = KeyPath::of(key);

        match check {
            Check::Http(path) => {
                if let Err(problem) = request_path(path) {
                    self.add_at(key_path.key("path"), problem.to_string())
                        .with_hint("for example \"/healthz\"")
                        .related_to(&["health"]);
                }
            }
            Check::ImageHealthcheck => self.errors.push(ValidationError::new(
                key_path.clone(),
                "the image's HEALTHCHECK cannot be configured as a probe",
            )),
            Check::Tcp => self.reject_probe_for_module(service, &key_path, "tcp"),
            Check::Grpc => self.reject_probe_for_module(service, &key_path, "grpc"),
            Check::Exec(command) => {
                self.reject_probe_for_module(service, &key_path, "exec");
                if command.is_empty() {
                    self.add_at(key_path.key("exec"), "`exec` needs a command")
                        .with_hint("for example `exec = [\"pg_isready\", \"-U\", \"postgres\"]`");
                }

                // `check_arguments` takes a fixed key, so its errors are collected and then moved below the probe's
                // key.
                let mut exec_validator = SpecValidator::default();
                exec_validator.check_arguments("exec", command, service.secrets_as);
                for error in exec_validator.errors {
                    self.errors.push(ValidationError { at: key_path.join(&error.at), ..error });
                }
            }
        }

        self.check_http_request(&key_path, check, http);
        self.check_duration(key_path.key("interval_secs"), *interval, PROBE_INTERVAL_MIN, DURATION_MAX);
        self.check_duration(key_path.key("timeout_secs"), *timeout, TIMEOUT_MIN, DURATION_MAX);
        self.check_duration(key_path.key("initial_delay_secs"), *initial_delay, Duration::ZERO, DURATION_MAX);
        for (key, count) in [("failure_threshold", *failure_threshold), ("success_threshold", *success_threshold)] {
            if !(1..=THRESHOLD_MAX).contains(&count) {
                self.add_at(key_path.key(key), format!("{count} is out of range: 1 to {THRESHOLD_MAX}"));
            }
        }
    }

    /// Rejects a probe of this type if the service is a module, which supports only HTTP probes.
    fn reject_probe_for_module(&mut self, service: &Service, key_path: &KeyPath, probe_type: &str) {
        if service.is_module() {
            self.add_at(
                key_path.key(probe_type.to_owned()),
                format!("a module does not support `{probe_type}` probes"),
            )
            .point_at_key()
            .with_hint("give the probe a `path`")
            .related_to(&["module"]);
        }
    }

    fn check_http_request(&mut self, key_path: &KeyPath, check: &Check, request: &HttpRequest) {
        let HttpRequest { host, headers, scheme, protocol: _ } = request;
        let is_http = matches!(check, Check::Http(_));
        for (key, is_set) in
            [("host", host.is_some()), ("headers", !headers.is_empty()), ("scheme", *scheme != Scheme::default())]
        {
            if is_set && !is_http {
                let message = format!("only a probe with a `path` can have `{key}`: other probes do not use HTTP");
                self.add_at(key_path.key(key), message)
                    .point_at_key()
                    .with_kind(Kind::Conflict)
                    .with_hint("remove it, or add `path`");
            }
        }

        if let Some(host) = host
            && let Err(problem) = check_authority(host)
        {
            self.add_at(key_path.key("host"), problem.to_string())
                .with_hint("write the value of the `Host` header: \"shop.example.com\"");
        }

        if headers.len() > HEADERS_MAX {
            self.add_at(key_path.key("headers"), format!("there can be at most {HEADERS_MAX} headers"));
        }

        for (name, value) in headers.iter().take(HEADERS_MAX) {
            if let Err((problem, hint)) = check_probe_header(name, &value.to_string()) {
                self.add_at(key_path.key("headers").key(name.clone()), problem).with_hint(hint);
            }
        }
    }
}

/// Validates a probe header. The error has the problem and a hint.
fn check_probe_header(name: &str, value: &str) -> Result<(), (String, &'static str)> {
    check_header_name(name).map_err(|problem| (problem.to_string(), "for example \"X-Probe\""))?;
    let lower = name.to_ascii_lowercase();
    if lower == "host" {
        return Err(("the `Host` header is set with a separate key".to_owned(), "write `host = \"…\"`"));
    }
    if CONNECTION_HEADERS.contains(&lower.as_str()) {
        return Err((format!("the probe sets `{name}` automatically"), "remove it"));
    }
    check_header_value(value).map_err(|problem| (problem.to_string(), "write it on one line"))
}
