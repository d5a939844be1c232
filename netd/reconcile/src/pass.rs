//! One reconciler pass: observe, plan, apply, report.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::Instant,
};

use cluster::{rows::Facts, view};
use kernel::{firewall::foreign_chains::RequiredTraffic, rtnl::Rtnl};
use mesh::ipvs::Family;
use model::{EndpointId, Intent, error::chain, row::Datapath};
use netd_agent::{
    datapath::{ChosenDatapath, DatapathInputs},
    datapath_choice::{self, DatapathLeftovers, DatapathSupport, LastDatapath},
    endpoints::{Endpoint, Endpoints},
    host,
};
use netd_config::Config;

use crate::{
    address_grace::AddressGrace,
    desired::{self, HostFacts},
    ebpf::Ebpf,
    foreign_chains::ForeignChains,
    ipvs::Ipvs,
    map_growth::MapGrowth,
    outcome::{KernelError, PassInputs, PassOutcome},
    reserved_ports::{PublishedNumbers, ReserveInTasks, ReservedPorts},
    sysctl_restore::SysctlRestore,
};

/// Handles to all kernel state that the reconciler writes.
pub struct KernelHandles {
    rtnl: Rtnl,
    reserve: ReservedPorts,
    reserve_in_tasks: ReserveInTasks,
    published: PublishedNumbers,
    former: SysctlRestore,
    memory: LastDatapath,
    folders: Folders,
    chosen: ChosenDatapath,
    way: DatapathHandles,
    others: ForeignChains,
    absence: AddressGrace,
    /// The host as last read, with its data-path address. Each change of it raises an event, and so a resync.
    host: Option<(IpAddr, host::Host)>,
}

/// The directories of the data paths.
struct Folders {
    /// Folder of the sandboxes.
    netns: PathBuf,
    /// Folder of the pins.
    bpffs: PathBuf,
    ipvs_pins: PathBuf,
}

/// The data path in use.
enum DatapathHandles {
    Ebpf(Box<Ebpf>),
    Ipvs(Box<Ipvs>),
}

impl KernelHandles {
    /// Chooses and opens the data path in the calling thread's namespace, adopting existing objects. For `only_add`,
    /// see `ReconcilerInputs`.
    pub fn open(config: &Config, only_add: bool) -> Result<KernelHandles, KernelError> {
        let state = &config.node.state_dir;
        let mut memory = LastDatapath::open(state);
        // The table's owner will report a read error shortly.
        let endpoints = Endpoints::open(state).map(|e| e.all().values().filter(|e| e.netns.exists()).count());
        let before = DatapathLeftovers {
            last: memory.last(),
            endpoints: endpoints.unwrap_or_default(),
            only_add,
        };
        let (chosen, offers) = ChosenDatapath::new(config.datapath.mode, before).map_err(KernelError::NoIpvs)?;
        tracing::info!("data path: {}", chosen.why);
        if before.endpoints > 0 && before.last != chosen.datapath {
            tracing::warn!(
                "the data path changes from {} to {} under {} endpoints: they keep their addresses, and connections through virtual addresses and published ports are cut; hint: drain the node before the next change: netctl node drain NODE",
                datapath_choice::word(before.last),
                datapath_choice::word(chosen.datapath),
                before.endpoints
            );
        }
        memory.begin(chosen.datapath)?;
        let folders = Folders {
            netns: config.netns_dir(),
            bpffs: config.node.bpffs_dir.clone(),
            ipvs_pins: config.ipvs_pin_dir(),
        };
        let way = match offers {
            DatapathSupport::Ipvs(offers) => {
                DatapathHandles::Ipvs(Box::new(Ipvs::open(&folders.netns, &folders.ipvs_pins, offers)?))
            }
            DatapathSupport::Ebpf => {
                let growth = MapGrowth::new(config);
                DatapathHandles::Ebpf(Box::new(Ebpf::open(&folders.bpffs, &folders.netns, growth)?))
            }
        };
        Ok(KernelHandles {
            rtnl: Rtnl::open()?,
            reserve: ReservedPorts::open(state),
            reserve_in_tasks: ReserveInTasks::open(state),
            published: PublishedNumbers::default(),
            former: SysctlRestore::open(state),
            memory,
            folders,
            chosen,
            way,
            others: ForeignChains::default(),
            absence: AddressGrace::default(),
            host: None,
        })
    }

    /// Removes everything that the previous data path left in the kernel. A node uses exactly one. Runs just before the
    /// new one's first pass, to keep the outage short.
    fn leave(&mut self, done: &mut PassOutcome) -> Result<(), KernelError> {
        let Some(old) = self.memory.leaving() else {
            return Ok(());
        };
        let left = match old {
            Datapath::Ebpf => Ebpf::remains(&self.folders.bpffs)?,
            Datapath::Ipvs => Ipvs::remains(&self.folders.netns, &self.folders.ipvs_pins)?,
        };
        if left.is_empty() {
            tracing::info!("nothing of data path {} is left", datapath_choice::word(old));
            return Ok(self.memory.left()?);
        }
        let old = datapath_choice::word(old);
        done.problems.extend(
            left.iter()
                .map(|e| format!("cannot remove the remains of data path {old}: {e}")),
        );
        Ok(())
    }

    /// The data path in use, and why.
    pub fn chosen(&self) -> &ChosenDatapath {
        &self.chosen
    }

    /// Makes the next pass read the kernel instead of trusting its cached copy.
    pub fn forget_mirrors(&mut self) {
        match &mut self.way {
            DatapathHandles::Ebpf(e) => e.forget_mirrors(),
            DatapathHandles::Ipvs(i) => i.forget_mirrors(),
        }
    }

    /// Makes the next pass resync all objects, including unchanged ones.
    pub fn look_again(&mut self) {
        self.host = None;
        match &mut self.way {
            DatapathHandles::Ebpf(e) => e.look_again(),
            DatapathHandles::Ipvs(i) => i.look_again(),
        }
    }

    /// Whether the data path detects changes to its own rules through `is_disturbed`.
    pub fn trusts(&self) -> bool {
        matches!(self.way, DatapathHandles::Ipvs(_))
    }

    /// Whether `is_disturbed` must be polled.
    pub fn watches(&self) -> bool {
        self.trusts() || self.others.polls() || matches!(&self.way, DatapathHandles::Ebpf(e) if e.awaits_traffic())
    }

    /// Whether something that raises no event needs a pass: another program's change to our objects, or the first traffic.
    pub fn is_disturbed(&mut self) -> bool {
        let others = self.others.polls() && self.others.look();
        let ours = match &mut self.way {
            DatapathHandles::Ebpf(e) => e.must_grow(),
            DatapathHandles::Ipvs(i) => i.is_disturbed(),
        };
        ours || others
    }

    /// The flag to set when another program changes its packet filter.
    pub fn others_changed(&self) -> Arc<AtomicBool> {
        self.others.flag()
    }

    /// Handles such a change. Returns whether a pass is needed to update the status.
    pub fn follow_others(&mut self) -> bool {
        self.others.look()
    }

    /// Counters of the data path that are not 0.
    pub fn counters(&mut self) -> Result<BTreeMap<String, u64>, KernelError> {
        match &mut self.way {
            DatapathHandles::Ebpf(e) => e.counters(),
            DatapathHandles::Ipvs(i) => i.counters(),
        }
    }

    /// Removes all of netd's kernel objects.
    pub fn unload(&mut self) -> Result<(), KernelError> {
        self.reserve.sync(&BTreeSet::new())?;
        self.reserve_in_tasks
            .sync(&BTreeSet::new(), &BTreeMap::new(), &mut Vec::new());
        match &mut self.way {
            DatapathHandles::Ebpf(e) => e.unload()?,
            DatapathHandles::Ipvs(i) => i.unload()?,
        }
        self.others.leave()?;
        self.former.give_back(&BTreeMap::new())?;
        Ok(())
    }

    /// Runs one pass. Calls `tell` with this host's addresses before writing anything, so that subscribers learn of an
    /// address change without waiting for the firewall.
    pub fn pass(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &BTreeMap<EndpointId, Endpoint>,
        tell: &dyn Fn(&BTreeSet<IpAddr>),
    ) -> PassOutcome {
        let mut done = PassOutcome::default();
        if let Err(e) = self.try_pass(inputs, intent, facts, endpoints, tell, &mut done) {
            done.problems.push(chain(&e));
        }
        done.locations = match &self.way {
            DatapathHandles::Ebpf(e) => e.locations(intent),
            DatapathHandles::Ipvs(i) => i.locations(),
        };
        done
    }

    fn try_pass(
        &mut self,
        inputs: &DatapathInputs,
        intent: &Arc<Intent>,
        facts: &Arc<Facts>,
        endpoints: &BTreeMap<EndpointId, Endpoint>,
        tell: &dyn Fn(&BTreeSet<IpAddr>),
        done: &mut PassOutcome,
    ) -> Result<(), KernelError> {
        let vtep = inputs.addresses.borrow().source;
        let seen = match &self.host {
            Some((address, seen)) if *address == vtep => seen.clone(),
            _ => self.host.insert((vtep, host::look(&mut self.rtnl, vtep)?)).1.clone(),
        };
        tell(&seen.addresses);
        done.addresses = Some(seen.addresses.clone());
        done.again = self.absence.wait(seen.underlay.is_some(), Instant::now());
        if done.again.is_some() {
            return Ok(());
        }
        let underlay_mtu = match &seen.underlay {
            Some((_, mtu)) => *mtu,
            None => {
                done.problems.push(format!(
                    "no device of this host holds the data-path address {vtep}; hint: set datapath.address or cluster.advertise in netd's configuration to one of this host's: ip address show"
                ));
                1500
            }
        };
        let here = HostFacts {
            me: inputs.me,
            datapath: self.chosen.datapath,
            vtep,
            vxlan_port: intent.settings.data_path_port,
            underlay_mtu,
            uplinks: seen.uplinks.clone(),
            ways: seen.ways.clone(),
            answers: match self.chosen.datapath {
                Datapath::Ipvs => host::answers(&mut self.rtnl, &seen.addresses)?,
                Datapath::Ebpf => BTreeMap::new(),
            },
            direct: false,
            addresses: seen.addresses.clone(),
            devices: seen.devices.clone(),
            ifindex: BTreeMap::new(),
        };
        done.notes.extend(desired::unreached(intent, facts, &here));
        if let Some((name, subnet)) = view::inside(intent, vtep) {
            done.notes.push(format!(
                "this host's address {vtep} lies inside the network {name} ({subnet}), whose addresses are reserved for tasks: members may not reach this host; hint: give this host another address, or move the services of {name} to a new network"
            ));
        }
        let published = self.published.follow(&intent.services);
        let reserved = match inputs.only_add {
            true => self.reserve.sync(&(published | &self.reserve.held())),
            false => self.reserve.sync(published),
        };
        match reserved {
            Ok(n) => done.writes += n,
            Err(e) => done.problems.push(chain(&e)),
        }
        if !inputs.only_add {
            self.leave(done)?;
        }
        let mut world = PassInputs {
            inputs,
            intent,
            facts,
            endpoints,
            seen,
            former: &mut self.former,
            here,
        };
        let passed = match &mut self.way {
            DatapathHandles::Ebpf(e) => e.pass(&mut world, done),
            DatapathHandles::Ipvs(i) => i.pass(&mut world, done),
        };
        // Reserve ports before the task is reported as attached and its command starts.
        let mut tasks: BTreeMap<&Path, BTreeSet<u32>> = BTreeMap::new();
        for (id, e) in endpoints {
            let devices = tasks.entry(&e.netns).or_default();
            devices.extend(done.attached.get(id));
        }
        let problems = &mut done.problems;
        done.writes += self.reserve_in_tasks.sync(self.published.ports(), &tasks, problems);
        let in_chain = match &self.way {
            DatapathHandles::Ebpf(_) => false,
            DatapathHandles::Ipvs(i) => i.is_in_their_chains(),
        };
        let ways = RequiredTraffic {
            // In a shared chain, our own rules already come first.
            devices: (!in_chain).then(|| overlay::names::VETH_PREFIX.to_owned()),
            tunnel: Some((Family::of(vtep), intent.settings.data_path_port)),
        };
        done.writes += self.others.keep(ways)?;
        done.obstacles = self.others.obstacles().to_vec();
        done.notes.extend_from_slice(&done.obstacles);
        passed
    }
}
