//! Keeps the host's rules for the detour, and tells the programs whether they may use it.
//!
//! The programs can neither reassemble fragments nor ask conntrack. They leave a packet that needs either to the host,
//! and these rules send it back to them.
//!
//! A failure is only a warning. The programs then start no detour, and all other traffic is unaffected.
//!
//! # Path of a packet
//!
//! Two kinds of packets take the *detour*: the fragments of a datagram whose first fragment did not arrive first, and a
//! packet at a published port that may be the reply to a flow which the host has masqueraded.
//!
//! 1. The program records the packet's device and MACs in the map `detours`, marks it, and leaves it to the host.
//! 2. The kernel reassembles a fragmented datagram. The table `netd-detour` sees the packet right behind conntrack, and
//!    leaves it with the host if it is the reply to a flow with SNAT.
//! 3. The table copies any other packet to `lo`, and drops the original. The copy passes the host's output chains, and
//!    its TTL is one lower. A datagram is split again, in order, into fragments that are no larger than before.
//! 4. `from_host` restores the packet, and redirects it to the ingress of its device. That hook handles it from the
//!    start, so allow lists, source checks and policy apply as to any packet.
//!
//! A reply makes no entry in `affinity`, so each one takes the detour, whereas a client's flow takes it once. The rules
//! stand at prerouting and again at input, because with `br_netfilter` a bridge's packets have passed prerouting before
//! the program sees them.
//!
//! # What the detour does not cover
//!
//! - While a client's flow has an entry, a masqueraded flow with the same addresses and ports loses its replies to the
//!   service.
//! - The programs see a container's outgoing datagrams only if these enter the host by a device with an address, such
//!   as a bridge. Otherwise they do not expect the replies.
//! - A firewall that drops a packet in the table `raw`, or on its way out through `lo`, also drops it on the detour.
//! - If another program deletes the tables while netd is down, the packets on a detour go to the host.
//! - An IPv6 fragment from a task or the tunnel must have its fragment header first.
//! - Outgoing policy drops a task's fragments that come before their first one. Linux sends none in that order.
//!
//! # Rejected alternatives
//!
//! - `bpf_skb_ct_lookup` needs Linux 5.18, and the BTF of a module.
//! - A program at each device's egress could record the outgoing flows. But every packet would pay for it, and it would
//!   repeat conntrack's work.
//! - Applying the allow list before the detour would drop the replies of every server that is not on the list.
//! - Noting the peers of TCP in `datagram_peers` too would cost every outgoing segment, and would miss the idle
//!   connections that are older than the programs.
//! - Holding fragments in maps would repeat the kernel's limits on memory, time and overlaps.

use std::collections::BTreeMap;

use kernel::{
    Extent,
    bpf::{BpfError, DataPath},
    firewall::{FirewallError, OwnTable, TableWriter},
};
use mesh::{
    Family,
    rules::nft::{NftTable, detour_table},
};
use model::problem::{Explain, Problem};
use netd_agent::host;
use overlay::DesiredOverlay;

use crate::{
    kernel_cache::{Expiry, KernelCache, Recheck, Rechecks},
    outcome::PassOutcome,
};

pub(super) struct DetourRules {
    writers: [(Family, TableWriter); 2],
    /// Whether the tables exist.
    tables: KernelCache<bool>,
    /// Set if the last write has failed.
    failure: Option<FailedWrite>,
    /// When that write is repeated. A kernel that lacks a module would refuse it in every pass.
    retry: Expiry,
}

struct FailedWrite {
    is_wanted: bool,
    extent: Extent,
    problem: Problem,
}

impl DetourRules {
    pub(super) fn new(rechecks: &Rechecks) -> Self {
        DetourRules {
            writers: [Family::V4, Family::V6].map(|family| (family, TableWriter::new(OwnTable::Detour(family)))),
            tables: rechecks.new_cache(&[Recheck::Resync]),
            failure: None,
            retry: rechecks.new_expiry(&[Recheck::Resync]),
        }
    }

    /// Writes or removes the rules. The programs use them only while they exist.
    pub(super) fn apply(
        &mut self,
        datapath: &mut DataPath,
        desired: &DesiredOverlay,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<(), BpfError> {
        // Like the packet filter, the rules turn conntrack on, which a node without networks does not need.
        let is_wanted = !desired.networks.is_empty();
        match (is_wanted, extent) {
            (true, _) => {}
            // Stop the programs before their rules go.
            (false, Extent::All) => outcome.writes += set_ready(datapath, false)?,
            (false, Extent::Additions) => return Ok(()),
        }

        self.ensure_tables(is_wanted, extent, outcome);
        outcome.writes += set_ready(datapath, is_wanted && self.failure.is_none())?;
        Ok(())
    }

    /// Writes the tables, unless the kernel has them or has just refused the same write. A failure goes to `outcome`.
    fn ensure_tables(&mut self, is_wanted: bool, extent: Extent, outcome: &mut PassOutcome) {
        let is_retry_due = self.retry.take_due();
        self.failure
            .take_if(|failed| is_retry_due || failed.is_wanted != is_wanted || failed.extent != extent);

        if self.failure.is_none() {
            let write = |is_wanted: &bool| write_tables(&mut self.writers, *is_wanted, extent);
            match self.tables.ensure(is_wanted, extent, write) {
                Ok(writes) => outcome.writes += writes,
                Err(error) => {
                    let problem = describe_failure(&error, is_wanted);
                    self.failure = Some(FailedWrite {
                        is_wanted,
                        extent,
                        problem,
                    });
                }
            }
        }

        if let Some(failed) = &self.failure {
            outcome.lasting_problems.push(failed.problem.clone());
        }
    }
}

/// Returns the number of writes.
///
/// If the kernel refuses the table for IPv6, the one for IPv4 stays. The programs then start no detour in either family.
fn write_tables(writers: &mut [(Family, TableWriter)], is_wanted: bool, extent: Extent) -> Result<u64, FirewallError> {
    let mut writes = 0;
    for (family, writer) in writers {
        let table = if is_wanted && (*family == Family::V4 || host::has_ipv6()) {
            detour_table(*family)
        } else {
            NftTable::default()
        };
        writes += u64::from(writer.write(table, extent)?);
    }
    Ok(writes)
}

/// Returns the number of writes.
fn set_ready(datapath: &mut DataPath, is_ready: bool) -> Result<u64, BpfError> {
    let cells = BTreeMap::from([(0, u32::from(is_ready))]);
    Ok(datapath.detour_ready.sync(&cells)?.writes())
}

fn describe_failure(error: &FirewallError, is_wanted: bool) -> Problem {
    let consequence = if is_wanted {
        "this node loses fragments that arrive out of order, and the replies of flows that it masquerades as a \
         published port"
    } else {
        "cannot remove the unused tables netd-detour"
    };
    error.explain().context(consequence).into_warning()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn a_refused_table_is_a_warning_until_a_resync_writes_it() {
        let test = || {
            // No other program may change a table with an owner, which lasts as long as that process.
            let mut nft = Command::new("/usr/sbin/nft");
            let mut owner = nft
                .arg("-i")
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let commands = b"add table ip netd-detour { flags owner; }\nlist tables\n";
            owner.stdin.as_mut().unwrap().write_all(commands).unwrap();
            let mut lines = BufReader::new(owner.stdout.as_mut().unwrap()).lines();
            assert!(lines.any(|line| line.unwrap().starts_with("table ip netd-detour")));

            let rechecks = Rechecks::default();
            let mut rules = DetourRules::new(&rechecks);
            let mut run_pass = || {
                let mut outcome = PassOutcome::default();
                rules.ensure_tables(true, Extent::All, &mut outcome);
                outcome
            };
            let problems = run_pass().lasting_problems;
            assert!(
                matches!(&problems[..], [problem] if !problem.is_error()),
                "{problems:?}"
            );

            drop(owner.stdin.take());
            owner.wait().unwrap();
            assert_eq!(run_pass().lasting_problems, problems, "only a resync tries again");

            rechecks.request(Recheck::Resync);
            let outcome = run_pass();
            assert_eq!(outcome.lasting_problems, []);
            assert!(outcome.writes > 0);
            assert_eq!(run_pass().writes, 0);
        };
        kernel::netns::run_in_new(test).unwrap();
    }
}
