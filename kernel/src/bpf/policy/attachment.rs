//! Runs the policy program at the ingress of both ends of an endpoint's veth.
//!
//! The inner end, in the task, receives what travels `IN`; the outer end receives what travels `OUT`.
//! Egress hooks would miss packets: both data paths skip the egress of the outer end, and a packet socket
//! can skip the task's. No redirect skips an ingress.
//!
//! Each attachment tells the program its *cell*: the index of the endpoint's entry in the `guards` array.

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
        tc_filter::POLICY_PRIORITY,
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
    /// The namespace of the inner end.
    pub netns: PathBuf,
    /// The name of the inner end.
    pub interface: String,
    /// The namespace of the outer end; `None`: the host's.
    pub sandbox: Option<PathBuf>,
    pub outer_name: String,
    pub outer_index: u32,
}

/// One end of a veth, with a socket in its namespace.
struct VethEnd<'a> {
    rtnl: Rtnl,
    index: u32,
    name: &'a str,
}

impl Veth {
    /// Finds the end that receives the packets of `direction`.
    fn open_end(&self, direction: u8) -> Result<VethEnd<'_>, GuardError> {
        let (netns, name) = if direction == IN {
            (Some(&self.netns), &self.interface)
        } else {
            (self.sandbox.as_ref(), &self.outer_name)
        };
        let mut rtnl = match netns {
            Some(path) => Netns::open(path)?.rtnl()?,
            None => Rtnl::open()?,
        };
        let mut link = rtnl.link(name)?;
        if link.is_none() && direction == IN {
            // The task may have renamed its interface.
            link = rtnl.links()?.into_iter().find(|link| {
                let endpoint = link.alias.as_deref().and_then(overlay::names::endpoint_of);
                endpoint.is_some_and(|id| overlay::names::veth(&id) == self.outer_name)
            });
        }
        let link = link.ok_or_else(|| GuardError::NoDevice(name.clone()))?;
        Ok(VethEnd {
            rtnl,
            index: link.index,
            name,
        })
    }

    /// Returns [`GuardError::NoDevice`] for the first end that is gone, if any is.
    fn missing_end(&self) -> Option<GuardError> {
        let mut errors = [OUT, IN]
            .into_iter()
            .filter_map(|direction| self.open_end(direction).err());
        errors.find(|error| matches!(error, GuardError::NoDevice(_)))
    }
}

/// Attaches the policy program as a tc filter or as a tcx link.
#[derive(Debug)]
pub(super) struct Attachments {
    dir: PathBuf,
    datapath_pins: PathBuf,
    filter_program: OwnedFd,
    link_program: OwnedFd,
    /// The cell by ifindex, for tcx links. A filter carries the cell in its class id.
    devices: MirroredMap<u32, u32>,
}

impl Attachments {
    pub(super) fn open(dir: &Path, datapath_pins: &Path) -> Result<Self, BpfError> {
        let [filter_program, link_program] = PINNED.open_pair(dir, LINKED)?;
        let devices = MirroredMap::open("devices", PINNED.map(dir, "devices")?)?;
        Ok(Attachments {
            dir: dir.to_owned(),
            datapath_pins: datapath_pins.to_owned(),
            filter_program,
            link_program,
            devices,
        })
    }

    /// Attaches the program to both ends, where it is missing or outdated. Returns the number of writes.
    pub(super) fn ensure(&mut self, cell: u32, veth: &Veth) -> Result<u64, GuardError> {
        // The veth can vanish before any step, and each step reports that with an error of its own.
        self.ensure_both_ends(cell, veth)
            .map_err(|error| veth.missing_end().unwrap_or(error))
    }

    fn ensure_both_ends(&mut self, cell: u32, veth: &Veth) -> Result<u64, GuardError> {
        // A tcx link runs before every filter. So if the data path uses one, only another link can precede it.
        let pin = hooks::pin_path(&self.datapath_pins, Hook::Endpoint, veth.outer_index, AttachKind::Link);
        let outward_writes = if veth.sandbox.is_none() && pin.exists() {
            let datapath_link = sys::link_info(sys::open_pin(&pin)?.as_fd())?;
            self.ensure_link(cell, veth.outer_index, datapath_link.id)?
        } else {
            self.ensure_filter(cell, veth, OUT)?
        };
        Ok(outward_writes + self.ensure_filter(cell, veth, IN)?)
    }

    fn ensure_filter(&self, cell: u32, veth: &Veth, direction: u8) -> Result<u64, GuardError> {
        let VethEnd { mut rtnl, index, name } = veth.open_end(direction)?;
        let wanted = FilterProgram {
            id: sys::program_id(self.filter_program.as_fd())?,
            class: class_id(cell, direction),
        };

        let first_priority = rtnl.first_ingress_priority(index)?;
        let mut requests = Vec::new();
        if first_priority.is_none() && rtnl.filter_qdisc(index)?.is_none() {
            requests.push(tc::add_clsact(index));
        }
        if rtnl.ingress_program(index, POLICY_PRIORITY)?.as_ref() != Some(&wanted) {
            requests.push(tc::set_ingress_program(
                index,
                POLICY_PRIORITY,
                self.filter_program.as_raw_fd(),
                PINNED.program,
                wanted.class,
            ));
            rtnl.execute_all(&requests).map_err(RtnlError::from)?;
        }

        // Only the outer end is checked for earlier filters: those of the inner end belong to the task.
        if direction == OUT && first_priority.is_some_and(|first_priority| first_priority < POLICY_PRIORITY) {
            return Err(GuardError::Behind(name.to_owned()));
        }
        Ok(requests.len() as u64)
    }

    /// Keeps a tcx link ahead of the data path's, whose id is `datapath_link`. The newer link runs first, and
    /// has the higher id. Returns the number of writes.
    fn ensure_link(&mut self, cell: u32, index: u32, datapath_link: u32) -> Result<u64, GuardError> {
        let writes = u64::from(self.devices.upsert(index, cell)?);
        let pin = self.link_pin(cell);
        let program = self.link_program.as_fd();
        if let Ok(link) = sys::open_pin(&pin) {
            let info = sys::link_info(link.as_fd())?;
            if info.ifindex == index && info.id > datapath_link {
                let is_outdated = info.program != sys::program_id(program)?;
                if is_outdated {
                    sys::replace_link_program(link.as_fd(), program)?;
                }
                return Ok(writes + u64::from(is_outdated));
            }
            sys::detach_link(link.as_fd())?;
            bpffs::unpin(&pin)?;
        }

        sys::pin(sys::attach_tcx(program, index)?.as_fd(), &pin)?;
        Ok(writes + 1)
    }

    fn link_pin(&self, cell: u32) -> PathBuf {
        self.dir.join(format!("link_{cell}"))
    }

    /// Detaches the program. `veth` is `None` if the device is gone, and its filters with it.
    pub(super) fn remove(&mut self, cell: u32, veth: Option<&Veth>) -> Result<(), GuardError> {
        if let Some(veth) = veth {
            for direction in [IN, OUT] {
                let VethEnd { mut rtnl, index, .. } = veth.open_end(direction)?;
                if rtnl.ingress_program(index, POLICY_PRIORITY)?.is_some() {
                    rtnl.execute_all(&[tc::delete(index, overlay::FilterHook::Ingress, POLICY_PRIORITY, 0)])
                        .map_err(RtnlError::from)?;
                }
            }
        }

        if let Ok(link) = sys::open_pin(&self.link_pin(cell)) {
            sys::detach_link(link.as_fd())?;
        }
        bpffs::unpin(&self.link_pin(cell))?;

        let mut devices = self.devices.get_all().clone();
        devices.retain(|_, other| *other != cell);
        self.devices.sync(&devices)?;
        Ok(())
    }
}
