//! A difference between the model and a real cluster.

use std::fmt;

use crate::plan::probes::{Case, client_service, server_service};
use crate::spec::{Family, Model, Probe, Protocol, ServiceId};

#[derive(Debug, Clone)]
pub(super) struct Mismatch {
    pub(super) symptom: Symptom,
    /// The rule of the model that is broken.
    pub(super) rule: &'static str,
    pub(super) subject: Subject,
    /// What was asked, what the model expects, and what happened.
    pub(super) details: [String; 3],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Symptom {
    NotHeard,
    HeardWithoutReply,
    /// A server has heard what the model keeps from it.
    Leak,
    HeardTwice,
    WrongPort,
    WrongSource,
    WrongAddresses,
    /// A packet passed during a change, although the cluster forbids it before and after.
    LeakDuringChange,
    /// A packet passed after the command that forbids it had ended, and no exit code excuses that.
    LeakAfterCommand,
    /// A new task has the rights of a removed one.
    InheritedRights,
    BrokenFlow,
    WrongTunnel,
    TraceDisagrees,
    PolicyCheckDisagrees,
    /// A command has failed, or `status` has not become clean.
    NotAtRest,
}

/// What a probe is about, without the addresses that differ between runs. Shrinking repeats the probes with the same
/// subject.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Subject {
    pub(super) client: Option<ServiceId>,
    pub(super) server: Option<ServiceId>,
    /// `None` for lookups and multicast.
    pub(super) port: Option<(Protocol, u16)>,
    pub(super) family: Option<Family>,
}

impl Subject {
    pub(super) fn of(model: &Model, probe: &Probe) -> Subject {
        let (port, family) = match probe {
            Probe::Connection(connection) => (Some((connection.protocol, connection.to.port())), connection.family()),
            Probe::Lookup(lookup) => (None, lookup.family),
            Probe::Multicast(multicast) => (None, Family::of(multicast.to)),
        };
        Subject {
            client: client_service(probe),
            server: server_service(model, probe),
            port,
            family: Some(family),
        }
    }
}

impl Mismatch {
    pub(super) fn of_case(model: &Model, case: &Case, symptom: Symptom, observed: &dyn fmt::Display) -> Mismatch {
        let subject = Subject::of(model, &case.probe);
        let server = subject.server.map(|server| format!(" ({server})")).unwrap_or_default();
        Mismatch {
            symptom,
            rule: case.prediction.rule,
            subject,
            details: [
                format!("{}{server}", case.probe),
                case.prediction.outcome.to_string(),
                observed.to_string(),
            ],
        }
    }

    pub(super) fn not_at_rest(error: &anyhow::Error) -> Mismatch {
        Mismatch {
            symptom: Symptom::NotAtRest,
            rule: "netd accepts a valid cluster, and its status is clean",
            subject: Subject::default(),
            details: [
                "the commands".to_owned(),
                "they succeed, and the cluster comes to rest".to_owned(),
                format!("{error:#}"),
            ],
        }
    }

    /// Mismatches of one kind probably have one cause.
    pub(super) fn kind(&self) -> String {
        format!("{:?}, against \"{}\"", self.symptom, self.rule)
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [asked, expected, observed] = &self.details;
        write!(f, "  {asked}\n    expected: {expected}\n    observed: {observed}")
    }
}
