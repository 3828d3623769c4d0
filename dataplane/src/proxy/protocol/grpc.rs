//! gRPC deadlines and error responses. gRPC clients ignore error pages: they expect HTTP status 200 and a gRPC status
//! in the trailers, or in the headers of a response without a body ("Trailers-Only" in `doc/PROTOCOL-HTTP2.md` of the
//! gRPC project).

use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::proxy::protocol::body::Body;

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
static GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Maximum digits in a timeout.
const TIMEOUT_DIGITS_MAX: usize = 8;

/// A request that is a gRPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The request's content type, which the response must also use.
    content_type: HeaderValue,
    /// How long its client waits for the end of the response.
    pub timeout: Option<Duration>,
}

/// The gRPC status codes that the proxy generates (`doc/statuscodes.md` of the gRPC project).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    Unknown = 2,
    DeadlineExceeded = 4,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Code {
    /// Follows `doc/http-grpc-status-mapping.md` of the gRPC project, which its clients apply to non-gRPC responses.
    /// Three statuses get more specific codes, because `Unavailable` prompts a retry that would not help.
    pub fn from_status(status: StatusCode) -> Code {
        match status {
            StatusCode::GATEWAY_TIMEOUT => Code::DeadlineExceeded,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::PAYLOAD_TOO_LARGE => Code::ResourceExhausted,
            StatusCode::BAD_REQUEST => Code::Internal,
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::Unimplemented,
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            _ => Code::Unknown,
        }
    }
}

impl Call {
    /// Returns `None` if the request is not a gRPC call.
    pub fn from_headers(headers: &HeaderMap) -> Option<Call> {
        let content_type = headers.get(header::CONTENT_TYPE)?;
        let rest = content_type.as_bytes().strip_prefix(b"application/grpc")?;
        // Also `+proto` and `-web`; not `application/grpcsomething`.
        if !matches!(rest.first(), None | Some(b'+' | b'-' | b';')) {
            return None;
        }
        let timeout = headers.get(&GRPC_TIMEOUT).and_then(|value| timeout(value.as_bytes()));
        Some(Call { content_type: content_type.clone(), timeout })
    }

    /// The whole response to a call that failed.
    pub fn error_response(&self, code: Code, message: &str) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = trailers(code, message);
        response.headers_mut().insert(header::CONTENT_TYPE, self.content_type.clone());
        response
    }
}

/// The HTTP status to record when a replica reports a server-side failure in its trailers or headers. The codes follow
/// OpenTelemetry's conventions for gRPC servers, except UNIMPLEMENTED, which any client can trigger. Without this, the
/// error rates of rollouts and canaries would count every gRPC call as a success.
pub fn failure_status(headers: &HeaderMap) -> Option<StatusCode> {
    const UNKNOWN: &[u8] = b"2";
    const DEADLINE_EXCEEDED: &[u8] = b"4";
    const INTERNAL: &[u8] = b"13";
    const UNAVAILABLE: &[u8] = b"14";
    const DATA_LOSS: &[u8] = b"15";
    match headers.get(&GRPC_STATUS)?.as_bytes() {
        UNKNOWN | DEADLINE_EXCEEDED | INTERNAL | UNAVAILABLE | DATA_LOSS => Some(StatusCode::INTERNAL_SERVER_ERROR),
        _ => None,
    }
}

/// The trailers that finish a response that has already started.
pub fn trailers(code: Code, message: &str) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(4);
    trailers.insert(GRPC_STATUS.clone(), HeaderValue::from(code as u16));
    trailers.insert(GRPC_MESSAGE.clone(), percent_encoded(message));
    trailers
}

/// Parses up to eight digits and a unit. A malformed value is ignored; the replica reports the error.
fn timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > TIMEOUT_DIGITS_MAX || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let count: u64 = str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(count * 3600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Percent-encodes `%` and every byte other than visible ASCII and spaces.
fn percent_encoded(message: &str) -> HeaderValue {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    let encoded = utf8_percent_encode(message, ESCAPED).to_string();
    HeaderValue::try_from(encoded).expect("only visible ASCII and spaces are left")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(fields: &[(&'static str, &'static str)]) -> Option<Call> {
        let fields =
            fields.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        Call::from_headers(&fields.collect())
    }

    #[test]
    fn a_call_is_recognized_by_its_content_type() {
        for content_type in ["application/grpc", "application/grpc+proto", "application/grpc-web+proto"] {
            assert!(call(&[("content-type", content_type)]).is_some(), "{content_type}");
        }
        for content_type in ["application/json", "application/grpcx", "text/plain"] {
            assert!(call(&[("content-type", content_type)]).is_none(), "{content_type}");
        }
        assert!(call(&[]).is_none());
    }

    fn timeout_of(text: &'static str) -> Option<Duration> {
        call(&[("content-type", "application/grpc"), ("grpc-timeout", text)]).expect("it is a call").timeout
    }

    #[test]
    fn a_timeout_is_parsed_in_every_unit() {
        assert_eq!(timeout_of("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(timeout_of("1M"), Some(Duration::from_secs(60)));
        assert_eq!(timeout_of("3S"), Some(Duration::from_secs(3)));
        assert_eq!(timeout_of("99999999m"), Some(Duration::from_millis(99_999_999)));
        assert_eq!(timeout_of("5u"), Some(Duration::from_micros(5)));
        assert_eq!(timeout_of("7n"), Some(Duration::from_nanos(7)));

        for text in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "1 S"] {
            assert_eq!(timeout_of(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_failure_is_a_header_without_a_body() {
        let call = call(&[("content-type", "application/grpc+proto")]).expect("it is a call");
        let response = call.error_response(Code::from_status(StatusCode::SERVICE_UNAVAILABLE), "100 %, für shop/web\n");
        assert_eq!(response.status(), StatusCode::OK);
        assert!(http_body::Body::is_end_stream(response.body()));
        let header_value = |name: &str| response.headers()[name].to_str().expect("ASCII").to_owned();
        assert_eq!(header_value("content-type"), "application/grpc+proto");
        assert_eq!(header_value("grpc-status"), "14");
        assert_eq!(header_value("grpc-message"), "100 %25, f%C3%BCr shop/web%0A");
    }
}
