//! Service networking on this node: discovery, exposed ports, TCP and UDP forwarding, and the tunnel to other nodes.
//!
//! Each service has a virtual address, which [`discovery`] returns for its name, and [exposed](expose) ports are open on
//! every node. In both cases, eBPF programs send the traffic directly to a replica where they can, and a userspace
//! [forwarder](forward) handles the rest. Kernel features are probed, never inferred from the kernel version. Without eBPF,
//! nftables delivers the virtual addresses to the forwarder, so a name resolves to the same address on either path.
//!
//! Between nodes, containers and the proxy use a WireGuard or VXLAN [`tunnel`], through which each node probes its peers.
//! Traffic for a peer that the tunnel does not reach uses the [mesh](crate::mesh). A container's address encodes its node
//! and its project, so the programs isolate projects by address. The device, the routes and the programs outlive the
//! process, and the next one adopts them.

pub mod bans;
pub mod callers;
pub mod discovery;
pub mod expose;
pub mod floating_address;
pub(crate) mod forward;
pub(crate) mod host_repair;
pub(crate) mod namespace;
pub mod paths;
mod replica_addresses;
pub(crate) mod short_path;
pub(crate) mod socket;
pub mod tunnel;
