//! The caches and settings that the features keep for each [`Docker`](super::Docker) client, and that its clones share.
//! The client only stores them.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use orca_model::collections::SortedMap;
use orca_model::id::ReplicaId;
use orca_model::postgres::collation::Mismatch;
use orca_model::report::replica::PullProgress;
use orca_model::volume::Location;
use orca_model::volume::label::CopyLabel;
use orca_transfer::image::{ImageSender, WeakMap};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct FeatureState {
    pub images: ImagesState,
    pub storage: StorageState,
    pub postgres: PostgresState,
}

#[derive(Debug)]
pub(crate) struct ImagesState {
    /// Keyed by image ID. A search inspects only the images that are new since the last one.
    pub identities: Mutex<SortedMap<String, Arc<ImageIdentity>>>,
    pub sender: ImageSender,
    /// The images that are being received from other nodes, keyed by content ID.
    pub downloads: WeakMap<Download>,
    /// When any pull last made progress.
    pub last_pull_progress: Mutex<Instant>,
    /// The directories in which the engine stores images.
    pub directories: Mutex<Option<(Instant, Vec<PathBuf>)>>,
    pub steps: Mutex<ImageSteps>,
}

/// The steps that built each image, by its ID. A step has a hash of itself and of those before it, and its size.
type ImageSteps = SortedMap<String, Vec<(u64, u64)>>;

/// The properties of an image that cannot change.
#[derive(Debug)]
pub(crate) struct ImageIdentity {
    /// The engine's ID of the image.
    pub id: String,
    /// The content ID.
    pub content: String,
    pub layers: Vec<String>,
}

/// Shared by the concurrent receivers of one image.
#[derive(Debug, Default)]
pub(crate) struct Download {
    /// Held by the receiver that is loading the image. The others forward its progress while they wait.
    pub lock: tokio::sync::Mutex<()>,
    pub progress: watch::Sender<Option<PullProgress>>,
}

#[derive(Debug, Default)]
pub(crate) struct StorageState {
    /// The labels of the newest desired state.
    pub copy_labels: Mutex<SortedMap<Location, CopyLabel>>,
    pub host_label_directory: OnceLock<PathBuf>,
    pub snapshot_cache: OnceLock<PathBuf>,
}

#[derive(Debug, Default)]
pub(crate) struct PostgresState {
    pub roles_directory: OnceLock<PathBuf>,
    pub wal_directory: OnceLock<PathBuf>,
    pub collations: Mutex<SortedMap<ReplicaId, Examination>>,
}

/// The examination of one server's collations.
#[derive(Debug)]
pub(crate) struct Examination {
    /// Absent while one is in progress, and for a container that is not a server.
    pub due_at: Option<Instant>,
    pub first_seen_at: Instant,
    pub mismatches: Vec<Mismatch>,
}

impl FeatureState {
    pub fn new(sender: ImageSender) -> FeatureState {
        let images = ImagesState {
            identities: Mutex::default(),
            sender,
            downloads: WeakMap::default(),
            last_pull_progress: Mutex::new(Instant::now()),
            directories: Mutex::default(),
            steps: Mutex::default(),
        };
        FeatureState { images, storage: StorageState::default(), postgres: PostgresState::default() }
    }
}
