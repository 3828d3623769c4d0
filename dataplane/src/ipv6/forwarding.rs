//! Enables IPv6 forwarding for containers without removing the machine's own IPv6 default route.
//!
//! Linux uses sysctls with the same name for two purposes:
//!
//! - `all/forwarding` decides whether the kernel forwards packets.
//! - `<device>/forwarding` selects the role of a device. With 0 it is a *host*, which accepts router advertisements.
//!   With 1 it is a *router*, which ignores them unless its `accept_ra` is 2.
//!
//! Writing 1 to `all/forwarding` also makes every device a router, including future ones, and deletes the default
//! routes that were advertised to devices whose `accept_ra` is not 2. A machine that gets its route from advertisements
//! would lose its IPv6 connectivity. [`enable`] prevents that, and makes the devices hosts again.
//!
//! Nothing is stored on disk, so the machine boots without forwarding.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Contains one directory of settings for each device, and also [`ALL_DEVICES`] and [`NEW_DEVICES`].
const SETTINGS_DIRECTORY: &str = "/proc/sys/net/ipv6/conf";
/// The settings of the machine as a whole.
const ALL_DEVICES: &str = "all";
/// The settings that a device receives when it is created.
const NEW_DEVICES: &str = "default";

const FORWARDING: &str = "forwarding";
const ACCEPT_RA: &str = "accept_ra";
/// The value of `accept_ra` with which a device accepts router advertisements only while it is a host.
const ACCEPT_RA_AS_HOST: &str = "1";
/// The value of `accept_ra` with which a device accepts router advertisements in either role.
const ACCEPT_RA_ALWAYS: &str = "2";

/// Whether a new device gets IPv6. It does not if the operator has disabled IPv6, or the kernel lacks it.
pub fn is_enabled_on_new_devices() -> bool {
    has_value(NEW_DEVICES, "disable_ipv6", "0")
}

/// Whether forwarding is on only for Orca, which may then turn it off again.
pub(super) fn is_enabled_by_orca() -> bool {
    has_value(ALL_DEVICES, FORWARDING, "1") && !is_enabled_by_others()
}

/// Whether the operator or another program, such as a VPN server, has enabled forwarding.
///
/// Every write of 1 to `all/forwarding` makes `default` and `lo` routers, even if forwarding was already on. Only
/// [`enable`] makes both of them hosts again, so if either is a router, the last write was not Orca's.
pub(super) fn is_enabled_by_others() -> bool {
    if is_forwarding_off() {
        return false;
    }

    !is_host(NEW_DEVICES) || !is_host("lo")
}

/// Turns forwarding on, unless it already is. Every device keeps its role and its advertised routes.
pub(super) fn enable() -> io::Result<()> {
    if !is_forwarding_off() {
        return Ok(());
    }

    let mut hosts = devices()?;
    hosts.retain(|device| is_host(device));
    let mut hosts_accepting_ra = hosts.clone();
    hosts_accepting_ra.retain(|device| has_value(device, ACCEPT_RA, ACCEPT_RA_AS_HOST));

    // These devices are about to become routers for a moment. Without this, the kernel would delete their routes.
    for device in &hosts_accepting_ra {
        write(device, ACCEPT_RA, ACCEPT_RA_ALWAYS)?;
    }

    write(ALL_DEVICES, FORWARDING, "1")?;

    // Every device is now a router. Restore the roles before `accept_ra`, because a router whose `accept_ra` is 1 would
    // ignore advertisements.
    for device in &hosts {
        write(device, FORWARDING, "0")?;
    }
    for device in &hosts_accepting_ra {
        write(device, ACCEPT_RA, ACCEPT_RA_AS_HOST)?;
    }
    Ok(())
}

pub(super) fn disable() -> io::Result<()> {
    write(ALL_DEVICES, FORWARDING, "0")
}

fn is_forwarding_off() -> bool {
    has_value(ALL_DEVICES, FORWARDING, "0")
}

fn is_host(device: &str) -> bool {
    has_value(device, FORWARDING, "0")
}

/// The names of all devices. They include [`NEW_DEVICES`], whose role must be restored like that of a real device.
fn devices() -> io::Result<Vec<String>> {
    let entries = fs::read_dir(SETTINGS_DIRECTORY)?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter(|name| name != ALL_DEVICES).collect())
}

/// Returns false if the setting cannot be read.
fn has_value(device: &str, setting: &str, value: &str) -> bool {
    fs::read_to_string(path(device, setting)).is_ok_and(|text| text.trim() == value)
}

/// Changes a setting. A device can be removed at any time, as when its container stops, so a missing one is no error.
pub(super) fn write(device: &str, setting: &str, value: &str) -> io::Result<()> {
    match fs::write(path(device, setting), value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

fn path(device: &str, setting: &str) -> PathBuf {
    Path::new(SETTINGS_DIRECTORY).join(device).join(setting)
}
