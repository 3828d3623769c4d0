//! Attaches tc programs as filters of the clsact qdisc, on kernels without tcx (before Linux 6.6).
//!
//! A filter belongs to its device, so it outlives this process and must be removed explicitly. The qdisc is never removed:
//! other programs may have filters on it.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::io::Errno;

use super::netlink::{ACKNOWLEDGE, CREATE, REPLACE, ask, put_attribute};

/// Lower numbers run first. Filters of one priority must be of one kind, so this avoids the numbers that scripts commonly use.
const PRIORITY: u32 = 23;

// From linux/rtnetlink.h, linux/pkt_sched.h, linux/pkt_cls.h and linux/if_ether.h.
const RTM_NEWQDISC: u16 = 36;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const QDISC_HANDLE: u32 = 0xffff_0000;
const TC_H_CLSACT: u32 = 0xffff_fff1;
const INGRESS: u32 = 0xffff_fff2;
const ETH_P_ALL: u16 = 3;

/// A filter on the ingress of a device.
#[derive(Debug, Clone, Copy)]
pub struct Filter {
    pub device: u32,
    pub handle: u32,
}

impl Filter {
    /// Adds the filter, or replaces its program between two packets.
    pub fn attach(self, program: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        let mut qdisc = header(self.device, QDISC_HANDLE, TC_H_CLSACT, 0);
        put_attribute(&mut qdisc, TCA_KIND, b"clsact\0");
        match ask(RTM_NEWQDISC, CREATE, &qdisc, |_| {}) {
            // It may also be the older `ingress` qdisc, which accepts the same filter.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let mut options = Vec::new();
        put_attribute(&mut options, TCA_BPF_FD, &program.as_raw_fd().to_ne_bytes());
        put_attribute(&mut options, TCA_BPF_NAME, format!("orca-{name}\0").as_bytes());
        put_attribute(&mut options, TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes());
        let mut filter = self.message();
        put_attribute(&mut filter, TCA_OPTIONS, &options);
        ask(RTM_NEWTFILTER, REPLACE, &filter, |_| {})
    }

    /// Succeeds also if the filter, its qdisc or its device no longer exists.
    pub fn remove(self) -> io::Result<()> {
        match ask(RTM_DELTFILTER, ACKNOWLEDGE, &self.message(), |_| {}) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::INVAL | Errno::NODEV)) => {
                Ok(())
            }
            removed => removed,
        }
    }

    fn message(self) -> Vec<u8> {
        let mut message = header(self.device, self.handle, INGRESS, PRIORITY << 16 | u32::from(ETH_P_ALL.to_be()));
        put_attribute(&mut message, TCA_KIND, b"bpf\0");
        message
    }
}

/// `struct tcmsg`. Its first word is the address family, which is unspecified, and padding.
fn header(device: u32, handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, device, handle, parent, info].map(u32::to_ne_bytes).concat()
}
