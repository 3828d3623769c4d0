//! Tracks the engine's `live-restore` setting for `orca doctor`. A reload changes it without a restart, so it is polled.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Containers;

/// The engine runs several programs to respond, so it is not queried with every report.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

impl Containers<'_> {
    /// Whether the setting was disabled when the engine last responded.
    pub(crate) fn lacks_live_restore(self) -> bool {
        self.state.lacks_live_restore.load(Ordering::Relaxed)
    }

    /// Never returns.
    pub(crate) fn monitor_live_restore(self) -> impl Future<Output = ()> + use<> {
        let docker = self.docker.clone();
        async move {
            let containers = docker.containers();
            loop {
                if let Some(is_enabled) = Box::pin(containers.read_live_restore()).await {
                    containers.state.lacks_live_restore.store(!is_enabled, Ordering::Relaxed);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn read_live_restore(self) -> Option<bool> {
        let client = self.docker.client().ok()?;
        client.info().await.ok()?.live_restore_enabled
    }
}
