//! Filters that run a BPF program (net/sched/cls_bpf.c).

use std::os::fd::RawFd;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};

use super::{
    CLSACT, EGRESS, ETH_P_ALL, ETH_P_IP, INGRESS, RTM_GETQDISC, RTM_GETTFILTER, RTM_NEWTFILTER, Rtnl, RtnlError,
    TCA_KIND, TCA_OPTIONS, TCMSG, header, info, word,
};
use crate::netlink::{Attrs, Request, Writer};

const BPF_CLASSID: u16 = 3;
const BPF_OPS_LEN: u16 = 4;
const BPF_OPS: u16 = 5;
const BPF_FD: u16 = 6;
const BPF_NAME: u16 = 7;
const BPF_FLAGS: u16 = 8;
const BPF_ID: u16 = 11;
/// `TCA_BPF_FLAG_ACT_DIRECT`: the program returns the verdict.
const DIRECT_ACTION: u32 = 1;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FilterProgram {
    pub(crate) id: u32,
    pub(crate) class: u32,
}

/// Creates or atomically replaces a filter for IPv4. The program reads `class` as `tc_classid`.
pub(crate) fn set_egress_program(index: u32, priority: u16, program: RawFd, name: &str, class: u32) -> Request {
    set(header(index, 1, EGRESS, info(priority, ETH_P_IP)), program, name, class)
}

/// The same at the ingress, for all protocols.
pub(crate) fn set_ingress_program(index: u32, priority: u16, program: RawFd, name: &str, class: u32) -> Request {
    set(
        header(index, 1, INGRESS, info(priority, ETH_P_ALL)),
        program,
        name,
        class,
    )
}

/// The id and the class of a filter whose program returns the verdict.
pub(super) fn read(options: Attrs<'_>) -> Option<(u32, u32)> {
    let is_direct = options.u32(BPF_FLAGS)? == DIRECT_ACTION;
    Some((options.u32(BPF_ID).filter(|_| is_direct)?, options.u32(BPF_CLASSID)?))
}

/// `w` holds the filter's header.
pub(super) fn set(mut w: Writer, program: RawFd, name: &str, class: u32) -> Request {
    w.string(TCA_KIND, "bpf").nest(TCA_OPTIONS, |o| {
        o.bytes(BPF_FD, &program.to_ne_bytes())
            .string(BPF_NAME, name)
            .bytes(BPF_CLASSID, &class.to_ne_bytes())
            .bytes(BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes());
    });
    Request {
        kind: RTM_NEWTFILTER,
        flags: NLM_F_CREATE | NLM_F_REPLACE,
        body: w.0,
    }
}

/// Creates or atomically replaces an ingress filter in classic BPF. `code` holds its `struct sock_filter`s.
pub(crate) fn set_classic_program(index: u32, priority: u16, code: &[[u8; 8]]) -> Request {
    let mut w = header(index, 1, INGRESS, info(priority, ETH_P_ALL));
    w.string(TCA_KIND, "bpf").nest(TCA_OPTIONS, |o| {
        o.bytes(BPF_OPS_LEN, &(code.len() as u16).to_ne_bytes())
            .bytes(BPF_OPS, code.as_flattened())
            .bytes(BPF_FLAGS, &DIRECT_ACTION.to_ne_bytes());
    });
    Request {
        kind: RTM_NEWTFILTER,
        flags: NLM_F_CREATE | NLM_F_REPLACE,
        body: w.0,
    }
}

impl Rtnl {
    pub(crate) fn has_classic_program(&mut self, index: u32, code: &[[u8; 8]]) -> Result<bool, RtnlError> {
        let filters = self.tc(RTM_GETTFILTER, index, INGRESS)?;
        let mut options = filters
            .iter()
            .filter_map(|filter| Attrs(filter.body.get(TCMSG..)?).get(TCA_OPTIONS));
        Ok(options.any(|options| Attrs(options).get(BPF_OPS) == Some(code.as_flattened())))
    }

    /// The kind of a device's qdisc for filters: `clsact` or `ingress`.
    pub(crate) fn filter_qdisc(&mut self, index: u32) -> Result<Option<String>, RtnlError> {
        let qdiscs = self.tc(RTM_GETQDISC, index, 0)?;
        let found = qdiscs
            .iter()
            .find(|q| word(&q.body, 4) == Some(index) && word(&q.body, 12) == Some(CLSACT));
        Ok(found.and_then(|q| Attrs(q.body.get(TCMSG..)?).string(TCA_KIND)))
    }

    pub(crate) fn egress_program(&mut self, index: u32, priority: u16) -> Result<Option<FilterProgram>, RtnlError> {
        self.program_at(index, EGRESS, info(priority, ETH_P_IP))
    }

    pub(crate) fn ingress_program(&mut self, index: u32, priority: u16) -> Result<Option<FilterProgram>, RtnlError> {
        self.program_at(index, INGRESS, info(priority, ETH_P_ALL))
    }

    /// The priority of the filter that runs first at a device's ingress.
    pub(crate) fn first_ingress_priority(&mut self, index: u32) -> Result<Option<u16>, RtnlError> {
        let filters = self.tc(RTM_GETTFILTER, index, INGRESS)?;
        Ok(filters
            .iter()
            .filter_map(|filter| Some((word(&filter.body, 16)? >> 16) as u16))
            .min())
    }

    fn program_at(&mut self, index: u32, parent: u32, position: u32) -> Result<Option<FilterProgram>, RtnlError> {
        Ok(self.tc(RTM_GETTFILTER, index, parent)?.iter().find_map(|filter| {
            let attributes = Attrs(filter.body.get(TCMSG..)?);
            if word(&filter.body, 16)? != position || attributes.string(TCA_KIND)? != "bpf" {
                return None;
            }
            let options = Attrs(attributes.get(TCA_OPTIONS)?);
            Some(FilterProgram {
                id: options.u32(BPF_ID)?,
                class: options.u32(BPF_CLASSID)?,
            })
        }))
    }
}
