//! The check `safety`: the parts of `netctl setup` that no setting replaces.
//!
//! A cluster can work with one manager, and a node without Docker's live-restore or netd's Docker socket. So this check
//! only ever warns.

use model::api::{EngineSettings, Finding};
use netd_util::shell::quote_words;

use crate::check::Check;

/// The fewest managers that survive the loss of one.
pub const SAFE_MANAGERS: usize = 3;
/// Where netd-docker-api listens by default.
pub const DOCKER_SOCKET: &str = "/run/netd/docker.sock";

/// Warns if the cluster has too few managers, and enough workers to change that. `promotable` are the names of those.
pub fn judge_managers(managers: usize, promotable: &[String]) -> Finding {
    let missing = SAFE_MANAGERS.saturating_sub(managers);
    match promotable.get(..missing) {
        Some([]) => Check::SAFETY.ok("the cluster survives the loss of a manager"),
        Some(workers) => Check::SAFETY.warning(
            format!("the cluster has fewer than {SAFE_MANAGERS} managers, so the loss of one stops all changes"),
            format!("netctl node promote {}", quote_words(workers)),
        ),
        None => Check::SAFETY.ok(format!("too few nodes can be managers to make {SAFE_MANAGERS}")),
    }
}

/// Warns if a node with Docker lacks live-restore, or the socket [`DOCKER_SOCKET`].
pub fn judge_engine(engine: EngineSettings, has_socket: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !engine.has_live_restore && !engine.is_in_swarm {
        findings.push(Check::SAFETY.warning(
            "Docker's live-restore is off, so a restart of dockerd stops this node's tasks",
            "netd-run setup-docker --live-restore",
        ));
    }
    if !has_socket {
        findings.push(Check::SAFETY.warning(
            format!("{DOCKER_SOCKET} is missing, so Docker's clients cannot manage the cluster here"),
            "systemctl enable --now netd-docker-driver netd-docker-api",
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use model::api::DoctorVerdict;

    use super::*;

    /// Returns the commands of all warnings, and checks that nothing fails.
    fn commands(findings: &[Finding]) -> Vec<&str> {
        assert!(findings.iter().all(|finding| finding.verdict != DoctorVerdict::Failed));
        let lines = findings.iter().flat_map(|finding| finding.fix.lines());
        lines.filter(|line| model::hint::is_command(line)).collect()
    }

    #[test]
    fn promotions_are_suggested_only_if_they_make_three_managers() {
        for (managers, workers, expected) in [
            (1, "n2", None),
            (1, "n2 n3 n4", Some("netctl node promote n2 n3")),
            (2, "n3", Some("netctl node promote n3")),
            (3, "n4", None),
        ] {
            let promotable = Vec::from_iter(workers.split(' ').map(str::to_owned));
            let finding = judge_managers(managers, &promotable);
            assert_eq!(commands(&[finding]), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_swarms_node_is_not_asked_for_live_restore() {
        for (has_live_restore, is_in_swarm, has_socket, expected) in [
            (true, false, true, None),
            (false, true, true, None),
            (false, false, true, Some("netd-run setup-docker --live-restore")),
            (
                true,
                false,
                false,
                Some("systemctl enable --now netd-docker-driver netd-docker-api"),
            ),
        ] {
            let engine = EngineSettings {
                has_live_restore,
                is_in_swarm,
            };
            assert_eq!(commands(&judge_engine(engine, has_socket)), Vec::from_iter(expected));
        }
    }
}
