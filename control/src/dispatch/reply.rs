//! What a handler returns to a transport, which then encodes it for the client.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use orca_model::event::Event;
use orca_model::status::operation::OperationSummary;
use orca_model::version::ClusterVersion;
use orca_wire::Stream;
use orca_wire::message::agent::LogLine;
use orca_wire::message::backup::BackupStep;
use orca_wire::message::call::StreamingCall;
use orca_wire::message::client::{Progress, Refused, Response};
use orca_wire::message::downgrade::Downgrade as _;
use orca_wire::message::image::NodeCleanup;
use orca_wire::message::logs::LogRecord;
use orca_wire::message::push::PushEntry;
use orca_wire::message::volume::{FoundVolumes, MoveStep};
use orca_wire::stream::StreamError;
use serde::Serialize;

use crate::core::{ApiResult, ItemStream};
use crate::store::blob::Upload;

pub enum Reply<'a> {
    Response(Box<Response>),
    /// A stream of messages, such as log lines. An error is its last item.
    Items(Items),
    /// The request is accepted, and the transport passes the bytes of the module to this upload.
    Upload(Box<Upload>),
    /// The handler exchanges messages with the client, as in `orca exec`. Only QUIC has such a stream.
    Session(Session<'a>),
}

pub type Items = BoxStream<'static, Result<Item, Refused>>;

type Session<'a> = Box<dyn FnOnce(Stream) -> BoxFuture<'a, Result<(), StreamError>> + Send + 'a>;

/// One message of a stream. It is encoded without the variant's name, because the request determines its type.
#[derive(Serialize)]
#[serde(untagged)]
pub enum Item {
    BackupStep(BackupStep),
    Cleanup(NodeCleanup),
    Event(Event),
    FoundVolumes(FoundVolumes),
    LogLine(LogLine),
    LogRecord(LogRecord),
    MoveStep(MoveStep),
    Operation(OperationSummary),
    Progress(Progress),
    Push(PushEntry),
}

impl<'a> Reply<'a> {
    /// The reply to the request `C`. Naming the request makes the compiler check that its handler produces the type of
    /// item that clients decode.
    pub(super) fn items<C>(mut items: ItemStream<C::Item>, variant: fn(C::Item) -> Item) -> Reply<'a>
    where
        C: StreamingCall<Item: Send + 'static>,
    {
        let received = stream::poll_fn(move |context| items.poll_recv(context));
        Reply::Items(received.map(move |item| item.map(variant)).boxed())
    }

    pub(super) fn session<F>(serve: impl FnOnce(Stream) -> F + Send + 'a) -> Reply<'a>
    where
        F: Future<Output = Result<(), StreamError>> + Send + 'a,
    {
        Reply::Session(Box::new(|stream| serve(stream).boxed()))
    }
}

impl Item {
    /// The item without the variants that the CLI of the previous release cannot decode.
    pub fn for_client(self, version: ClusterVersion) -> Item {
        match self {
            Item::Operation(operation) => Item::Operation(operation.for_client(version)),
            item => item,
        }
    }
}

/// Sends the last response on a QUIC stream. It waits for the delivery, because closing the connection earlier would
/// discard the response.
pub async fn send_response(stream: Stream, result: ApiResult) -> Result<(), StreamError> {
    let received = stream.closed();
    stream.respond(&result.unwrap_or_else(Response::Refused)).await?;
    received.await;
    Ok(())
}
