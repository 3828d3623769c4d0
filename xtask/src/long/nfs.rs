//! Tests NFS volumes under qemu, because the kernel of a build machine may have no NFS. The scripts are in
//! `tests/long/nfs`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cargo::run;
use crate::test::target;
use crate::{debian, docker, qemu};

const SUITE: &str = "bookworm";
/// The NFS server, and those of its libraries that a minimal system lacks.
const PACKAGES: [&str; 5] = ["nfs-kernel-server", "libnsl2", "libsqlite3-0", "libtirpc3", "libwrap0"];

pub fn test(root: &Path) -> Result<()> {
    let output = std::path::absolute(root.join(target(root)))?;
    qemu::ensure_guest(&output)?;
    docker::ensure_engine()?;
    let server = debian::unpack(SUITE, &PACKAGES, &output.join("long-nfs"))?;
    let orca = super::orca_under_test(root, "it")?;

    run(Command::new(root.join("tests/long/nfs/run.sh")).args([output.join("qemu"), server, orca]))
}
