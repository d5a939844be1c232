//! Runs the policy program at the ingress of both ends of an endpoint's veth.
//!
//! No redirect skips an ingress. Both data paths skip the egress of the outer end, and a packet socket can skip the task's.

use std::{
    os::fd::{AsFd as _, AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use ebpf_abi::policy::{IN, OUT, class_id};

use super::{
    error::GuardError,
    pins::{LINKED, PINNED},
};
use crate::{
    bpf::{
        bpffs,
        error::BpfError,
        hooks::{self, AttachKind, Hook},
        mirrored_map::MirroredMap,
        sys,
        tc_filter::POLICY,
    },
    netns::Netns,
    rtnl::{
        Rtnl, RtnlError,
        tc::{self, FilterProgram},
    },
};

/// An endpoint's veth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Veth {
    pub netns: PathBuf,
    pub interface: String,
    /// The namespace of the outer end; `None`: the host's.
    pub sandbox: Option<PathBuf>,
    pub outer_name: String,
    pub outer_index: u32,
}

impl Veth {
    fn end(&self, direction: u8) -> Result<(Rtnl, u32, &str), GuardError> {
        let (netns, name) = if direction == IN {
            (Some(&self.netns), &self.interface)
        } else {
            (self.sandbox.as_ref(), &self.outer_name)
        };
        let mut rtnl = match netns {
            Some(path) => Netns::open(path)?.rtnl()?,
            None => Rtnl::open()?,
        };
        let link = rtnl.link(name)?.ok_or_else(|| RtnlError::NoLink(name.clone()))?;
        Ok((rtnl, link.index, name))
    }
}

#[derive(Debug)]
pub(super) struct Attachments {
    dir: PathBuf,
    datapath_pins: PathBuf,
    filter: OwnedFd,
    linked: OwnedFd,
    devices: MirroredMap<u32, u32>,
}

impl Attachments {
    pub(super) fn open(dir: &Path, datapath_pins: &Path) -> Result<Self, BpfError> {
        let [filter, linked] = PINNED.open_pair(dir, LINKED)?;
        let devices = MirroredMap::open("devices", PINNED.map(dir, "devices")?, false)?;
        Ok(Attachments {
            dir: dir.to_owned(),
            datapath_pins: datapath_pins.to_owned(),
            filter,
            linked,
            devices,
        })
    }

    /// Returns the number of writes.
    pub(super) fn ensure(&mut self, cell: u32, veth: &Veth) -> Result<u64, GuardError> {
        // A tcx link runs before every filter.
        let pin = hooks::pin(&self.datapath_pins, Hook::Endpoint, veth.outer_index, AttachKind::Link);
        let outward = if veth.sandbox.is_none() && pin.exists() {
            self.ensure_link(cell, veth.outer_index, sys::link_info(sys::get(&pin)?.as_fd())?.id)?
        } else {
            self.ensure_filter(cell, veth, OUT)?
        };
        Ok(outward + self.ensure_filter(cell, veth, IN)?)
    }

    fn ensure_filter(&self, cell: u32, veth: &Veth, direction: u8) -> Result<u64, GuardError> {
        let (mut rtnl, index, name) = veth.end(direction)?;
        let wanted = FilterProgram {
            id: sys::program_id(self.filter.as_fd())?,
            class: class_id(cell, direction),
        };
        let first = rtnl.first_ingress_priority(index)?;
        let mut requests = Vec::new();
        if first.is_none() && rtnl.filter_qdisc(index)?.is_none() {
            requests.push(tc::add_clsact(index));
        }
        if rtnl.ingress_program(index, POLICY)?.as_ref() != Some(&wanted) {
            requests.push(tc::set_ingress_program(
                index,
                POLICY,
                self.filter.as_raw_fd(),
                PINNED.program,
                wanted.class,
            ));
            rtnl.execute_all(&requests).map_err(RtnlError::from)?;
        }
        // A task's own filters are its business.
        if direction == OUT && first.is_some_and(|first| first < POLICY) {
            return Err(GuardError::Behind(name.to_owned()));
        }
        Ok(requests.len() as u64)
    }

    /// The newer link runs first, and has the higher id.
    fn ensure_link(&mut self, cell: u32, index: u32, datapath_link: u32) -> Result<u64, GuardError> {
        let writes = u64::from(self.devices.upsert(index, cell)?);
        let (pin, program) = (self.link_pin(cell), self.linked.as_fd());
        if let Ok(link) = sys::get(&pin) {
            let info = sys::link_info(link.as_fd())?;
            if info.ifindex == index && info.id > datapath_link {
                let is_outdated = info.program != sys::program_id(program)?;
                if is_outdated {
                    sys::replace(link.as_fd(), program)?;
                }
                return Ok(writes + u64::from(is_outdated));
            }
            sys::detach(link.as_fd())?;
            bpffs::unpin(&pin)?;
        }
        sys::pin(sys::attach_tcx(program, index)?.as_fd(), &pin)?;
        Ok(writes + 1)
    }

    fn link_pin(&self, cell: u32) -> PathBuf {
        self.dir.join(format!("link_{cell}"))
    }

    /// Without `veth`, the filters have gone with it.
    pub(super) fn remove(&mut self, cell: u32, veth: Option<&Veth>) -> Result<(), GuardError> {
        for (veth, direction) in veth.into_iter().flat_map(|veth| [(veth, IN), (veth, OUT)]) {
            let (mut rtnl, index, _) = veth.end(direction)?;
            if rtnl.ingress_program(index, POLICY)?.is_some() {
                rtnl.execute_all(&[tc::delete(index, overlay::FilterHook::Ingress, POLICY, 0)])
                    .map_err(RtnlError::from)?;
            }
        }
        if let Ok(link) = sys::get(&self.link_pin(cell)) {
            sys::detach(link.as_fd())?;
        }
        bpffs::unpin(&self.link_pin(cell))?;
        let mut devices = self.devices.get_all().clone();
        devices.retain(|_, other| *other != cell);
        self.devices.sync(&devices)?;
        Ok(())
    }
}
