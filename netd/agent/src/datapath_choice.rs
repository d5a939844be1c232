//! Chooses the node's data path, and remembers it across restarts.
//!
//! The *data path* is the kernel mechanism that balances and forwards packets: IPVS or eBPF. The mode `auto`
//! prefers IPVS if the kernel supports it.

use std::path::{Path, PathBuf};

use kernel::{
    fabric,
    ipvs::{self, Abilities},
};
use model::{
    problem::{Explain, Problem},
    row::Datapath,
};
use netd_config::Mode;

use crate::datapath::ChosenDatapath;

/// The kernel's capabilities for the chosen data path.
pub enum DatapathSupport {
    Ebpf,
    Ipvs(Abilities),
}

/// The existing state that influences the choice.
#[derive(Debug, Clone, Copy)]
pub struct DatapathLeftovers {
    /// The previous data path.
    pub last: Datapath,
    /// Number of endpoints whose namespaces still exist.
    pub endpoints: usize,
    /// Nothing may be removed, because this manager is locked.
    pub only_add: bool,
}

impl ChosenDatapath {
    /// Chooses from the settings and the kernel's capabilities. If IPVS is required but unsupported, the error names
    /// what the kernel lacks.
    pub fn new(mode: Mode, leftovers: DatapathLeftovers) -> Result<(ChosenDatapath, DatapathSupport), Problem> {
        Self::choose(mode, leftovers, probe_ipvs)
    }

    fn choose(
        mode: Mode,
        leftovers: DatapathLeftovers,
        probe: impl Fn() -> Result<Abilities, Problem>,
    ) -> Result<(ChosenDatapath, DatapathSupport), Problem> {
        let (chosen, support) = Self::for_mode(mode, leftovers, &probe)?;
        if !leftovers.only_add || chosen.datapath == leftovers.last {
            return Ok((chosen, support));
        }

        // A switch would remove the old data path's objects, so a locked manager stays with it.
        let why = format!(
            "this manager is locked and changes nothing ({}); try: netctl cluster unlock",
            chosen.why
        );
        match leftovers.last {
            Datapath::Ebpf => Ok(Self::ebpf(why)),
            Datapath::Ipvs => match probe() {
                Ok(abilities) => Ok(Self::ipvs(why, abilities)),
                // The kernel has lost IPVS since the last run.
                Err(_) => Ok((chosen, support)),
            },
        }
    }

    fn for_mode(
        mode: Mode,
        leftovers: DatapathLeftovers,
        probe: impl Fn() -> Result<Abilities, Problem>,
    ) -> Result<(ChosenDatapath, DatapathSupport), Problem> {
        let explain =
            |mode: &str, abilities: &Abilities| format!("datapath.mode is {mode}, and the kernel has {abilities}");
        match mode {
            Mode::Ebpf => Ok(Self::ebpf("datapath.mode is ebpf".to_owned())),
            Mode::Ipvs => probe().map(|abilities| Self::ipvs(explain("ipvs", &abilities), abilities)),
            Mode::Auto => Ok(match probe() {
                // Do not cut running connections just because an upgrade or a new module enabled IPVS.
                Ok(abilities) if leftovers.last == Datapath::Ebpf && leftovers.endpoints > 0 => Self::ebpf(format!(
                    "datapath.mode is auto, and this node used eBPF when its {} endpoints came, so it stays with it although the kernel has {abilities}; hint: restart netd when no task is left: netctl node drain NODE",
                    leftovers.endpoints
                )),
                Ok(abilities) => Self::ipvs(explain("auto", &abilities), abilities),
                Err(why) => Self::ebpf(format!("datapath.mode is auto, and IPVS is not available: {why}")),
            }),
        }
    }

    fn ebpf(why: String) -> (ChosenDatapath, DatapathSupport) {
        let datapath = Datapath::Ebpf;
        (ChosenDatapath { datapath, why }, DatapathSupport::Ebpf)
    }

    fn ipvs(why: String, abilities: Abilities) -> (ChosenDatapath, DatapathSupport) {
        let datapath = Datapath::Ipvs;
        (ChosenDatapath { datapath, why }, DatapathSupport::Ipvs(abilities))
    }
}

/// Checks early, without writing, that the kernel supports the configured mode. The error names what it lacks.
pub fn check_mode(mode: Mode) -> Result<(), Problem> {
    match mode {
        Mode::Ipvs => probe_ipvs().map(drop),
        Mode::Auto | Mode::Ebpf => Ok(()),
    }
}

/// Records the data path on disk, so that a switch can clean up the previous one.
///
/// The file holds one name, such as `ipvs`, or `ipvs after ebpf` during a switch.
pub struct LastDatapath {
    file: PathBuf,
    last: Datapath,
    /// The previous data path, until it is fully removed.
    leaving: Option<Datapath>,
}

impl LastDatapath {
    /// Reads the record. A missing file means eBPF, the only data path of releases that do not write it.
    pub fn open(state_dir: &Path) -> LastDatapath {
        let file = state_dir.join("datapath");
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let mut words = text.split_whitespace();
        let last = words.next().and_then(parse_name).unwrap_or(Datapath::Ebpf);
        let leaving = words.nth(1).and_then(parse_name).filter(|old| *old != last);
        LastDatapath { file, last, leaving }
    }

    pub fn last(&self) -> Datapath {
        self.last
    }

    /// The data path that still needs cleanup.
    pub fn leaving(&self) -> Option<Datapath> {
        self.leaving
    }

    /// Records that `current` is in use. Call this before creating anything in the kernel.
    pub fn begin_switch(&mut self, current: Datapath) -> Result<(), LastDatapathError> {
        if current == self.last {
            return Ok(());
        }
        self.write(current, Some(self.last))
    }

    /// Records that the previous data path is fully removed.
    pub fn finish_switch(&mut self) -> Result<(), LastDatapathError> {
        self.write(self.last, None)
    }

    fn write(&mut self, current: Datapath, leaving: Option<Datapath>) -> Result<(), LastDatapathError> {
        let text = match leaving {
            None => format!("{}\n", config_name(current)),
            Some(old) => format!("{} after {}\n", config_name(current), config_name(old)),
        };
        netd_config::write_atomic(&self.file, text.as_bytes(), 0o600)
            .map_err(|e| LastDatapathError(self.file.clone(), e))?;
        self.last = current;
        self.leaving = leaving;
        Ok(())
    }
}

/// The spelling used in the configuration.
pub fn config_name(datapath: Datapath) -> &'static str {
    match datapath {
        Datapath::Ebpf => "ebpf",
        Datapath::Ipvs => "ipvs",
    }
}

fn parse_name(text: &str) -> Option<Datapath> {
    [Datapath::Ebpf, Datapath::Ipvs]
        .into_iter()
        .find(|datapath| config_name(*datapath) == text)
}

/// Probes the kernel's IPVS capabilities. The error says why this data path is unavailable.
fn probe_ipvs() -> Result<Abilities, Problem> {
    kernel::rights::check().map_err(|denial| denial.explain())?;
    let support = ipvs::probe().map_err(|e| match e {
        // The refusal of netlink would add nothing.
        ipvs::IpvsError::Missing(_) => Problem::new(e.to_string(), e.remedy().unwrap_or_default()),
        _ => e.explain(),
    })?;
    let lacks = fabric::missing_for_routed_overlay().map_err(|e| e.explain())?;
    match lacks.first() {
        None => Ok(support),
        Some(lack) => Err(lack.to_problem()),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{path} cannot be written", path = .0.display())]
pub struct LastDatapathError(PathBuf, #[source] std::io::Error);

impl Explain for LastDatapathError {
    fn remedy(&self) -> Option<String> {
        Some("df -h".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn abilities() -> Abilities {
        Abilities {
            version: (1, 2, 1),
            schedulers: [mesh::ipvs::Scheduler::Mh, mesh::ipvs::Scheduler::Rr].into(),
            ipv6: true,
        }
    }

    fn before(last: Datapath, endpoints: usize) -> DatapathLeftovers {
        DatapathLeftovers {
            last,
            endpoints,
            only_add: false,
        }
    }

    fn none() -> Result<Abilities, Problem> {
        Err(Problem::new("this kernel has no IPVS", "modprobe ip_vs"))
    }

    #[test]
    fn the_mode_and_the_kernel_decide() {
        let fresh = before(Datapath::Ebpf, 0);
        let (chosen, _) = ChosenDatapath::choose(Mode::Ebpf, fresh, || panic!("nobody asks")).unwrap();
        assert_eq!(chosen.datapath, Datapath::Ebpf);
        for (mode, word) in [(Mode::Ipvs, "ipvs"), (Mode::Auto, "auto")] {
            let (chosen, _) = ChosenDatapath::choose(mode, fresh, || Ok(abilities())).unwrap();
            assert_eq!(chosen.datapath, Datapath::Ipvs);
            let said = chosen.why.contains(&format!("mode is {word}")) && chosen.why.contains("mh");
            assert!(said, "{}", chosen.why);
        }
        assert!(ChosenDatapath::choose(Mode::Ipvs, fresh, none).is_err_and(|e| e.to_string().contains("modprobe")));
        let (chosen, _) = ChosenDatapath::choose(Mode::Auto, fresh, none).unwrap();
        assert_eq!(chosen.datapath, Datapath::Ebpf);
        assert!(chosen.why.contains("this kernel has no IPVS"), "{}", chosen.why);
    }

    #[test]
    fn nobody_is_cut_who_did_not_ask_for_it() {
        let of = |mode, before| ChosenDatapath::choose(mode, before, || Ok(abilities())).unwrap().0;
        let chosen = of(Mode::Auto, before(Datapath::Ebpf, 3));
        assert_eq!(chosen.datapath, Datapath::Ebpf);
        assert!(
            chosen.why.contains("3 endpoints") && chosen.why.contains("node drain"),
            "{}",
            chosen.why
        );
        assert_eq!(of(Mode::Auto, before(Datapath::Ipvs, 3)).datapath, Datapath::Ipvs);
        // An explicit mode always wins.
        assert_eq!(of(Mode::Ipvs, before(Datapath::Ebpf, 3)).datapath, Datapath::Ipvs);
        assert_eq!(of(Mode::Ebpf, before(Datapath::Ipvs, 3)).datapath, Datapath::Ebpf);
        // The kernel has no IPVS any more: there is no choice.
        let (chosen, _) = ChosenDatapath::choose(Mode::Auto, before(Datapath::Ipvs, 3), none).unwrap();
        assert_eq!(chosen.datapath, Datapath::Ebpf);
    }

    #[test]
    fn a_locked_manager_stays_with_what_it_had() {
        for (mode, last) in [(Mode::Ipvs, Datapath::Ebpf), (Mode::Ebpf, Datapath::Ipvs)] {
            let locked = DatapathLeftovers {
                last,
                endpoints: 0,
                only_add: true,
            };
            let (chosen, _) = ChosenDatapath::choose(mode, locked, || Ok(abilities())).unwrap();
            assert_eq!(chosen.datapath, last);
            assert!(chosen.why.contains("cluster unlock"), "{}", chosen.why);
        }
    }

    #[test]
    fn the_last_data_path_is_remembered_until_nothing_of_it_is_left() {
        let dir = std::env::temp_dir().join(format!("netd-datapath-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let seen = || {
            let record = LastDatapath::open(&dir);
            (record.last(), record.leaving())
        };
        let mut record = LastDatapath::open(&dir);
        assert_eq!(
            seen(),
            (Datapath::Ebpf, None),
            "what every node had before there was a choice"
        );
        record.begin_switch(Datapath::Ebpf).unwrap();
        assert_eq!(seen(), (Datapath::Ebpf, None));
        record.begin_switch(Datapath::Ipvs).unwrap();
        // If netd is killed here, the next start finishes the switch or reverts it.
        assert_eq!(seen(), (Datapath::Ipvs, Some(Datapath::Ebpf)));
        record.begin_switch(Datapath::Ipvs).unwrap();
        assert_eq!(seen(), (Datapath::Ipvs, Some(Datapath::Ebpf)));
        record.begin_switch(Datapath::Ebpf).unwrap();
        assert_eq!(seen(), (Datapath::Ebpf, Some(Datapath::Ipvs)));
        record.finish_switch().unwrap();
        assert_eq!(seen(), (Datapath::Ebpf, None));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
