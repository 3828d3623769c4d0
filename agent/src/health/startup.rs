//! The default probe of a routed service that is starting. An open port proves little, because servers such as gunicorn
//! listen before they load the application. The probe therefore sends a request and waits for any reaction to it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use orca_dataplane::{HandshakeFailure, ReplicaTls};
use orca_model::report::replica::ProbeFailure;
use orca_model::spec::{HttpRequest, Protocol, Scheme};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{USER_AGENT, connect, describe_handshake_error};

/// The connection preface of HTTP/2 and an empty SETTINGS frame.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// How long the rest of the response is read. Closing earlier makes many servers log a broken pipe.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Passes at the first byte of a response, or when `wait` has expired with the connection still open.
pub(super) async fn probe(
    address: SocketAddr,
    request: &HttpRequest,
    connect_timeout: Duration,
    wait: Duration,
) -> Result<(), ProbeFailure> {
    let stream = timeout(connect_timeout, connect(address)).await.map_err(|_| ProbeFailure::TimedOut)??;
    timeout(wait, send_request(stream, address, request)).await.unwrap_or(Ok(()))
}

async fn send_request(stream: TcpStream, address: SocketAddr, request: &HttpRequest) -> Result<(), ProbeFailure> {
    let host = request.host.clone().unwrap_or_else(|| address.to_string());
    // Frameworks respond to OPTIONS without running the page's handler, which may be slow or count visitors.
    let head = format!("OPTIONS / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {USER_AGENT}\r\nConnection: close\r\n\r\n");

    let result = match (request.scheme, request.protocol) {
        (Scheme::Http, Protocol::Http1) => exchange(stream, head.as_bytes()).await,
        (Scheme::Http, Protocol::H2c) => exchange(stream, H2_PREFACE).await,
        (Scheme::Https, _) | (_, Protocol::Https) => {
            let tls = ReplicaTls::for_host(&host);
            match tls.connect(stream).await {
                Ok(stream) => exchange(stream, head.as_bytes()).await,
                // Requests have a server name, which the probe of a service with only wildcard domains lacks.
                Err(error) if request.host.is_none() && may_depend_on_name(&error) => Ok(()),
                Err(error) => return Err(describe_handshake_error(&tls, &error)),
            }
        }
    };
    result.map_err(|error| ProbeFailure::Error(format!("the port is open, but an HTTP request failed: {error}")))
}

/// Servers reject a missing name with various alerts, or by closing the connection.
fn may_depend_on_name(handshake_error: &io::Error) -> bool {
    HandshakeFailure::from_error(handshake_error) != Some(HandshakeFailure::NotTls)
}

/// An orderly close counts as a response: the server has read the request and declined it, as nginx does for status 444.
/// A process that exits with the request unread resets the connection instead.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> io::Result<()> {
    stream.write_all(request).await?;
    stream.flush().await?;
    if let Err(error) = stream.read_u8().await
        && error.kind() != io::ErrorKind::UnexpectedEof
    {
        return Err(error);
    }

    // The result is known, so an error in the rest of the response does not matter.
    let _ = timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(600);

    async fn probe_server(wait: Duration, serve: impl AsyncFnOnce(TcpStream)) -> Result<(), ProbeFailure> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = HttpRequest { host: Some("shop.test".to_owned()), ..HttpRequest::default() };
        let server = async { serve(listener.accept().await.unwrap().0).await };
        tokio::join!(probe(listener.local_addr().unwrap(), &request, LONG_TIMEOUT, wait), server).0
    }

    #[tokio::test]
    async fn any_response_passes() {
        for response in ["HTTP/1.1 500 Oops\r\n\r\n", "HTTP/1.0 501 No\r\n\r\n", "-ERR unknown command\r\n", ""] {
            let result = probe_server(LONG_TIMEOUT, async |mut stream| {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                assert!(head.starts_with(b"OPTIONS / HTTP/1.1\r\nHost: shop.test\r\n"));
                stream.write_all(response.as_bytes()).await.unwrap();
            });
            assert_eq!(result.await, Ok(()), "{response:?}");
        }
    }

    #[tokio::test]
    async fn a_server_that_exits_before_it_reads_the_request_fails() {
        let result =
            probe_server(LONG_TIMEOUT, async |stream| assert_eq!(stream.peek(&mut [0]).await.unwrap(), 1)).await;
        assert!(matches!(&result, Err(ProbeFailure::Error(text)) if text.contains("reset")), "{result:?}");
    }

    #[tokio::test]
    async fn a_rejected_handshake_fails_unless_the_host_of_requests_is_unknown() {
        const UNRECOGNIZED_NAME: &[u8] = b"\x15\x03\x03\0\x02\x02\x70";

        for (host, response, expected) in [
            (Some("shop.test"), UNRECOGNIZED_NAME, Some("no certificate for this host (server name shop.test;")),
            (None, UNRECOGNIZED_NAME, None),
            (None, b"HTTP/1.1 400 Bad Request\r\n\r\n".as_slice(), Some("it does not speak TLS")),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let request =
                HttpRequest { host: host.map(str::to_owned), scheme: Scheme::Https, ..HttpRequest::default() };
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(response).await.unwrap();
                stream
            };

            let (result, _stream) = tokio::join!(probe(address, &request, LONG_TIMEOUT, LONG_TIMEOUT), server);

            match expected {
                Some(cause) => {
                    assert!(matches!(&result, Err(ProbeFailure::Error(text)) if text.contains(cause)), "{result:?}");
                }
                None => assert_eq!(result, Ok(())),
            }
        }
    }

    #[tokio::test]
    async fn an_open_connection_passes_when_the_wait_expires() {
        let result = probe_server(Duration::from_millis(10), async |mut stream| {
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        });
        assert_eq!(result.await, Ok(()));
    }
}
