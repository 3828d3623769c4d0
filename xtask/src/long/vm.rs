//! Tests host maintenance on Debian 13 guests under qemu. The scripts are in `tests/long/vm`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cargo::run;
use crate::directory::recreate_directory;
use crate::image;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::target;

/// Programs that the scripts run, and their packages.
const PROGRAMS: [(&str, &str); 9] = [
    ("cpio", "cpio"),
    ("faketime", "faketime"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mmdebstrap", "mmdebstrap"),
    ("python3", "python3"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("ssh", "openssh-client"),
    ("sysctl", "procps"),
    ("xz", "xz-utils"),
];

pub fn test(root: &Path, only: &str) -> Result<()> {
    ensure_machine_programs()?;
    for (program, package) in PROGRAMS {
        ensure_package(program, package)?;
    }
    image::build(root)?;
    // An unoptimized build is too slow under emulation.
    let orca = super::optimized_orca(root)?;

    let output = std::path::absolute(root.join(target(root)).join("long-vm"))?;
    let guest_image = output.join("image");
    if !guest_image.exists() {
        run(Command::new(root.join("tests/long/vm/image.sh")).arg(&guest_image))?;
    }
    let work = output.join("work");
    recreate_directory(&work)?;

    // The guests and their network disappear with these namespaces, however the test ends.
    let mut test = Command::new("unshare");
    test.args(["--net", "--pid", "--kill-child", "--mount-proc", "python3", "-B"]);
    run(test.arg(root.join("tests/long/vm/main.py")).args([guest_image, work, orca]).arg(only))
}
