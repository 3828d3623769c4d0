//! The failure of a build.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use orca_model::image::access::foreign_image_message;
use orca_model::limit::MODULE_BYTES_MAX;
use orca_model::report::replica::Cause;
use orca_rules::build_policy::{DOCKERFILE_BYTES_MAX, PolicyError};
use orca_wire::stream::StreamError;

use crate::docker::cause_message;
use crate::image::disk_reserve::LowDiskSpace;

#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("the connection to the leader was interrupted")]
    Interrupted(#[from] StreamError),
    /// The message of the specification's own validation.
    #[error("{0}")]
    InvalidSpec(String),
    #[error("{}", cause_message(.0))]
    Engine(Cause),
    #[error("cannot store the build context")]
    StoreContext(#[source] io::Error),
    #[error("there is no space for it, because {0}; run `orca cleanup`")]
    NoSpace(LowDiskSpace),
    #[error(
        "it was aborted and its cache was removed, because {0}; run `orca cleanup`, make the image smaller, or build \
         on another node"
    )]
    Aborted(LowDiskSpace),
    #[error("cannot read the result of the build")]
    ReadResult(#[source] io::Error),
    #[error("its last stage has no regular file `{0}`; copy the component there, or correct `module`")]
    ModuleMissing(String),
    #[error("`{0}` exceeds the limit of {limit} MiB; build it for release, and strip it", limit = MODULE_BYTES_MAX >> 20)]
    ModuleTooLarge(String),
    #[error("cannot store the registry logins")]
    StoreLogins(#[source] io::Error),
    #[error("the Dockerfile is larger than {} MiB", DOCKERFILE_BYTES_MAX >> 20)]
    DockerfileTooLarge,
    #[error("cannot read the Dockerfile")]
    ReadDockerfile(#[source] io::Error),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("{}; use a public or shared image, or ask an admin to run `orca push --project`", foreign_image_message(.0))]
    ForeignImage(String),
    #[error(
        "cannot determine the images that the Dockerfile uses, so only an admin can build it; in `FROM`, use only \
         $NAME, ${{NAME}}, ${{NAME:-WORD}} and ${{NAME:+WORD}}"
    )]
    UnknownBaseImage,
    #[error("the build secret `{0}` contains a NUL byte; store it in base64")]
    NulInSecret(String),
    #[error("cannot run {}", program.display())]
    Run { program: PathBuf, source: io::Error },
    #[error("`docker build` failed ({0})")]
    Exited(ExitStatus),
    #[error("it exceeded its time limit of {} s; set `timeout_secs` to raise the limit", .0.as_secs())]
    TimedOut(Duration),
    #[error("it produced no image with layers; a Dockerfile must add at least one file")]
    NoLayers,
}
