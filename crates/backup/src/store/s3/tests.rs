//! The client against a scripted server on loopback.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::*;
use crate::Secret;
use crate::codec::hash;

/// Closes the connection instead of responding.
const DISCONNECT: u16 = 0;

struct Mock {
    client: S3,
    /// The request line and headers of each request.
    requests: Receiver<String>,
    _runtime: Runtime,
}

/// Sends each response once, in order.
fn mock(responses: Vec<(u16, String)>) -> Mock {
    mock_at("127.0.0.1", responses)
}

/// Every host name reaches the mock.
fn mock_at(host: &str, responses: Vec<(u16, String)>) -> Mock {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{host}:{}", listener.local_addr().unwrap().port());
    let loopback = Client::with_address(listener.local_addr().unwrap().ip());
    let (request_sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for (status, body) in responses {
            let mut socket = BufReader::new(listener.accept().unwrap().0);
            let mut head = String::new();
            while socket.read_line(&mut head).unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            socket.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())]).unwrap();
            request_sender.send(head).unwrap();
            if status != DISCONNECT {
                let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
                socket.get_mut().write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
            }
        }
    });

    let secret = Secret::from("secret".to_owned());
    let access = Access {
        repository: format!("s3:{endpoint}/bucket").parse().unwrap(),
        password: secret.clone(),
        region: "us-east-1".to_owned(),
        access_key: secret.clone(),
        secret_key: secret,
        repository_must_exist: false,
        is_default_schedule: false,
        snapshot_cache: None,
    };

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let client = S3::new(&access, &endpoint, "bucket", "", runtime.handle().clone()).unwrap();
    Mock { client: S3 { pause: |_| {}, client: loopback, ..client }, requests, _runtime: runtime }
}

fn error(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code><Message>text</Message></Error>"))
}

fn page(namespace: &str, files: &[(Id, u32)], token: Option<&str>) -> String {
    let mut xml = format!("<?xml version='1.0' encoding='UTF-8'?><ListBucketResult {namespace}><Prefix/>");
    for (id, size) in files {
        xml += &format!("<Contents><Key>locks/{id:?}</Key><ETag>&quot;1&#34;</ETag><Size>{size}</Size></Contents>");
    }
    xml +=
        &format!("<Contents><Key>locks/</Key><Size>0</Size></Contents><IsTruncated>{}</IsTruncated>", token.is_some());
    xml += &format!("<NextContinuationToken>{}</NextContinuationToken>", token.unwrap_or_default());
    xml + "</ListBucketResult>"
}

#[test]
fn an_upload_outlasts_transient_errors_and_has_a_signed_checksum() {
    let mut responses = vec![error(503, "SlowDown"); 6];
    responses.extend([error(400, "RequestTimeout"), error(DISCONNECT, ""), error(429, ""), (200, String::new())]);
    let mock = mock(responses);
    mock.client.write_bytes(FileType::Pack, &hash(b"abc"), false, b"abc".to_vec().into()).unwrap();
    let requests: Vec<String> = mock.requests.try_iter().collect();
    assert_eq!(requests.len(), 10);
    for request in requests {
        assert!(request.contains("content-md5: kAFQmDzST7DWlj99KOF/cg=="), "{request}");
        assert!(request.contains("X-Amz-SignedHeaders=content-md5"), "{request}");
    }
}

#[test]
fn a_permanent_error_is_not_retried_and_a_transient_one_is_reported_after_the_last_retry() {
    let denied = mock(vec![error(403, "AccessDenied"); 2]);
    assert!(store::short_message(&denied.client.list_locks().unwrap_err()).contains("AccessDenied"));
    assert_eq!(denied.requests.try_iter().count(), 1);
    let throttled = mock(vec![error(503, "SlowDown"); 40]);
    assert!(store::short_message(&throttled.client.list_locks().unwrap_err()).contains("SlowDown"));
    assert!(throttled.requests.try_iter().count() > 10);
    assert!(throttled.client.remove_lock(&Id::default()).is_err());
    assert_eq!(throttled.requests.try_iter().count(), 1, "cleaning up does not wait again");
}

#[test]
fn transient_errors_are_retried_for_five_minutes() {
    for jitter in [0.0, 1.0] {
        let mut retries = RetryState::default();
        let total: Duration =
            std::iter::from_fn(|| retries.next_pause(Failure::Transient, Duration::ZERO, jitter)).sum();
        assert!((300..=330).contains(&total.as_secs()), "{total:?}");
    }
}

#[test]
fn listings_are_read_in_any_namespace_and_across_pages() {
    let files = [(hash(b"1"), 1), (hash(b"2"), 2), (hash(b"3"), 3)];
    let mock = mock(vec![
        (200, page("xmlns='http://doc.s3.amazonaws.com/2006-03-01'", &files[..1], Some("a&amp;b"))),
        (200, page("xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"", &files[1..2], Some("c"))),
        (200, page("", &files[2..], None)),
    ]);
    assert_eq!(mock.client.list_locks().unwrap(), files);
    assert!(mock.requests.try_iter().nth(1).unwrap().contains("continuation-token=a%26b"));

    let prefixed = format!(
        "<s:ListBucketResult xmlns:s='x'><s:Contents><s:Key>locks%2F{:?}</s:Key><s:Size>1</s:Size></s:Contents></s:ListBucketResult>",
        files[0].0
    );
    assert_eq!(
        listing::parse(&prefixed).unwrap().files,
        [ListedFile { id: files[0].0, size: 1, version: String::new() }]
    );
}

#[test]
fn a_partial_or_unrelated_document_is_never_accepted_as_a_listing() {
    for xml in ["", "<html/>", "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"] {
        assert!(listing::parse(xml).is_err(), "{xml}");
    }

    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(0..5);
        let files: Vec<(Id, u32)> = (0..count).map(|_| (Id::new(random.random()), random.random())).collect();
        let xml = page("", &files, None);
        let listed = files.iter().map(|&(id, size)| ListedFile { id, size, version: "\"1\"".to_owned() });
        assert_eq!(listing::parse(&xml).unwrap().files, Vec::from_iter(listed), "seed {seed}");
        assert!(listing::parse(&xml[..random.random_range(0..xml.len())]).is_err(), "seed {seed}");
        let mut corrupted = xml.into_bytes();
        let position = random.random_range(0..corrupted.len());
        corrupted[position] = random.random();
        let parsed = listing::parse(&String::from_utf8_lossy(&corrupted));
        assert!(parsed.ok().is_none_or(|page| page.files.len() <= count), "seed {seed}");
    }
}

#[test]
fn the_bucket_moves_into_the_host_name_only_if_a_listing_works_there() {
    let refusal = || error(403, "PathStyleDomainForbidden");
    let done = || (200, String::new());
    let buckets = (200, "<ListAllMyBucketsResult></ListAllMyBucketsResult>".to_owned());

    for (responses, expected_hosts, is_stored) in [
        (vec![done(), done()], &["s3", "s3"][..], true),
        (vec![refusal(), (200, page("", &[], None)), done(), done()], &["s3", "bucket", "bucket", "bucket"], true),
        (vec![refusal(), buckets, refusal()], &["s3", "bucket", "s3"], false),
    ] {
        let mock = mock_at("s3.test", responses);
        for _ in 0..2 {
            assert_eq!(mock.client.put("config", &Bytes::new()).is_ok(), is_stored);
        }

        let first_label = |head: String| Some(head.split_once("host: ")?.1.split_once('.')?.0.to_owned());
        assert_eq!(Vec::from_iter(mock.requests.try_iter().filter_map(first_label)), expected_hosts);
    }
}
