//! Writes and reads tc filters that run a BPF program (net/sched/cls_bpf.c).
//!
//! All of them are in direct-action mode, and have a fixed handle, so that a second request replaces the
//! program in place. `index` is always the ifindex of the device.

use std::os::fd::RawFd;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use overlay::PROGRAM_HANDLE;

use super::{
    CLSACT, EGRESS, ETH_P_ALL, ETH_P_IP, INGRESS, RTM_GETQDISC, RTM_GETTFILTER, RTM_NEWTFILTER, Rtnl, RtnlError,
    TCA_KIND, TCA_OPTIONS, TCM_IFINDEX, TCM_INFO, TCM_PARENT, TCMSG_LEN, header, pack_info, priority_of, u32_at,
};
use crate::netlink::{Attrs, Request, Writer};

const TCA_BPF_CLASSID: u16 = 3;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_ID: u16 = 11;
/// `TCA_BPF_FLAG_ACT_DIRECT`: the program returns the verdict.
const DIRECT_ACTION: u32 = 1;

/// The kernel's id of the program that a filter runs, and the class id that the filter passes to it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FilterProgram {
    pub(crate) id: u32,
    pub(crate) class: u32,
}

/// Creates or atomically replaces a filter for IPv4. The program reads `class` as `tc_classid`.
pub(crate) fn set_egress_program(index: u32, priority: u16, program: RawFd, name: &str, class: u32) -> Request {
    set(
        header(index, PROGRAM_HANDLE, EGRESS, pack_info(priority, ETH_P_IP)),
        program,
        name,
        class,
    )
}

/// Like [`set_egress_program`], but at the ingress and for all protocols.
pub(crate) fn set_ingress_program(index: u32, priority: u16, program: RawFd, name: &str, class: u32) -> Request {
    set(
        header(index, PROGRAM_HANDLE, INGRESS, pack_info(priority, ETH_P_ALL)),
        program,
        name,
        class,
    )
}

/// The id and the class of a filter whose program returns the verdict.
pub(super) fn read(options: Attrs<'_>) -> Option<(u32, u32)> {
    if options.u32(TCA_BPF_FLAGS)? != DIRECT_ACTION {
        return None;
    }
    Some((options.u32(TCA_BPF_ID)?, options.u32(TCA_BPF_CLASSID)?))
}

/// Completes the request that sets a filter's program. `writer` already holds the header.
pub(super) fn set(mut writer: Writer, program: RawFd, name: &str, class: u32) -> Request {
    writer.string(TCA_KIND, "bpf").nest(TCA_OPTIONS, |options| {
        options
            .bytes(TCA_BPF_FD, &program.to_ne_bytes())
            .string(TCA_BPF_NAME, name)
            .bytes(TCA_BPF_CLASSID, &class.to_ne_bytes())
            .bytes(TCA_BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes());
    });
    Request {
        kind: RTM_NEWTFILTER,
        flags: NLM_F_CREATE | NLM_F_REPLACE,
        body: writer.0,
    }
}

/// Creates or atomically replaces an ingress filter in classic BPF. `code` holds its `struct sock_filter`s.
pub(crate) fn set_classic_program(index: u32, priority: u16, code: &[[u8; 8]]) -> Request {
    let mut writer = header(index, PROGRAM_HANDLE, INGRESS, pack_info(priority, ETH_P_ALL));
    writer.string(TCA_KIND, "bpf").nest(TCA_OPTIONS, |options| {
        options
            .bytes(TCA_BPF_OPS_LEN, &(code.len() as u16).to_ne_bytes())
            .bytes(TCA_BPF_OPS, code.as_flattened())
            .bytes(TCA_BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes());
    });
    Request {
        kind: RTM_NEWTFILTER,
        flags: NLM_F_CREATE | NLM_F_REPLACE,
        body: writer.0,
    }
}

impl Rtnl {
    /// Whether an ingress filter of the device runs exactly `code`.
    pub(crate) fn has_classic_program(&mut self, index: u32, code: &[[u8; 8]]) -> Result<bool, RtnlError> {
        let filters = self.dump_tc(RTM_GETTFILTER, index, INGRESS)?;
        let mut options = filters
            .iter()
            .filter_map(|filter| Attrs(filter.body.get(TCMSG_LEN..)?).get(TCA_OPTIONS));
        Ok(options.any(|options| Attrs(options).get(TCA_BPF_OPS) == Some(code.as_flattened())))
    }

    /// The kind of a device's qdisc for filters: `clsact` or `ingress`.
    pub(crate) fn filter_qdisc(&mut self, index: u32) -> Result<Option<String>, RtnlError> {
        let qdiscs = self.dump_tc(RTM_GETQDISC, index, 0)?;
        let found = qdiscs.iter().find(|qdisc| {
            u32_at(&qdisc.body, TCM_IFINDEX) == Some(index) && u32_at(&qdisc.body, TCM_PARENT) == Some(CLSACT)
        });
        Ok(found.and_then(|qdisc| Attrs(qdisc.body.get(TCMSG_LEN..)?).string(TCA_KIND)))
    }

    pub(crate) fn egress_program(&mut self, index: u32, priority: u16) -> Result<Option<FilterProgram>, RtnlError> {
        self.program_at(index, EGRESS, pack_info(priority, ETH_P_IP))
    }

    pub(crate) fn ingress_program(&mut self, index: u32, priority: u16) -> Result<Option<FilterProgram>, RtnlError> {
        self.program_at(index, INGRESS, pack_info(priority, ETH_P_ALL))
    }

    /// The priority of the filter that runs first at a device's ingress.
    pub(crate) fn first_ingress_priority(&mut self, index: u32) -> Result<Option<u16>, RtnlError> {
        let filters = self.dump_tc(RTM_GETTFILTER, index, INGRESS)?;
        Ok(filters.iter().filter_map(|filter| priority_of(&filter.body)).min())
    }

    fn program_at(&mut self, index: u32, parent: u32, info: u32) -> Result<Option<FilterProgram>, RtnlError> {
        Ok(self.dump_tc(RTM_GETTFILTER, index, parent)?.iter().find_map(|filter| {
            let attributes = Attrs(filter.body.get(TCMSG_LEN..)?);
            if u32_at(&filter.body, TCM_INFO)? != info || attributes.string(TCA_KIND)? != "bpf" {
                return None;
            }
            let options = Attrs(attributes.get(TCA_OPTIONS)?);
            Some(FilterProgram {
                id: options.u32(TCA_BPF_ID)?,
                class: options.u32(TCA_BPF_CLASSID)?,
            })
        }))
    }
}
