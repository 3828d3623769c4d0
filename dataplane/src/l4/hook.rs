//! Chooses the hook in which a device's packets are limited and relayed: XDP, in the driver, or tc. Both run the same code.
//!
//! XDP drops and relays a packet at less cost, but some drivers turn off receive offloads for all traffic of the device while
//! a program is attached. virtio_net does. By default XDP is therefore used only with drivers that are known not to.

use std::sync::Arc;
use std::{fmt, io};

use orca_model::network::xdp::{DeviceHook, XdpMode};

use super::pins::{AttachError, TcAttachment};
use super::unavailable::Unavailable;

/// Drivers that keep checksum offload and GRO with an XDP program. Where LRO is enabled and conflicts with XDP, they reject the
/// program, and tc is used.
const OFFLOAD_SAFE_DRIVERS: [&str; 7] = ["i40e", "ice", "igb", "igc", "ixgbe", "mlx4_en", "mlx5_core"];

/// How the programs are attached to one external device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hook {
    pub device: String,
    /// Whether limits and relaying run in XDP. Relaying sends a packet on to another node. Delivery to containers
    /// always runs in tc.
    pub is_xdp: bool,
    pub tc: TcAttachment,
    /// Why XDP is used, or why it is not.
    pub reason: String,
}

/// The properties of a device that decide its hook.
#[derive(Debug)]
pub struct Candidate<'a> {
    /// The link type of a virtual device.
    pub kind: Option<&'a str>,
    pub driver: Option<&'a str>,
    /// Whether any external device of the node is a VLAN.
    pub has_vlan: bool,
}

/// Why a device uses tc alone.
#[derive(Debug, thiserror::Error)]
pub enum NoXdp {
    #[error("xdp = \"off\" is set")]
    Disabled,
    #[error("XDP on a veth device copies every packet")]
    Veth,
    #[error("the node uses a VLAN, and XDP may not see VLAN tags")]
    Vlan,
    #[error("XDP turns off receive offloads on virtio_net")]
    VirtioNet,
    #[error("the {0} driver is not known to keep its receive offloads with XDP")]
    UnlistedDriver(String),
    #[error("its driver is unknown")]
    UnknownDriver,
    #[error("the XDP program, which needs multi-buffer XDP (Linux 5.18), did not load")]
    Load(#[source] Arc<Unavailable>),
    #[error("attaching XDP failed")]
    Attach(#[source] AttachError),
    /// The check that the device still receives packets could not be run.
    #[error("attaching XDP failed")]
    Probe(#[source] io::Error),
    #[error("the driver accepted the XDP program but then received no packets")]
    NoPackets,
}

/// The reason to attach XDP, or as an error the reason not to.
pub fn choose(mode: XdpMode, device: &Candidate<'_>) -> Result<String, NoXdp> {
    match (mode, device.driver) {
        (XdpMode::Off, _) => Err(NoXdp::Disabled),
        _ if device.kind == Some("veth") => Err(NoXdp::Veth),
        // The driver may strip the tag first, so the program cannot distinguish the networks.
        _ if device.has_vlan => Err(NoXdp::Vlan),
        (XdpMode::On, _) => Ok("xdp = \"on\" is set".to_owned()),
        (XdpMode::Auto, Some(driver)) if OFFLOAD_SAFE_DRIVERS.contains(&driver) => {
            Ok(format!("the {driver} driver keeps its receive offloads with XDP"))
        }
        (XdpMode::Auto, Some("virtio_net")) => Err(NoXdp::VirtioNet),
        (XdpMode::Auto, Some(driver)) => Err(NoXdp::UnlistedDriver(driver.to_owned())),
        (XdpMode::Auto, None) => Err(NoXdp::UnknownDriver),
    }
}

/// Describes the hooks as text that is printed after the node's name.
pub fn summary(hooks: &[Hook]) -> String {
    let action = match hooks.iter().all(|hook| hook.is_xdp) {
        true => "balances in the kernel and drops in the network driver",
        false => "balances and drops in the kernel",
    };
    hooks.iter().fold(action.to_owned(), |text, hook| format!("{text}; {hook}"))
}

impl From<&Hook> for DeviceHook {
    fn from(Hook { device, is_xdp, tc, reason }: &Hook) -> DeviceHook {
        DeviceHook {
            device: device.clone(),
            hook: if *is_xdp { "xdp" } else { "tc" }.to_owned(),
            tc_attachment: tc.name().to_owned(),
            reason: reason.clone(),
        }
    }
}

impl TcAttachment {
    fn name(self) -> &'static str {
        match self {
            TcAttachment::Tcx => "tcx",
            TcAttachment::Clsact => "clsact",
        }
    }
}

impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Hook { device, is_xdp, tc, reason } = self;
        write!(f, "{device} uses {}tc ({}) because {reason}", if *is_xdp { "XDP and " } else { "" }, tc.name())
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::expect;

    use super::*;

    #[test]
    fn auto_mode_attaches_xdp_only_to_drivers_that_keep_offloads() {
        let mut text = String::new();
        for (mode, kind, driver, has_vlan) in [
            (XdpMode::Auto, None, Some("mlx5_core"), false),
            (XdpMode::Auto, None, Some("virtio_net"), false),
            (XdpMode::Auto, None, Some("ena"), false),
            (XdpMode::Auto, None, None, false),
            (XdpMode::Auto, None, Some("ice"), true),
            (XdpMode::On, None, Some("virtio_net"), false),
            (XdpMode::On, Some("veth"), Some("veth"), false),
            (XdpMode::Off, None, Some("mlx5_core"), false),
        ] {
            let choice = choose(mode, &Candidate { kind, driver, has_vlan });
            let is_xdp = choice.is_ok();
            let reason = choice.unwrap_or_else(|error| error.to_string());
            writeln!(text, "{mode:?}: {}", Hook { device: "eth0".to_owned(), is_xdp, tc: TcAttachment::Tcx, reason })
                .unwrap();
        }
        expect![[r#"
            Auto: eth0 uses XDP and tc (tcx) because the mlx5_core driver keeps its receive offloads with XDP
            Auto: eth0 uses tc (tcx) because XDP turns off receive offloads on virtio_net
            Auto: eth0 uses tc (tcx) because the ena driver is not known to keep its receive offloads with XDP
            Auto: eth0 uses tc (tcx) because its driver is unknown
            Auto: eth0 uses tc (tcx) because the node uses a VLAN, and XDP may not see VLAN tags
            On: eth0 uses XDP and tc (tcx) because xdp = "on" is set
            On: eth0 uses tc (tcx) because XDP on a veth device copies every packet
            Off: eth0 uses tc (tcx) because xdp = "off" is set
        "#]]
        .assert_eq(&text);
    }
}
