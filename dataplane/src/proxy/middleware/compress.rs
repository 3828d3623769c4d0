//! Compresses responses with gzip, Brotli or Zstandard according to `Accept-Encoding` (RFC 9110, section 12.5.3).
//! Responses that are incompressible or forbid transformation are left unchanged. The encoder is flushed whenever the
//! replica pauses.
//!
//! An encoder holds up to 400 KiB until its response is complete, and the client controls how long that takes. The
//! number of concurrent encoders is therefore limited, and further responses are sent uncompressed.

use std::fmt;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::task::{Context, Poll};

use brotli::CompressorWriter;
use brotli::enc::BrotliEncoderParams;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use http_body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zstd::stream::raw::CParameter;

use crate::proxy::protocol::body::BodyError;

/// Maximum concurrent encoders on the node.
const ENCODERS_MAX: usize = 64;
/// A smaller response needs the same number of packets with or without compression.
const BYTES_MIN: u64 = 1 << 10;
/// The levels are low, because higher ones save only a few per cent more for twice the CPU.
const GZIP_LEVEL: u32 = 3;
const BROTLI_LEVEL: i32 = 3;
const ZSTD_LEVEL: i32 = 2;
/// The window size as a power of two: enough for pages and scripts, with little memory.
const WINDOW_BITS: u32 = 17;
const BROTLI_BUFFER_BYTES: usize = 4 << 10;
/// Smaller output is buffered while more input is arriving.
const PIECE_BYTES_MIN: usize = 8 << 10;

/// The codings, in the order that applies if the client has no preference. Brotli is last: at a level that makes pages
/// smaller than gzip does, it takes ten times the CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coding {
    Zstd,
    Gzip,
    Brotli,
}

/// Limits the number of concurrent encoders.
#[derive(Debug, Clone)]
pub struct Encoders(Arc<Semaphore>);

/// One response's encoder.
pub struct Encoder {
    codec: Option<Codec>,
    /// The encoder holds unflushed data.
    has_unflushed: bool,
    /// Sent after the last data.
    trailers: Option<HeaderMap>,
    /// The error to return once all preceding data has been sent.
    pending_error: Option<BodyError>,
    _permit: OwnedSemaphorePermit,
}

enum Codec {
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
    Brotli(Box<CompressorWriter<Vec<u8>>>),
    Gzip(GzEncoder<Vec<u8>>),
}

impl Coding {
    const ALL: [Coding; 3] = [Coding::Zstd, Coding::Gzip, Coding::Brotli];

    fn name(self) -> &'static str {
        match self {
            Coding::Zstd => "zstd",
            Coding::Brotli => "br",
            Coding::Gzip => "gzip",
        }
    }

    /// The client's preferred supported coding; `None` if it prefers no compression.
    pub fn negotiate(request: &HeaderMap) -> Option<Coding> {
        let fields = request.get_all(header::ACCEPT_ENCODING).iter().filter_map(|field| field.to_str().ok());
        let weighted: Vec<(&str, u16)> = fields.flat_map(|field| field.split(',')).filter_map(parse_weighted).collect();
        let weight =
            |name: &str| weighted.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, weight)| *weight);
        let wildcard_weight = weight("*");
        let weight_of = |coding: &Coding| weight(coding.name()).or(wildcard_weight).unwrap_or(0);
        // The first coding wins a tie.
        let best = Coding::ALL.into_iter().rev().max_by_key(weight_of)?;
        let is_preferred =
            weight_of(&best) > 0 && weight("identity").is_none_or(|identity| weight_of(&best) >= identity);
        is_preferred.then_some(best)
    }
}

/// A coding and its weight in thousandths.
fn parse_weighted(item: &str) -> Option<(&str, u16)> {
    let mut parts = item.split(';').map(str::trim);
    let name = parts.next().filter(|name| !name.is_empty())?;
    let weight = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
    let weight = weight.map_or(Some(1.0), |weight| weight.parse::<f32>().ok())?;
    Some((name, (weight.clamp(0.0, 1.0) * 1000.0) as u16))
}

/// Whether a response may be encoded and would become smaller. `length` is the body's length, if it is known.
pub fn should_compress(status: StatusCode, headers: &HeaderMap, length: Option<u64>) -> bool {
    let is_whole = status.is_success() && !matches!(status.as_u16(), 204..=206);
    let is_error_page = status.is_client_error() || status.is_server_error();
    // The last three headers are digests of the unmodified bytes.
    let must_not_change =
        [&header::CONTENT_ENCODING, &header::CONTENT_RANGE].into_iter().any(|name| headers.contains_key(name))
            || ["content-md5", "digest", "content-digest"].into_iter().any(|name| headers.contains_key(name));

    (is_whole || is_error_page)
        && length.is_none_or(|length| length >= BYTES_MIN)
        && !must_not_change
        && headers.get(header::CONTENT_TYPE).and_then(|media_type| media_type.to_str().ok()).is_some_and(is_text)
        && headers.get_all(header::CACHE_CONTROL).iter().all(allows_transformation)
}

fn allows_transformation(cache_control: &HeaderValue) -> bool {
    !cache_control.to_str().is_ok_and(|text| text.to_ascii_lowercase().contains("no-transform"))
}

/// Whether a response without the complete body describes a representation that may be compressed. It needs the same
/// `Vary` as the complete response (RFC 9110, sections 9.3.2, 15.3.7 and 15.4.5).
pub fn describes_compressible(status: StatusCode, headers: &HeaderMap, is_head: bool) -> bool {
    let has_text = headers.get(header::CONTENT_TYPE).map(|media_type| media_type.to_str().is_ok_and(is_text));
    match status {
        // A 304 usually omits the media type.
        StatusCode::NOT_MODIFIED => has_text.unwrap_or(true),
        StatusCode::PARTIAL_CONTENT => has_text.unwrap_or(false),
        _ => is_head && should_compress(status, headers, None),
    }
}

/// Whether a media type is text or similarly compressible. Event streams are excluded: each line must be sent
/// immediately.
fn is_text(media_type: &str) -> bool {
    let media_type = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match media_type.split_once('/') {
        Some(("text", "event-stream")) => false,
        Some(("text", _)) => true,
        Some(("application", rest)) => {
            let known = [
                "javascript",
                "json",
                "manifest",
                "rtf",
                "vnd.ms-fontobject",
                "wasm",
                "x-javascript",
                "x-ndjson",
                "xml",
            ];
            known.contains(&rest) || rest.ends_with("+json") || rest.ends_with("+xml")
        }
        Some(("font", rest)) => matches!(rest, "otf" | "ttf" | "collection"),
        Some(("image", rest)) => matches!(rest, "svg+xml" | "bmp" | "x-icon" | "vnd.microsoft.icon"),
        _ => false,
    }
}

/// Sets `Vary`, so that caches take the accepted codings into account. Applies to all compressible responses, encoded
/// or not.
pub fn add_vary_header(headers: &mut HeaderMap) {
    let fields = headers.get_all(header::VARY).iter().filter_map(|field| field.to_str().ok());
    let mut names = fields.flat_map(|field| field.split(',')).map(str::trim);
    if !names.any(|name| name == "*" || name.eq_ignore_ascii_case("accept-encoding")) {
        headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
}

/// Updates the headers of an encoded response.
pub fn mark_encoded(headers: &mut HeaderMap, coding: Coding) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding.name()));
    headers.remove(header::CONTENT_LENGTH);
    // Ranges would refer to the unencoded bytes.
    headers.remove(header::ACCEPT_RANGES);
    // The content is the same, the bytes are not (RFC 9110, section 8.8.1).
    if let Some(tag) = headers.get(header::ETAG).filter(|tag| tag.as_bytes().starts_with(b"\""))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        headers.insert(header::ETAG, weak);
    }
}

impl Encoders {
    pub fn new() -> Encoders {
        Encoders(Arc::new(Semaphore::new(ENCODERS_MAX)))
    }

    /// Returns `None` if too many encoders are active.
    pub fn begin(&self, coding: Coding) -> Option<Encoder> {
        let permit = Arc::clone(&self.0).try_acquire_owned().ok()?;
        let codec = match coding {
            Coding::Zstd => {
                let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL).ok()?;
                encoder.set_parameter(CParameter::WindowLog(WINDOW_BITS)).ok()?;
                Codec::Zstd(encoder)
            }
            Coding::Brotli => {
                let window = WINDOW_BITS as i32;
                let params = BrotliEncoderParams { quality: BROTLI_LEVEL, lgwin: window, ..Default::default() };
                Codec::Brotli(Box::new(CompressorWriter::with_params(Vec::new(), BROTLI_BUFFER_BYTES, &params)))
            }
            Coding::Gzip => Codec::Gzip(GzEncoder::new(Vec::new(), Compression::new(GZIP_LEVEL))),
        };

        Some(Encoder { codec: Some(codec), has_unflushed: false, trailers: None, pending_error: None, _permit: permit })
    }
}

impl Default for Encoders {
    fn default() -> Encoders {
        Encoders::new()
    }
}

impl Encoder {
    /// The next frame of the encoded body; `next` supplies the input frames.
    pub fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        mut next: impl FnMut(&mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            if let Some(error) = self.pending_error.take() {
                return Poll::Ready(Some(Err(error)));
            }

            if self.codec.is_none() {
                return Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
            }

            let encoded = match next(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.write(&data),
                    Err(frame) => {
                        self.trailers = frame.into_trailers().ok();
                        self.finish()
                    }
                },
                Poll::Ready(None) => self.finish(),
                Poll::Ready(Some(Err(error))) => {
                    self.pending_error = Some(error);
                    self.flush()
                }
                Poll::Pending if self.has_unflushed => self.flush(),
                Poll::Pending => return Poll::Pending,
            };

            match encoded {
                Ok(encoded) if encoded.is_empty() => {}
                Ok(encoded) => return Poll::Ready(Some(Ok(Frame::data(encoded.into())))),
                Err(error) => return Poll::Ready(Some(Err(BodyError::Replica(error)))),
            }
        }
    }

    /// Whether the body is complete.
    pub fn is_at_end(&self) -> bool {
        self.codec.is_none() && self.trailers.is_none()
    }

    fn write(&mut self, data: &[u8]) -> io::Result<Vec<u8>> {
        self.has_unflushed = true;
        match &mut self.codec {
            Some(Codec::Zstd(encoder)) => encoder.write_all(data)?,
            Some(Codec::Brotli(encoder)) => encoder.write_all(data)?,
            Some(Codec::Gzip(encoder)) => encoder.write_all(data)?,
            None => {}
        }
        Ok(self.take(PIECE_BYTES_MIN))
    }

    fn flush(&mut self) -> io::Result<Vec<u8>> {
        self.has_unflushed = false;
        match &mut self.codec {
            Some(Codec::Zstd(encoder)) => encoder.flush()?,
            Some(Codec::Brotli(encoder)) => encoder.flush()?,
            Some(Codec::Gzip(encoder)) => encoder.flush()?,
            None => {}
        }
        Ok(self.take(0))
    }

    fn finish(&mut self) -> io::Result<Vec<u8>> {
        match self.codec.take() {
            Some(Codec::Zstd(encoder)) => encoder.finish(),
            Some(Codec::Brotli(encoder)) => encoder.finish(),
            Some(Codec::Gzip(encoder)) => encoder.finish(),
            None => Ok(Vec::new()),
        }
    }

    /// Takes the encoded output if it has at least `bytes_min` bytes.
    fn take(&mut self, bytes_min: usize) -> Vec<u8> {
        let encoded = match &mut self.codec {
            Some(Codec::Zstd(encoder)) => encoder.get_mut(),
            Some(Codec::Brotli(encoder)) => encoder.get_mut(),
            Some(Codec::Gzip(encoder)) => encoder.get_mut(),
            None => return Vec::new(),
        };
        if encoded.len() < bytes_min { Vec::new() } else { std::mem::take(encoded) }
    }
}

impl fmt::Debug for Encoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encoder").field("is_behind", &self.has_unflushed).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::Read as _;
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        fields
            .iter()
            .map(|(name, value)| (name.parse::<header::HeaderName>().unwrap(), HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn the_clients_preference_selects_the_coding_and_the_proxy_breaks_ties() {
        use Coding::*;
        for (accepted, expected) in [
            ("gzip, deflate, br, zstd", Some(Zstd)),
            ("gzip, deflate, br", Some(Gzip)),
            ("gzip;q=1.0, br;q=0.5", Some(Gzip)),
            ("br;q=0.9,gzip ; q=0.8, *;q=0.1", Some(Brotli)),
            ("GZIP", Some(Gzip)),
            ("*", Some(Zstd)),
            ("*, zstd;q=0", Some(Gzip)),
            ("br", Some(Brotli)),
            ("gzip;q=0", None),
            ("gzip;q=0.5, identity", None),
            ("gzip, identity;q=0.5", Some(Gzip)),
            ("identity", None),
            ("deflate", None),
            ("gzip;q=x", None),
            ("", None),
        ] {
            assert_eq!(Coding::negotiate(&headers(&[("accept-encoding", accepted)])), expected, "{accepted}");
        }

        assert_eq!(Coding::negotiate(&HeaderMap::new()), None);
    }

    fn is_compressible(status: u16, fields: &[(&'static str, &'static str)], length: Option<u64>) -> bool {
        should_compress(StatusCode::from_u16(status).unwrap(), &headers(fields), length)
    }

    #[test]
    fn only_compressible_and_transformable_responses_are_encoded() {
        for media_type in [
            "text/html; charset=utf-8",
            "TEXT/CSS",
            "application/json",
            "application/problem+json",
            "image/svg+xml",
            "application/javascript",
            "application/wasm",
        ] {
            assert!(is_compressible(200, &[("content-type", media_type)], None), "{media_type}");
        }

        for media_type in [
            "text/event-stream",
            "image/png",
            "application/octet-stream",
            "application/grpc",
            "video/mp4",
            "font/woff2",
            "x",
        ] {
            assert!(!is_compressible(200, &[("content-type", media_type)], None), "{media_type}");
        }

        let text = ("content-type", "text/html");
        assert!(is_compressible(404, &[text], Some(1024)) && !is_compressible(200, &[text], Some(1023)));
        assert!(
            !is_compressible(206, &[text], None)
                && !is_compressible(304, &[text], None)
                && !is_compressible(200, &[], None)
        );

        for field in [
            ("content-encoding", "br"),
            ("content-range", "bytes 0-1/2"),
            ("cache-control", "public, No-Transform"),
            ("content-digest", "x"),
        ] {
            assert!(!is_compressible(200, &[text, field], None), "{field:?}");
        }
    }

    #[test]
    fn an_encoded_response_has_updated_headers() {
        let mut all =
            headers(&[("etag", "\"1\""), ("content-length", "5"), ("accept-ranges", "bytes"), ("vary", "cookie")]);
        add_vary_header(&mut all);
        add_vary_header(&mut all);
        mark_encoded(&mut all, Coding::Brotli);
        assert_eq!(
            all,
            headers(&[
                ("etag", "W/\"1\""),
                ("vary", "cookie"),
                ("vary", "accept-encoding"),
                ("content-encoding", "br")
            ])
        );
    }

    fn decode(coding: Coding, encoded: &[u8]) -> Vec<u8> {
        let mut decoded = Vec::new();
        // Flushed data can be decoded before the stream ends.
        let _ = match coding {
            Coding::Zstd => zstd::stream::read::Decoder::new(encoded).unwrap().read_to_end(&mut decoded),
            Coding::Brotli => brotli::Decompressor::new(encoded, 4096).read_to_end(&mut decoded),
            Coding::Gzip => flate2::read::GzDecoder::new(encoded).read_to_end(&mut decoded),
        };
        decoded
    }

    /// Encodes a body whose pieces are data or pauses.
    fn run(coding: Coding, pieces: &[Option<Vec<u8>>]) -> Vec<u8> {
        let mut encoder = Encoders::new().begin(coding).unwrap();
        let mut left: VecDeque<_> = pieces.iter().collect();
        let mut input = Vec::new();
        let mut encoded = Vec::new();
        let mut context = Context::from_waker(Waker::noop());

        loop {
            let polled = encoder.poll_frame(&mut context, |_| match left.front() {
                None => Poll::Ready(None),
                Some(Some(data)) => {
                    input.extend_from_slice(data);
                    left.pop_front();
                    Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(data)))))
                }
                Some(None) => Poll::Pending,
            });

            match polled {
                Poll::Ready(Some(frame)) => encoded.extend(frame.unwrap().into_data().unwrap()),
                Poll::Ready(None) => break,
                Poll::Pending => {
                    assert_eq!(decode(coding, &encoded), input, "all is there when the replica pauses");
                    left.pop_front();
                }
            }
        }

        assert!(encoder.is_at_end());
        assert_eq!(decode(coding, &encoded), input);
        encoded
    }

    #[test]
    fn text_gets_smaller() {
        let text = include_str!("compress.rs").as_bytes().to_vec();
        for coding in Coding::ALL {
            let encoded = run(coding, &[Some(text.clone())]);
            assert!(encoded.len() < text.len() * 2 / 5, "{coding:?}: {} of {}", encoded.len(), text.len());
        }
    }

    #[test]
    fn trailers_follow_the_last_data() {
        let mut encoder = Encoders::new().begin(Coding::Gzip).unwrap();
        let trailers = headers(&[("x-sum", "1")]);
        let mut frames = vec![Frame::trailers(trailers.clone()), Frame::data(Bytes::from_static(b"data"))];
        let mut context = Context::from_waker(Waker::noop());
        let mut next = || encoder.poll_frame(&mut context, |_| Poll::Ready(frames.pop().map(Ok)));
        let mut all = Vec::new();

        while let Poll::Ready(Some(frame)) = next() {
            all.push(frame.unwrap());
        }

        assert_eq!(all.pop().unwrap().into_trailers().unwrap(), trailers);
        let data: Vec<u8> = all.into_iter().flat_map(|frame| frame.into_data().unwrap()).collect();
        assert_eq!(decode(Coding::Gzip, &data), b"data");
    }

    #[test]
    fn data_received_before_an_error_is_delivered() {
        let mut encoder = Encoders::new().begin(Coding::Gzip).unwrap();
        let pending_error = || BodyError::Replica(io::ErrorKind::UnexpectedEof.into());
        let mut frames = vec![Err(pending_error()), Ok(Frame::data(Bytes::from_static(b"data")))];
        let mut context = Context::from_waker(Waker::noop());
        let mut next = || encoder.poll_frame(&mut context, |_| Poll::Ready(frames.pop()));
        let Poll::Ready(Some(Ok(frame))) = next() else { panic!("there is data") };
        assert_eq!(decode(Coding::Gzip, &frame.into_data().unwrap()), b"data");
        assert!(matches!(next(), Poll::Ready(Some(Err(BodyError::Replica(_))))));
    }

    #[test]
    fn concurrent_encoders_are_limited() {
        let encoders = Encoders::new();
        let mut all: Vec<_> = (0..ENCODERS_MAX).map(|_| encoders.begin(Coding::Gzip).unwrap()).collect();
        assert!(encoders.begin(Coding::Gzip).is_none());
        all.pop();
        assert!(encoders.begin(Coding::Gzip).is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn every_body_decodes_to_its_input(
            pieces in proptest::collection::vec(proptest::option::weighted(0.7, proptest::collection::vec(any::<u8>(), 0..3000)), 0..8),
        ) {
            for coding in Coding::ALL {
                run(coding, &pieces);
            }
        }
    }
}
