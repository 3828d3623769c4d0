//! Enables IPv6 forwarding while every device keeps the behaviour of a host.
//!
//! Only `all/forwarding` decides whether the kernel forwards. The setting of each device selects its role: a router ignores
//! router advertisements. Writing `all` makes every device a router, also future ones, and deletes the default routes that
//! were advertised to devices whose `accept_ra` is not 2. The roles are therefore restored immediately, and `accept_ra` is 2
//! in between. Nothing is stored on disk, so the host boots without forwarding.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// It has a directory for each device, `default` for future devices, and `all`.
const SETTINGS_DIRECTORY: &str = "/proc/sys/net/ipv6/conf";
const FORWARDING: &str = "forwarding";
const ACCEPT_RA: &str = "accept_ra";

/// False if the operator has disabled IPv6, or the kernel has none.
pub fn is_enabled_on_new_devices() -> bool {
    has_value("default", "disable_ipv6", "0")
}

pub(super) fn is_enabled_by_orca() -> bool {
    has_value("all", FORWARDING, "1") && !is_enabled_by_others()
}

/// Any other program that enables forwarding, also after Orca, leaves one of these devices a router.
pub(super) fn is_enabled_by_others() -> bool {
    !has_value("all", FORWARDING, "0") && ["default", "lo"].iter().any(|device| !has_value(device, FORWARDING, "0"))
}

pub(super) fn enable() -> io::Result<()> {
    if !has_value("all", FORWARDING, "0") {
        return Ok(());
    }

    let mut hosts = devices()?;
    hosts.retain(|device| has_value(device, FORWARDING, "0"));
    let accepting: Vec<&String> = hosts.iter().filter(|device| has_value(device, ACCEPT_RA, "1")).collect();

    for device in &accepting {
        write(device, ACCEPT_RA, "2")?;
    }
    write("all", FORWARDING, "1")?;

    for device in &hosts {
        write(device, FORWARDING, "0")?;
    }
    for device in &accepting {
        write(device, ACCEPT_RA, "1")?;
    }
    Ok(())
}

pub(super) fn disable() -> io::Result<()> {
    write("all", FORWARDING, "0")
}

/// Includes `default`.
fn devices() -> io::Result<Vec<String>> {
    let names = fs::read_dir(SETTINGS_DIRECTORY)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter(|name| name != "all").collect())
}

fn has_value(device: &str, setting: &str, value: &str) -> bool {
    fs::read_to_string(path(device, setting)).is_ok_and(|text| text.trim() == value)
}

/// Ignores a device that has been removed.
pub(super) fn write(device: &str, setting: &str, value: &str) -> io::Result<()> {
    match fs::write(path(device, setting), value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

fn path(device: &str, setting: &str) -> PathBuf {
    Path::new(SETTINGS_DIRECTORY).join(device).join(setting)
}
