//! Passes the images that a node needs, and that no node has, from its session to the task that restores them.

use orca_model::id::NodeId;
use tokio::sync::{Mutex, mpsc, oneshot};

/// More sessions wait until the task has taken a request.
const QUEUE_CAPACITY: usize = 16;

#[derive(Debug)]
pub struct MissingImage {
    pub content: String,
    pub node: NodeId,
    /// Receives whether the image was loaded. It is dropped if this server is not the leader.
    pub result: oneshot::Sender<bool>,
}

#[derive(Debug)]
pub struct MissingImages {
    sender: mpsc::Sender<MissingImage>,
    receiver: Mutex<mpsc::Receiver<MissingImage>>,
}

impl Default for MissingImages {
    fn default() -> MissingImages {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        MissingImages { sender, receiver: Mutex::new(receiver) }
    }
}

impl MissingImages {
    /// Waits for the restore. Returns whether the image was loaded, or `None` if this server cannot decide that.
    pub async fn restore(&self, content: &str, node: NodeId) -> Option<bool> {
        let (result, receiver) = oneshot::channel();
        self.sender.send(MissingImage { content: content.to_owned(), node, result }).await.ok()?;
        receiver.await.ok()
    }

    /// The next request. Cancel-safe.
    pub async fn next(&self) -> MissingImage {
        self.receiver.lock().await.recv().await.expect("this struct holds a sender")
    }
}
