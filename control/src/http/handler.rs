//! The handlers of routes. Most routes only need a function that translates their path, query and body to a
//! [`Request`]. [`send`] or [`send_body`] turns that function into a handler. The other routes have a handler of their
//! own, because they select a part of the response or send two requests.

pub mod cluster;
pub mod log_search;
pub mod project;
pub mod secret;
pub mod service;
pub mod storage;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use orca_wire::message::client::Request;

use super::body::BufferedBody;
use super::input::Input;
use super::output::{HttpResult, respond};
use super::problem::Problem;

type RequestResult = Result<Request, Problem>;

type PendingResponse = BoxFuture<'static, HttpResult>;

/// The handler of a route without a body.
pub fn send(build: fn(&Input) -> RequestResult) -> impl Fn(Input) -> PendingResponse + Clone {
    move |input| async move { respond(&input, build(&input)?).await }.boxed()
}

/// The handler of a route with a body.
pub fn send_body(build: fn(&Input, &[u8]) -> RequestResult) -> impl Fn(Input, BufferedBody) -> PendingResponse + Clone {
    move |input, BufferedBody(body)| async move { respond(&input, build(&input, &body)?).await }.boxed()
}
