//! One client of a proxy.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use tokio::net::TcpSocket;

use crate::connection::Connection;
use crate::workload::{Protocol, Workload};
use crate::{Result, http1, http2, tls};

pub struct Client {
    workload: Rc<Workload>,
    tls: Option<tls::Connector>,
    /// An HTTP/1.1 request or a WebSocket frame.
    message: Vec<u8>,
    active: Option<(Connection, Session)>,
    idle: VecDeque<Connection>,
}

enum Session {
    Http1,
    Http2(http2::Session),
    WebSocket,
}

impl Client {
    pub fn new(workload: Rc<Workload>) -> Result<Client> {
        let tls = workload.tls.map(|handshake| tls::Connector::new(handshake, workload.protocol)).transpose()?;
        let message = match workload.protocol {
            Protocol::Http1 => http1::request(&workload)?,
            Protocol::Http2 => Vec::new(),
            Protocol::WebSocket => http1::websocket_frame(workload.request_bytes)?,
        };
        Ok(Client { workload, tls, message, active: None, idle: VecDeque::new() })
    }

    /// Completes at least one request, and returns their number. An HTTP/2 connection that is reused sends requests
    /// until the deadline.
    pub async fn exchange(&mut self, deadline: Instant) -> Result<usize> {
        let (connection, session) = match self.active {
            Some(ref mut active) => active,
            None => {
                let active = Box::pin(self.connect()).await?;
                self.active.insert(active)
            }
        };

        let count = match session {
            Session::Http1 => {
                connection.send(&self.message).await?;
                http1::expect_response(connection, 200, self.workload.response_bytes).await?;
                1
            }
            Session::Http2(session) => {
                let deadline = if self.workload.reconnect.is_some() { Instant::now() } else { deadline };
                session.exchange(connection, &self.workload, deadline).await?
            }
            Session::WebSocket => {
                connection.send(&self.message).await?;
                connection.skip(self.message.len()).await?;
                1
            }
        };

        // After `Connection: close`, the proxy closes first, so that TIME_WAIT occupies no client port.
        let is_closing = self.workload.reconnect == Some(0) && self.workload.protocol == Protocol::Http1;
        if is_closing && connection.receive().await.is_ok() {
            return Err("the proxy sent data after the response".into());
        }
        if let Some(idle_max) = self.workload.reconnect {
            self.leave_idle(idle_max);
        }
        Ok(count)
    }

    /// Stops using the connection, and closes the oldest idle one if there are too many.
    pub fn leave_idle(&mut self, idle_max: usize) {
        self.idle.extend(self.active.take().map(|(connection, _)| connection));
        if self.idle.len() > idle_max {
            self.idle.pop_front();
        }
    }

    async fn connect(&mut self) -> Result<(Connection, Session)> {
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        if let Some(source) = self.workload.next_source() {
            socket.bind(SocketAddr::new(source.into(), 0))?;
        }

        let stream = socket.connect(self.workload.proxy).await?;
        let mut connection = match &mut self.tls {
            Some(connector) => connector.connect(stream).await?,
            None => Connection::new(stream),
        };

        let session = match self.workload.protocol {
            Protocol::Http1 => Session::Http1,
            Protocol::Http2 => Session::Http2(http2::Session::new(&self.workload)),
            Protocol::WebSocket => {
                connection.send(http1::UPGRADE_REQUEST).await?;
                http1::expect_response(&mut connection, 101, 0).await?;
                Session::WebSocket
            }
        };
        Ok((connection, session))
    }
}
