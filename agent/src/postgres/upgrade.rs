//! Converts a PostgreSQL database for a newer major version or another collation library, by loading a dump into a new copy of its volume.
//!
//! `convert.sh` does the work in a [temporary](super::temporary) container of the new image. That container joins the
//! network of the old server, and reaches it on the loopback address. For a test, the old server is the serving replica,
//! and the result is discarded. For the conversion, it is a second temporary container, which no client can reach.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use bollard::models::{ContainerCreateBody, Mount, MountType, MountVolumeOptions};
use orca_cluster::backup::restore::recovery::server_options;
use orca_model::desired::DesiredReplica;
use orca_model::postgres::version::DataDirectory;
use orca_model::report::replica::Cause;
use orca_model::spec::Volume;
use orca_model::volume::Location;
use orca_transfer::docker::docker_name;
use orca_wire::message::volume::{ConversionReport, DatabaseConversion};

use super::CONNECT_SCRIPT;
use super::temporary::{TemporaryContainers, host_config_of, refusal};
use crate::docker::container::secrets::UnsealSecret;
use crate::docker::spec::{bind_mount, container_spec};
use crate::docker::{Containers, cause_message};
use crate::in_span;

const SCRIPT: &str = include_str!("upgrade/convert.sh");
/// The path of the old copy in the container of the script.
const OLD_VOLUME_PATH: &str = "/run/orca-upgrade";
const DEFAULT_PORT: u16 = 5432;
/// The settings of the temporary old server. It waits for no standby, and no background process changes its data. It has
/// no socket, because clients could reach that through a shared volume.
const OLD_SERVER_SETTINGS: [&str; 6] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "archive_mode=off",
    "synchronous_standby_names=",
    "autovacuum=off",
    "max_worker_processes=0",
];
/// If the upgrade fails, the standby and the WAL archive still need the WAL of that server.
const KEEP_WAL: &str = "wal_keep_size=1TB";
const KEEP_WAL_SINCE: u32 = 13;

/// One of the two versions.
struct Version<'a> {
    desired: &'a DesiredReplica,
    /// The ID of its image.
    image: String,
    /// The mount that contains its data directory.
    mount: &'a Volume,
}

/// A conversion whose inputs have been checked.
struct Conversion<'a> {
    containers: Containers<'a>,
    temporary: &'a TemporaryContainers,
    task: &'a DatabaseConversion,
    old: Version<'a>,
    new: Version<'a>,
    /// The old data directory.
    data: DataDirectory,
    unseal: UnsealSecret<'a>,
}

impl Containers<'_> {
    /// Creates the copy `task.into`. After a test, it is deleted again. After a failure, the leader has it deleted.
    pub async fn convert_database(
        self,
        task: &DatabaseConversion,
        unseal: UnsealSecret<'_>,
    ) -> Result<ConversionReport, Cause> {
        let old = self.describe_version(&task.old, &task.from).await?;
        let new = self.describe_version(&task.new, &task.from).await?;
        let data = self.old_data_directory(&old).await?;

        let temporary = TemporaryContainers::new(self.docker, &task.new.service);
        let conversion = Conversion { containers: self, temporary: &temporary, task, old, new, data, unseal };
        let result = Box::pin(conversion.run()).await;
        temporary.remove().await?;
        let mut lines = result?.into_iter();

        if task.serving.is_some() {
            self.docker.storage().erase_volume(docker_name(&task.into).map_err(refusal)?).await?;
        } else {
            let directory = self.docker.storage().directory_of(&task.into).await.map_err(refusal)?;
            let sync = move || File::open(directory).and_then(|file| Ok(rustix::fs::syncfs(file)?));
            in_span::spawn_blocking(sync).await.map_err(refusal)?.map_err(refusal)?;
        }

        let bytes = lines.find_map(|line| line.parse().ok()).ok_or_else(|| refusal("the conversion has no result"))?;
        Ok(ConversionReport { bytes, warnings: lines.collect() })
    }

    /// Fails unless the data directory of the replica is in the volume whose current copy is `location`.
    async fn describe_version<'a>(
        self,
        desired: &'a DesiredReplica,
        location: &Location,
    ) -> Result<Version<'a>, Cause> {
        let container = container_spec(desired)?;
        let name = &container.image;
        let image = self.docker.images().local_id(container).await?;
        let image = image.ok_or_else(|| refusal(format!("the image {name} is not on this node")))?;

        let data_path = self.postgres_server(desired, &image).await?.and_then(|server| server.data_path);
        let data_path = data_path.ok_or_else(|| {
            refusal(format!("{name} must set PG_MAJOR and PGDATA as the official image does, and start `postgres`"))
        })?;

        let mount = Volume::containing(&container.volumes, &data_path).filter(|volume| {
            let is_upgraded_volume =
                container.mounts.get(&volume.path).is_some_and(|mount| mount.location == *location);
            is_upgraded_volume && volume.subpath.is_none()
        });
        let mount = mount.ok_or_else(|| {
            refusal(format!("both versions need their data in the same volume, without `subpath`; check {data_path}"))
        })?;
        Ok(Version { desired, image, mount })
    }

    async fn old_data_directory(self, old: &Version<'_>) -> Result<DataDirectory, Cause> {
        let directories = self.data_directories(container_spec(old.desired)?).await;
        let server = self.postgres_server(old.desired, &old.image).await?;
        let directory = server.and_then(|server| server.own_directory(&directories).cloned());
        directory.ok_or_else(|| refusal("the data directory of the old version is empty"))
    }
}

impl Conversion<'_> {
    /// Returns the output of the script.
    async fn run(&self) -> Result<Vec<String>, Cause> {
        let Conversion { containers, temporary, task, new, .. } = self;
        let old_server = match task.serving {
            Some(replica) => {
                containers.find(replica).await?.ok_or_else(|| refusal("the old version is not running"))?
            }
            None => Box::pin(self.start_old_server()).await?,
        };

        let mut body = Box::pin(self.script_container()).await?;
        host_config_of(&mut body).network_mode = Some(format!("container:{old_server}"));
        let script = temporary.create(body).await?;
        temporary.start(&script, Some(new.desired)).await?;

        tokio::select! {
            output = temporary.wait(&script) => output,
            output = temporary.wait(&old_server) => {
                let cause = output.map_or_else(|cause| cause_message(&cause), |lines| lines.join("\n"));
                Err(refusal(format!("the old server has stopped: {cause}")))
            }
        }
    }

    /// Starts the old server as its service does, but without a network. Returns the ID of its container.
    async fn start_old_server(&self) -> Result<String, Cause> {
        let Conversion { containers, temporary, task, old, data, unseal, .. } = self;
        let mut body = temporary.describe("old", old.desired, &old.image, *unseal).await?;
        let command_line = body.entrypoint.get_or_insert_default();
        for setting in OLD_SERVER_SETTINGS.into_iter().chain((data.version >= KEEP_WAL_SINCE).then_some(KEEP_WAL)) {
            command_line.extend(["-c".to_owned(), setting.to_owned()]);
        }
        // The server must shut down cleanly, because a crash empties its unlogged tables.
        body.stop_signal = Some("SIGINT".to_owned());
        let id = temporary.create(body).await?;

        // Two servers would corrupt the data. A replica is created first and then removes the temporary containers, and
        // this container is created first and then looks for replicas, so one of the two always notices the other.
        if let Some(replica) =
            containers.docker.storage().volume_user(docker_name(&task.from).map_err(refusal)?).await?
        {
            return Err(refusal(format!("the container of {replica} still mounts {}", task.volume)));
        }
        temporary.start(&id, Some(old.desired)).await?;
        Ok(id)
    }

    /// Creates the new copy, and describes the container of the script. It can write to no other volume.
    async fn script_container(&self) -> Result<ContainerCreateBody, Cause> {
        let Conversion { containers, temporary, task, new, data, unseal, .. } = self;
        let storage = containers.docker.storage();
        let old_directory = Path::new(&data.path).strip_prefix(&data.mount_path).map_err(refusal)?;
        let old_root = storage.directory_of(&task.from).await.map_err(refusal)?;
        let owner = fs::symlink_metadata(old_root.join(old_directory).join("PG_VERSION")).map_err(refusal)?;
        let new_root = storage.create_location(&task.volume, &task.into).await.map_err(refusal)?;
        chown(new_root, Some(owner.uid()), Some(owner.gid())).map_err(refusal)?;

        let mut body = temporary.describe("new", new.desired, &new.image, *unseal).await?;
        body.user = Some(format!("{}:{}", owner.uid(), owner.gid()));
        // `initdb` needs a user name, and the owner of the data can be unknown in the new image.
        let account = format!("postgres:x:{}:{}::/tmp:/bin/sh\n", owner.uid(), owner.gid());
        let accounts = temporary.write_file("passwd", &account)?;

        let mounts = host_config_of(&mut body).mounts.get_or_insert_default();
        mounts.retain(|mount| {
            ![new.mount.path.as_str(), "/etc/passwd"].contains(&mount.target.as_deref().unwrap_or_default())
        });
        mounts.push(copy_mount(&task.from, OLD_VOLUME_PATH)?);
        mounts.push(bind_mount(&accounts, "/etc/passwd", true));
        mounts.iter_mut().for_each(|mount| mount.read_only = Some(true));
        mounts.push(copy_mount(&task.into, &new.mount.path)?);

        let scope = if task.serving.is_some() { "test" } else { "final" };
        let port = task.old.port.unwrap_or(DEFAULT_PORT).to_string();
        let old_directory = old_directory.to_string_lossy();
        let arguments =
            [scope, OLD_VOLUME_PATH, old_directory.trim_end_matches('/'), &new.mount.path, &port, CONNECT_SCRIPT];
        let service_command = body.entrypoint.take().unwrap_or_default();
        let script = ["/bin/sh", "-c", SCRIPT, "convert"].into_iter().chain(arguments).map(str::to_owned);
        body.entrypoint = Some(script.chain(server_options(&service_command).iter().cloned()).collect());
        Ok(body)
    }
}

fn copy_mount(copy: &Location, path: &str) -> Result<Mount, Cause> {
    Ok(Mount {
        target: Some(path.to_owned()),
        source: Some(docker_name(copy).map_err(refusal)?.to_owned()),
        typ: Some(MountType::VOLUME),
        volume_options: Some(MountVolumeOptions { no_copy: Some(true), ..Default::default() }),
        ..Default::default()
    })
}
