//! Attaches tc programs as filters of the clsact qdisc, on kernels without tcx (before Linux 6.6).
//!
//! A filter belongs to its device, so it outlives this process and must be removed explicitly. The qdisc is never removed:
//! other programs may have filters on it.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use rustix::io::Errno;

use crate::netlink;

/// Lower numbers run first. Filters of one priority must be of one kind, so this avoids the numbers that scripts commonly use.
const PRIORITY: u32 = 23;
const QDISC: TcHandle = TcHandle { major: u16::MAX, minor: 0 };
const INGRESS: TcHandle = TcHandle { major: u16::MAX, minor: TcHandle::MIN_INGRESS };
const EGRESS: TcHandle = TcHandle { major: u16::MAX, minor: TcHandle::MIN_EGRESS };
const ALL_PROTOCOLS: u16 = libc::ETH_P_ALL as u16;

/// A filter on the ingress of a device, unless it is attached with [`Filter::attach_to_egress`].
#[derive(Debug, Clone, Copy)]
pub struct Filter {
    pub device: u32,
    pub handle: u32,
}

impl Filter {
    /// Adds the filter, or replaces its program between two packets.
    pub fn attach(self, program: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        self.attach_at(INGRESS, program, name)
    }

    /// Adds or replaces the filter on the device's egress. Such a filter is removed only with its device.
    pub fn attach_to_egress(self, program: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        self.attach_at(EGRESS, program, name)
    }

    fn attach_at(self, parent: TcHandle, program: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        let mut qdisc = TcMessage::with_index(self.device.cast_signed());
        qdisc.header.handle = QDISC;
        qdisc.header.parent = TcHandle::CLSACT;
        qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
        match netlink::execute(RouteNetlinkMessage::NewQueueDiscipline(qdisc), NLM_F_CREATE | NLM_F_EXCL) {
            // It may also be the older `ingress` qdisc, which accepts the same filter.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }

        let mut filter = self.message(parent);
        filter.attributes.push(TcAttribute::Options(vec![
            TcOption::Bpf(TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned())),
            TcOption::Bpf(TcFilterBpfOption::ProgName(format!("orca-{name}"))),
            TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)),
        ]));
        netlink::execute(RouteNetlinkMessage::NewTrafficFilter(filter), NLM_F_CREATE | NLM_F_REPLACE)
    }

    pub fn exists(self) -> bool {
        netlink::get(RouteNetlinkMessage::GetTrafficFilter(self.message(INGRESS))).is_ok()
    }

    pub fn exists_on_egress(self) -> bool {
        netlink::get(RouteNetlinkMessage::GetTrafficFilter(self.message(EGRESS))).is_ok()
    }

    /// Succeeds also if the filter, its qdisc or its device no longer exists.
    pub fn remove(self) -> io::Result<()> {
        match netlink::execute(RouteNetlinkMessage::DelTrafficFilter(self.message(INGRESS)), 0) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::INVAL | Errno::NODEV)) => {
                Ok(())
            }
            removed => removed,
        }
    }

    fn message(self, parent: TcHandle) -> TcMessage {
        let mut message = TcMessage::with_index(self.device.cast_signed());
        message.header.handle = self.handle.into();
        message.header.parent = parent;
        message.header.info = PRIORITY << 16 | u32::from(ALL_PROTOCOLS.to_be());
        message.attributes.push(TcAttribute::Kind(TcFilterBpf::KIND.to_owned()));
        message
    }
}
