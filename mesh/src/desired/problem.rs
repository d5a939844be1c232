//! What a plan had to leave out, and how that is worded for the operator.

use model::{
    Mac, Vni,
    problem::{Problem, Subject},
};

use super::BackendId;

/// Something that a plan had to leave out. The rest stays valid; the daemon reports the problem and plans again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum MeshProblem {
    /// A backend cannot get traffic, for the given reason.
    Unreachable(BackendId, &'static str),
    /// Two backends bear one MAC on one network.
    DuplicateMac(BackendId, BackendId, Mac, Vni),
    /// Two services claim one address and port.
    Taken(u32, String, u32),
    /// The packet filter cannot match SCTP ports.
    NoSctpMatch(u32, u16),
    /// A port or VIP cannot be marked.
    NoMark(u32, String, u32),
    /// A map is full.
    Full {
        map: &'static str,
        /// Its capacity in entries.
        size: u32,
        /// The entry that did not fit.
        what: String,
    },
    /// A Maglev row is shorter than its number of backends requires.
    ShortRow {
        service: u32,
        /// Cells it should have.
        wanted: u32,
        /// Cells it has.
        got: u32,
    },
}

impl MeshProblem {
    /// Words the problem. `owner_of` returns the service, or the endpoint with port mappings, that has an index.
    pub fn to_problem(&self, owner_of: impl Fn(u32) -> Subject) -> Problem {
        let describe_owner = |index: u32| match owner_of(index) {
            Subject::Service { name } => format!("service {name}"),
            Subject::Endpoint { id } => format!("endpoint {id}"),
            _ => format!("service #{index}"),
        };

        match self {
            MeshProblem::Unreachable(backend, why) => Problem::new(
                format!("backend {backend} is left out: {why}"),
                format!("netctl endpoint inspect {}", backend.endpoint),
            )
            .about(subject_of_backend(backend)),
            MeshProblem::DuplicateMac(backend, other, mac, vni) => Problem::new(
                format!("backend {backend} is left out: {other} has the same MAC {mac} on network {vni}"),
                format!("attach it again after: netctl endpoint rm {}", backend.endpoint),
            )
            .about(subject_of_backend(backend)),
            MeshProblem::Taken(index, what, holder) => Problem::new(
                format!(
                    "{} does not get {what}: {} has it",
                    describe_owner(*index),
                    describe_owner(*holder)
                ),
                withdrawal_command(&owner_of(*index)),
            )
            .about(owner_of(*index)),
            MeshProblem::NoSctpMatch(index, port) => Problem::new(
                format!(
                    "port {port}/sctp of {} does not answer on this node: its packet filter, iptables, has no match for sctp",
                    describe_owner(*index)
                ),
                "it is CONFIG_NETFILTER_XT_MATCH_SCTP, and nf_tables needs none: modprobe xt_sctp",
            )
            .about(owner_of(*index)),
            MeshProblem::NoMark(index, what, mark) => Problem::new(
                format!(
                    "{what} of {} is left out: {mark} is not a valid mark index",
                    describe_owner(*index)
                ),
                format!("publish it again after: {}", withdrawal_command(&owner_of(*index))),
            )
            .about(owner_of(*index)),
            MeshProblem::Full { map, size, what } => Problem::new(
                format!("{what} is left out: map `{map}` is full ({size} entries)"),
                "give this node more memory, or use fewer services, published ports or tasks in this cluster",
            ),
            MeshProblem::ShortRow { service, wanted, got } => Problem::new(
                format!(
                    "{} is balanced less evenly: its row has {got} cells of {wanted}, map `lut` is nearly full",
                    describe_owner(*service)
                ),
                "raise datapath.lookup_cells in netd's configuration, or use --lb rr, which needs one cell for each task",
            )
            .about(owner_of(*service)),
        }
    }
}

fn subject_of_backend(backend: &BackendId) -> Subject {
    Subject::Endpoint {
        id: backend.endpoint.clone(),
    }
}

/// Returns the command that takes a published port away from its owner.
fn withdrawal_command(owner: &Subject) -> String {
    match owner {
        Subject::Service { name } => format!("netctl service unpublish {name} PORT"),
        Subject::Endpoint { id } => format!("netctl endpoint rm {id}"),
        _ => "netctl service unpublish NAME PORT".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_names_the_owners_of_indices() {
        let web = Subject::Service {
            name: "web".parse().unwrap(),
        };
        let owner_of = |index| match index {
            7 => web.clone(),
            12 => Subject::Endpoint {
                id: "box".parse().unwrap(),
            },
            _ => Subject::Other,
        };

        let taken = MeshProblem::Taken(7, ":80".into(), 12).to_problem(owner_of);
        assert_eq!(
            taken.to_string(),
            "service web does not get :80: endpoint box has it; try: netctl service unpublish web PORT"
        );
        assert_eq!(taken.subject, web);

        let of_removed = MeshProblem::Taken(8, ":80".into(), 7).to_problem(owner_of);
        assert_eq!(of_removed.message, "service #8 does not get :80: service web has it");
    }
}
