//! Copies the existing data of a Compose project into the volumes that the cluster does not have yet. The initial
//! content of such a volume is called its seed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use orca_compose::SeedSource;
use orca_compose::new_volumes::{NewVolumes, colocated_services, is_unused_copy};
use orca_model::backup::VolumeName;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::project::mounts::PathPermissions;
use orca_model::spec::Service;
use orca_transfer::directory::TreeSender;
use orca_transfer::docker::{DockerApi, socket_from_environment};
use orca_wire::Stream;
use orca_wire::message::call;
use orca_wire::message::client::{Deploy, Request};
use orca_wire::message::seed::SeedMessage;
use orca_wire::message::volume::{FoundVolumes, NodeVolume, Seed, VolumeRequest};
use orca_wire::stream::StreamError;

use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server that stopped reading may take to send the reason.
const ERROR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const STOP_HINT: &str = "stop the containers that use the data (`docker compose stop`), then deploy again";
const PRIVILEGES_HINT: &str = "if only root can read the files, run the deploy with `sudo -E`";
const SKIP_HINT: &str = "to start the volumes that were not copied empty, pass --no-seed";

/// A volume that the deploy creates with content.
#[derive(Debug, Clone)]
pub struct PlannedSeed {
    volume: VolumeName,
    services: Vec<Service>,
    origin: Origin,
}

#[derive(Debug, Clone)]
enum Origin {
    Directory {
        path: PathBuf,
        /// Whether containers write to it. Other directories are copied even with `--no-seed`.
        is_data: bool,
        excluded: SortedSet<String>,
        permissions: PathPermissions,
    },
    LocalVolume {
        name: String,
        subpath: String,
    },
    Node(NodeVolume),
    /// The search for this Docker volume is incomplete, so it may have data. The deploy fails.
    Unknown {
        name: String,
        reason: String,
    },
}

/// The result of the search for Compose's Docker volumes.
#[derive(Debug, Default)]
struct VolumeSearch {
    /// The nodes that have each volume.
    on_nodes: SortedMap<String, Vec<String>>,
    node_errors: SortedSet<String>,
    /// The volumes that exist on this machine.
    local: SortedSet<String>,
    local_error: Option<String>,
}

impl VolumeSearch {
    /// The source of a Docker volume's data, or `None` if it is certain that there is none.
    fn origin(&self, name: String, subpath: String) -> Result<Option<Origin>, Failure> {
        // A server's volume takes precedence over one on a workstation.
        Ok(match self.on_nodes.get(&name).map(Vec::as_slice).unwrap_or_default() {
            [] if !self.node_errors.is_empty() => {
                let errors: Vec<&str> = self.node_errors.iter().map(String::as_str).collect();
                Some(Origin::Unknown { name, reason: errors.join("; ") })
            }
            [] if self.local.contains(&name) => Some(Origin::LocalVolume { name, subpath }),
            [] => self.local_error.clone().map(|reason| Origin::Unknown { name, reason }),
            [node] => Some(Origin::Node(NodeVolume { node: node.clone(), name, subpath })),
            nodes => {
                let message = format!("the Docker volume {name} exists on several nodes: {}", nodes.join(", "));
                return Err(Failure::invalid_input(message)
                    .with_fix("keep it on only the node with the right data")
                    .with_fix(SKIP_HINT));
            }
        })
    }
}

impl PlannedSeed {
    /// A volume of this machine may hold development data, which does not belong in the cluster.
    pub fn needs_confirmation(&self) -> bool {
        matches!(self.origin, Origin::LocalVolume { .. })
    }

    fn failure(&self, reason: impl Into<String>) -> Failure {
        Failure::general(format!("cannot copy {self}; nothing was deployed")).with_cause(reason)
    }
}

impl fmt::Display for PlannedSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Directory { path, .. } => write!(f, "{}", path.display()),
            Origin::LocalVolume { name, .. } => write!(f, "the Docker volume {name} of this machine"),
            Origin::Node(NodeVolume { node, name, .. }) => write!(f, "the Docker volume {name} on {node}"),
            Origin::Unknown { name, .. } => write!(f, "the Docker volume {name}"),
        }?;
        write!(f, " to volume {}", self.volume)
    }
}

/// Finds the data for the new volumes of a deploy. Changes nothing.
pub async fn plan(
    session: &Session,
    output: &Output,
    deploy: &Deploy,
    sources: &SortedMap<String, SeedSource>,
    skips_data: bool,
) -> Result<Vec<PlannedSeed>, Failure> {
    let project_services = &deploy.project.services;
    let mut new_volumes = NewVolumes::mounted_by(&deploy.project, &deploy.only, sources);
    new_volumes
        .sources
        .retain(|_, source| !skips_data || matches!(source, SeedSource::Directory { is_data: false, .. }));
    if new_volumes.sources.is_empty() {
        return Ok(Vec::new());
    }

    let listed = session.call(call::ListVolumes).await.map_err(|failure| failure.with_fix(SKIP_HINT))?;
    let warnings = new_volumes.remove_existing(&listed).map_err(|error| {
        Failure::general(error.to_string()).with_fix("deploy again when `orca volume ls` no longer lists it")
    })?;
    warnings.iter().for_each(|warning| output.warn(warning));

    let unused = listed.iter().filter(|volume| is_unused_copy(volume));
    let unused: SortedSet<&VolumeName> = unused.map(|volume| &volume.name).collect();
    let found = search_volumes(session, &new_volumes.docker_names()).await?;

    let mut seeds = Vec::new();
    for (volume, source) in new_volumes.sources {
        let origin = match source.clone() {
            SeedSource::Directory { path, is_data, excluded, permissions } => {
                Origin::Directory { path: path.into(), is_data, excluded, permissions }
            }
            SeedSource::Docker { name, subpath, is_external } => {
                let Some(origin) = found.origin(name.clone(), subpath)? else {
                    if is_external && !unused.contains(&volume) {
                        return Err(Failure::new(
                            Exit::Conflict,
                            format!("the external Docker volume {name} was not found"),
                        )
                        .with_cause(format!("{volume} would start empty"))
                        .with_fix("create it on a node, or start with an empty volume: orca deploy --no-seed"));
                    }
                    let result = if unused.contains(&volume) { "keeps its earlier copy" } else { "starts empty" };
                    let text = format!("Volume {volume} {result}: no Docker volume {name} was found.");
                    output.print_notice(&Text::styled(TextStyle::Dim, text));
                    continue;
                };
                origin
            }
        };
        let seed = PlannedSeed { services: colocated_services(project_services, &volume.volume), volume, origin };
        if let Origin::Unknown { reason, .. } = &seed.origin {
            output.warn(&format!("cannot copy {seed}, so a deploy without --no-seed fails: {reason}"));
        } else {
            output.print_notice(&Text::plain(format!("The deploy copies {seed}.")));
        }
        seeds.push(seed);
    }
    Ok(seeds)
}

/// Looks for these Docker volumes on every node and on this machine.
async fn search_volumes(session: &Session, names: &SortedSet<String>) -> Result<VolumeSearch, Failure> {
    let mut search = VolumeSearch::default();
    if names.is_empty() {
        return Ok(search);
    }

    let mut results = session.follow(&Request::Volume(VolumeRequest::Find { names: names.clone() })).await?;
    while let Some(found) = results.next::<FoundVolumes>().await.map_err(|error| error.into_failure(session))? {
        match found.names {
            Ok(names) => {
                names.into_iter().for_each(|name| search.on_nodes.entry(name).or_default().push(found.node.clone()));
            }
            Err(reason) => _ = search.node_errors.insert(reason),
        }
    }

    if socket_from_environment().exists() {
        match DockerApi::from_environment().existing_volumes(names).await {
            Ok(found) => search.local = found,
            Err(error) => search.local_error = Some(format!("this machine: {error}")),
        }
    }
    Ok(search)
}

/// Creates the volumes. It is the last step before the deploy, so that Compose is stopped as briefly as possible.
pub async fn run(session: &Session, output: &Output, seeds: &[PlannedSeed]) -> Result<(), Failure> {
    // All sources are checked before any is copied, so that one in use does not leave the volumes with data of
    // different ages.
    for seed in seeds {
        local_directory(seed).await?;
        if let Origin::Directory { path, is_data: true, .. } = &seed.origin
            && socket_from_environment().exists()
            && let Err(error) = DockerApi::from_environment().find_writing_container(path).await
        {
            output.warn(&format!("cannot check whether a container writes to {}: {error}", path.display()));
        }
    }

    for seed in seeds {
        let directory = local_directory(seed).await?;
        let source = match &seed.origin {
            Origin::Node(source) => Some(source.clone()),
            Origin::Unknown { .. } => continue,
            Origin::Directory { .. } | Origin::LocalVolume { .. } if directory.is_none() => continue,
            Origin::Directory { .. } | Origin::LocalVolume { .. } => None,
        };

        let request = Seed { volume: seed.volume.clone(), services: seed.services.clone(), source };
        let mut stream = session.stream(&Request::Volume(VolumeRequest::Seed(Box::new(request)))).await?;
        stream.allow_long_pauses();
        loop {
            let message = stream.next::<SeedMessage>().await.and_then(|message| message.ok_or(StreamError::Ended));
            match message.map_err(|error| session.stream_failure(&error))? {
                SeedMessage::Started { node } => {
                    output.print_notice(&Text::plain(format!("Copying {seed} on {node}")));
                    if let Some(directory) = &directory {
                        Box::pin(upload(session, output, seed, directory, &mut stream)).await?;
                    }
                }
                SeedMessage::Done { bytes } => {
                    output.print_notice(&Text::styled(TextStyle::Dim, format!("  copied {}", output.size(bytes))));
                    break;
                }
                SeedMessage::Refused(refused) => {
                    let mut failure = Failure::from(*refused);
                    if directory.is_none() {
                        failure = failure.with_fix(format!("on its node, {STOP_HINT}"));
                    }
                    return Err(failure.with_fix(SKIP_HINT));
                }
            }
        }
    }

    // This comes last, so that a deploy with --no-seed then has the data that could be copied.
    check_complete(seeds)
}

/// A volume that starts empty is never filled later, so an incomplete search must stop the deploy.
fn check_complete(seeds: &[PlannedSeed]) -> Result<(), Failure> {
    for seed in seeds {
        if let Origin::Unknown { reason, .. } = &seed.origin {
            let failure = seed.failure(format!("the search for it is incomplete: {reason}"));
            return Err(failure
                .with_fix("deploy again as an admin, when Docker responds on every machine")
                .with_fix(SKIP_HINT));
        }
    }
    Ok(())
}

/// The directory that this machine sends, if there is one. Fails while a container uses it.
async fn local_directory(seed: &PlannedSeed) -> Result<Option<PathBuf>, Failure> {
    match &seed.origin {
        Origin::Node(_) | Origin::Unknown { .. } => Ok(None),
        Origin::LocalVolume { name, subpath } => {
            let directory = DockerApi::from_environment().initial_content_directory(name, subpath).await;
            directory.map_err(|error| {
                // On a Mac, no volume can be read, and the error names the alternative.
                let hints = [STOP_HINT, PRIVILEGES_HINT].into_iter().filter(|_| !cfg!(target_os = "macos"));
                hints.fold(seed.failure(error.to_string()), Failure::with_fix).with_fix(SKIP_HINT)
            })
        }
        Origin::Directory { path, is_data, .. } => {
            let directory = fs::canonicalize(path).map_err(|error| read_failure(seed, &error))?;
            // This machine need not have an engine.
            if *is_data && let Ok(Some(writer)) = DockerApi::from_environment().find_writing_container(&directory).await
            {
                return Err(seed
                    .failure(format!("the container {writer} still uses it"))
                    .with_fix(STOP_HINT)
                    .with_fix(SKIP_HINT));
            }
            Ok(Some(directory))
        }
    }
}

async fn upload(
    session: &Session,
    output: &Output,
    seed: &PlannedSeed,
    directory: &Path,
    stream: &mut Stream,
) -> Result<(), Failure> {
    let mut last_progress = Instant::now();
    let progress = |bytes: u64| {
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            output.print_notice(&Text::styled(TextStyle::Dim, format!("  sent {}", output.size(bytes))));
        }
    };

    let mut sender = TreeSender::new(directory.to_owned());
    if let Origin::Directory { excluded, permissions, .. } = &seed.origin {
        sender = sender.without(excluded).with_permissions(permissions).with_seed_digests();
    }

    match orca_transfer::directory::upload(sender, stream, progress).await {
        Ok(read) => read.map_err(|error| read_failure(seed, &error)),
        Err(error) => match stream.next_with_timeout::<SeedMessage>(ERROR_RESPONSE_TIMEOUT).await {
            Ok(SeedMessage::Refused(refused)) => Err((*refused).into()),
            Ok(SeedMessage::Started { .. } | SeedMessage::Done { .. }) | Err(_) => Err(session.stream_failure(&error)),
        },
    }
}

fn read_failure(seed: &PlannedSeed, error: &io::Error) -> Failure {
    let fix = if error.kind() == io::ErrorKind::PermissionDenied { PRIVILEGES_HINT } else { STOP_HINT };
    seed.failure(error.to_string()).with_fix(fix).with_fix(SKIP_HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(search: &VolumeSearch) -> Option<Origin> {
        search.origin("db".to_owned(), String::new()).unwrap()
    }

    fn failure(search: &VolumeSearch) -> String {
        let volume = "shop/db".parse().unwrap();
        let origin = origin(search).unwrap();
        check_complete(&[PlannedSeed { volume, services: Vec::new(), origin }]).unwrap_err().causes.concat()
    }

    #[test]
    fn a_volume_starts_empty_only_after_a_complete_search() {
        let mut search = VolumeSearch::default();
        assert!(origin(&search).is_none());
        search.local_error = Some("permission denied".to_owned());
        assert!(failure(&search).contains("permission denied"));
        search.local_error = None;
        search.local.insert("db".to_owned());
        assert!(matches!(origin(&search), Some(Origin::LocalVolume { .. })));
        search.node_errors.insert("n2 has not responded".to_owned());
        assert!(failure(&search).contains("n2 has not responded"), "its volume would take precedence");
        search.on_nodes.insert("db".to_owned(), vec!["n1".to_owned()]);
        assert!(matches!(origin(&search), Some(Origin::Node(_))));
    }
}
