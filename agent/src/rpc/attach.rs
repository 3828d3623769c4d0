//! Streams the output of a job or a one-off command to its client, unchanged and at the client's pace.
//!
//! Each container has one [`Relay`], whose connection to the container outlives the client's stream. A leader change
//! cuts that stream, and the client then resumes at its offset in the output, from the relay's [`History`] of recent
//! output. Without a client the container is not blocked, because the client may have detached on purpose. Resuming
//! therefore fails, and the client reports the loss, if the container has meanwhile written more than the history
//! holds.
//!
//! A [`Reader`] runs beside each relay. It holds the connection to Docker, passes the container's output to the relay
//! as [`Event`]s, and writes the client's input from the [`InputQueue`] to the container.
//!
//! A command whose client is gone before the end of its input is killed. If its input were closed instead, it would
//! treat partial input as complete, and a shell on a terminal would never exit.

mod history;
mod input;
mod source;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, ReplicaId};
use orca_model::secret::OpaqueBytes;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AttachOutput;
use orca_wire::stream::{Sender, StreamError};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use tracing::{debug, warn};

use self::history::History;
use self::input::InputQueue;
use self::source::{Event, READ_AHEAD, Reader, permits};
use crate::docker::{Docker, Output, Source};

/// How long a client has to resume. It may need 30 s to notice that its server is gone.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// The containers whose output is being relayed; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Attachments {
    relays: Arc<Mutex<SortedMap<ReplicaId, mpsc::Sender<Client>>>>,
}

#[derive(Debug)]
struct Client {
    stream: Stream,
    /// The position in the output at which this client continues.
    offset: u64,
}

/// The output of one container, for one client at a time.
struct Relay<'a> {
    replica: ReplicaId,
    node: NodeId,
    /// The permits that limit how far the [`Reader`] reads ahead of the client.
    read_ahead: &'a Semaphore,
    input: &'a InputQueue,
    events: mpsc::UnboundedReceiver<Event>,
    /// Whether the [`Reader`] has connected to the container.
    is_attached: bool,
    history: History,
    /// The message that ends the stream, `End` or `Failed`, once it is known.
    last_message: Option<AttachOutput>,
}

impl Attachments {
    /// Passes the stream to the container's relay, which is started for the first client. `resume_at` is the offset of
    /// a client that has been attached before.
    pub async fn serve(
        self,
        docker: Docker,
        replica: ReplicaId,
        node: NodeId,
        resume_at: Option<u64>,
        stream: Stream,
    ) -> Result<(), StreamError> {
        let existing = self.relays.lock().get(&replica).cloned();
        let relay = match (existing, resume_at) {
            (Some(relay), _) => relay,
            (None, None) => self.start(docker, replica, node),
            // The relay that this client used is gone, and so is its history.
            (None, Some(_)) => {
                let reason =
                    "Orca restarted on the container's node, or the connection was lost for too long".to_owned();
                return stream.respond(&AttachOutput::Failed { reason }).await;
            }
        };
        relay.send(Client { stream, offset: resume_at.unwrap_or_default() }).await.map_err(|_| StreamError::Cancelled)
    }

    fn start(&self, docker: Docker, replica: ReplicaId, node: NodeId) -> mpsc::Sender<Client> {
        let mut relays = self.relays.lock();
        let relay = relays.entry(replica).or_insert_with(|| {
            let (sender, clients) = mpsc::channel(1);
            orca_task::spawn(self.clone().relay(docker, replica, node, clients));
            sender
        });
        relay.clone()
    }

    async fn relay(self, docker: Docker, replica: ReplicaId, node: NodeId, clients: mpsc::Receiver<Client>) {
        let read_ahead = Semaphore::new(READ_AHEAD);
        let (sender, events) = mpsc::unbounded_channel();
        let input = InputQueue::default();
        let history = History::default();
        let reader = Reader { docker: &docker, replica, read_ahead: &read_ahead, events: sender, input: &input };
        let relay = Relay {
            replica,
            node,
            read_ahead: &read_ahead,
            input: &input,
            events,
            is_attached: false,
            history,
            last_message: None,
        };

        tokio::select! {
            () = Box::pin(relay.run(&docker, clients)) => {}
            never = Box::pin(reader.run()) => match never {},
        }
        self.relays.lock().remove(&replica);
    }
}

impl Relay<'_> {
    /// Serves each client until the next one replaces it, or until none has resumed within [`RESUME_TIMEOUT`]. It waits
    /// for a client even after the last message, because the control node that forwards that message may lose it.
    async fn run(mut self, docker: &Docker, mut clients: mpsc::Receiver<Client>) {
        let mut next = clients.recv().await;
        while let Some(client) = next {
            let serving = async {
                if let Err(error) = self.serve_client(client).await {
                    debug!(replica = %self.replica, error = error_chain(&error), "an attached client has disconnected");
                }
                // Until the client resumes, the output goes only to the history.
                tokio::select! {
                    () = sleep(RESUME_TIMEOUT) => {}
                    never = self.record_events() => match never {},
                }
            };
            next = tokio::select! {
                client = clients.recv() => client,
                () = serving => None,
            };
        }

        // No client has resumed in time.
        drop(clients);

        // A command that has finished, or that takes no input, no longer needs the connection to Docker.
        if self.last_message.is_some() || !self.input.is_in_use() {
            return;
        }

        if !self.input.is_complete() {
            let killed = docker.containers().kill_attached(self.replica).await;
            if let Err(error) = killed {
                warn!(
                    replica = %self.replica,
                    error = error_chain(&error),
                    "cannot kill a command whose input is incomplete"
                );
            }
        }

        // Closing the connection to Docker would cut off input that the command has not read yet.
        while self.last_message.is_none() {
            self.record_next_event().await;
        }
    }

    /// Serves one stream in both directions.
    async fn serve_client(&mut self, client: Client) -> Result<(), StreamError> {
        let Client { stream: Stream { mut sender, mut receiver }, offset } = client;
        let input = self.input;
        tokio::select! {
            sent = self.send_output(&mut sender, offset) => sent,
            error = input.receive(&mut receiver) => Err(error),
        }
    }

    /// Sends the output from `offset` on, and confirms the input that has arrived. It may be cancelled at any point,
    /// because each chunk is in the history before it is sent.
    async fn send_output(&mut self, stream: &mut Sender, offset: u64) -> Result<(), StreamError> {
        let Some(missed) = self.history.after(offset) else {
            let reason = "the container wrote too much output while the connection was lost".to_owned();
            stream.send(&AttachOutput::Failed { reason }).await?;
            return stream.finish().await;
        };

        let attached = AttachOutput::Attached { replica: self.replica, node: self.node };
        if self.is_attached {
            stream.send(&attached).await?;
        }
        for chunk in missed {
            send_chunk(stream, chunk).await?;
        }

        let mut input_progress = self.input.subscribe();
        let mut disconnected = pin!(stream.closed());
        loop {
            if let Some(last_message) = &self.last_message {
                stream.send(last_message).await?;
                return stream.finish().await;
            }
            let event = tokio::select! {
                event = self.record_next_event() => event,
                Ok(()) = input_progress.changed() => {
                    let progress = *input_progress.borrow_and_update();
                    stream.send(&AttachOutput::Input(progress)).await?;
                    continue;
                }
                () = &mut disconnected => return Err(StreamError::Cancelled),
            };
            match event {
                Event::Attached => stream.send(&attached).await?,
                Event::Output(chunk) => send_chunk(stream, chunk).await?,
                // This has set `last_message`, which the next iteration sends.
                Event::Finished(_) => {}
            }
        }
    }

    async fn record_events(&mut self) -> Infallible {
        loop {
            self.record_next_event().await;
        }
    }

    /// Receives the next event from the reader, applies it to the relay's state and history, and returns it.
    async fn record_next_event(&mut self) -> Event {
        let Some(event) = self.events.recv().await else { return std::future::pending().await };
        match &event {
            Event::Attached => self.is_attached = true,
            Event::Output(chunk) => {
                self.read_ahead.add_permits(permits(chunk));
                self.history.push(chunk.clone());
            }
            Event::Finished(Ok(())) => self.last_message = Some(AttachOutput::End),
            Event::Finished(Err(error)) => {
                self.last_message = Some(AttachOutput::Failed { reason: error_chain(error) })
            }
        }
        event
    }
}

async fn send_chunk(stream: &mut Sender, chunk: Output) -> Result<(), StreamError> {
    match chunk.source {
        Source::Stdout => stream.send_bytes(&chunk.bytes).await,
        Source::Stderr => stream.send(&AttachOutput::Stderr(OpaqueBytes(chunk.bytes.to_vec()))).await,
    }
}
