//! The server behind the proxies. It shares a core with the clients, so it only sends prepared responses: `/N` has a
//! body of N bytes, and `/ws` is a WebSocket that echoes its input.

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use httparse::{EMPTY_HEADER, Request, Status};
use tokio::net::{TcpSocket, TcpStream};

use crate::Result;
use crate::connection::Connection;
use crate::http1::{HEADER_COUNT_MAX, UPGRADE_RESPONSE, content_length};
use crate::workload::BODY_SIZES;

/// More than the connections that a proxy opens concurrently in any scenario.
const BACKLOG: u32 = 4096;
/// The headers of a typical static file.
const HEAD: &str = "HTTP/1.1 200 OK\r\nServer: http_load\r\nDate: Thu, 01 Jan 2026 12:00:00 GMT\r\n\
    Content-Type: application/octet-stream\r\nLast-Modified: Thu, 01 Jan 2026 08:00:00 GMT\r\n\
    ETag: \"69562980-400\"\r\nAccept-Ranges: bytes\r\n";

struct Route {
    path: String,
    response: Vec<u8>,
}

pub async fn serve(port: u16) -> Result<()> {
    let files = BODY_SIZES.into_iter().map(|size| Route {
        path: format!("/{size}"),
        response: format!("{HEAD}Content-Length: {size}\r\n\r\n{}", "x".repeat(size)).into_bytes(),
    });
    let websocket = Route { path: "/ws".to_owned(), response: UPGRADE_RESPONSE.to_vec() };
    let routes: Rc<[Route]> = files.chain([websocket]).collect();

    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port))?;
    let listener = socket.listen(BACKLOG)?;
    loop {
        // An error closes the connection, and the client reports the failed request.
        tokio::task::spawn_local(respond(listener.accept().await?.0, Rc::clone(&routes)));
    }
}

async fn respond(stream: TcpStream, routes: Rc<[Route]>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = Connection::new(stream);
    loop {
        connection.receive().await?;
        let Some((route, request_bytes)) = parse_request(connection.unread(), &routes)? else { continue };
        connection.skip(request_bytes).await?;
        connection.send(&route.response).await?;

        if route.path == "/ws" {
            return echo(connection).await;
        }
    }
}

/// Returns the route and the length of the request with its body, if the head is complete.
fn parse_request<'a>(bytes: &[u8], routes: &'a [Route]) -> Result<Option<(&'a Route, usize)>> {
    let mut headers = [EMPTY_HEADER; HEADER_COUNT_MAX];
    let mut request = Request::new(&mut headers);
    let Status::Complete(head_bytes) = request.parse(bytes)? else { return Ok(None) };

    let route = routes.iter().find(|route| Some(route.path.as_str()) == request.path).ok_or("unknown path")?;
    Ok(Some((route, head_bytes + content_length(request.headers)?)))
}

async fn echo(mut connection: Connection) -> Result<()> {
    let mut bytes = Vec::new();
    loop {
        connection.receive().await?;
        connection.unread().clone_into(&mut bytes);
        connection.consume(bytes.len());
        connection.send(&bytes).await?;
    }
}
