//! Tracks the engine's properties for `orca doctor`. They are polled, because a reload can change `live-restore`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Containers;

/// The engine runs several programs to respond, so it is not queried with every report.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

impl Containers<'_> {
    /// Whether `live-restore` was disabled when the engine last responded.
    pub(crate) fn lacks_live_restore(self) -> bool {
        self.state.lacks_live_restore.load(Ordering::Relaxed)
    }

    /// Whether the engine was the Docker snap when it last responded.
    pub(crate) fn is_snap(self) -> bool {
        self.state.is_snap.load(Ordering::Relaxed)
    }

    /// Never returns.
    pub(crate) fn monitor_engine(self) -> impl Future<Output = ()> + use<> {
        let docker = self.docker.clone();
        async move {
            let containers = docker.containers();
            loop {
                Box::pin(containers.read_properties()).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// A failed request changes nothing.
    async fn read_properties(self) {
        let Ok(client) = self.docker.client() else { return };
        let Ok(info) = client.info().await else { return };

        let is_snap = info.docker_root_dir.is_some_and(|directory| directory.starts_with("/var/snap/"));
        self.state.is_snap.store(is_snap, Ordering::Relaxed);
        self.state.lacks_live_restore.store(info.live_restore_enabled == Some(false), Ordering::Relaxed);
    }
}
