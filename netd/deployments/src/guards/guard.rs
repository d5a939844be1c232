//! The kinds of guards, and their names in messages.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;
use model::{
    Name,
    api::GuardOwner,
    https::RouteKey,
    spec::{Egress, PolicyMode},
};
use policy::{Rule, coverage::Direction};

use crate::guards::{
    allow_list::{self, AllowList},
    ports::Place,
};

/// One way in which a state of the cluster is narrower than another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Guard {
    /// These ports are not published.
    ClosedPort(Place),
    /// The ports answer only at `bound`. In the other state they answer at `opened`.
    BoundPort {
        bound: Place,
        opened: Place,
    },
    /// Only these clients reach the published ports and the routes.
    AllowList(AllowList),
    /// The same, for one route that another service serves in the other state.
    RouteAllowList {
        route: RouteKey,
        list: AllowList,
    },
    /// Nobody serves this route.
    ClosedRoute(RouteKey),
    /// The route asks for the passwords in `secret`. With `is_replaced`, the other state asks for different ones.
    Password {
        route: RouteKey,
        secret: String,
        is_replaced: bool,
    },
    Mode(Direction, PolicyMode),
    /// Policy does not have this rule.
    AbsentRule(Rule),
    /// The service lacks this label, by which a rule of policy would select it.
    AbsentLabel(String),
    Egress(Egress),
    /// The tasks do not reach this address, which `--allow-link-local` would open.
    ClosedLinkLocal(IpAddr),
    /// The option with this name is off.
    DisabledOption(&'static str),
    /// A proxy in this range may not name its clients.
    UntrustedProxy(IpNet),
}

impl Guard {
    /// The HTTPS route that the guard concerns, if it concerns just one.
    pub fn route(&self) -> Option<&RouteKey> {
        match self {
            Guard::RouteAllowList { route, .. } | Guard::ClosedRoute(route) | Guard::Password { route, .. } => {
                Some(route)
            }
            _ => None,
        }
    }
}

/// A guard that one state has, and the next one lacks. It displays as a noun, such as "the allow list of web".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostGuard {
    pub guard: Guard,
    /// The object that had the guard.
    pub owner: GuardOwner,
    /// The other service that gets the guarded traffic in the next state, if a port or a route passes on.
    pub successor: Option<Name>,
    /// Whether the guarded route remains, and a more specific one takes only a part of its requests.
    pub is_partial: bool,
}

impl LostGuard {
    pub(crate) fn new(owner: GuardOwner, guard: Guard) -> LostGuard {
        LostGuard {
            guard,
            owner,
            successor: None,
            is_partial: false,
        }
    }

    pub(crate) fn of_service(name: &Name, guard: Guard) -> LostGuard {
        LostGuard::new(GuardOwner::Service(name.clone()), guard)
    }

    /// The owner, if that is a service.
    pub fn service(&self) -> Option<&Name> {
        match &self.owner {
            GuardOwner::Service(name) => Some(name),
            _ => None,
        }
    }
}

impl fmt::Display for LostGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match &self.owner {
            GuardOwner::Service(name) => name.to_string(),
            GuardOwner::Network(name) => format!("the network {name}"),
            GuardOwner::Rule(_) | GuardOwner::Setting(_) => "the cluster".to_owned(),
        };
        match &self.guard {
            Guard::ClosedPort(place) => write!(f, "the closing of port {place} of {owner}"),
            Guard::BoundPort { bound, .. } => write!(f, "the binding of {owner} to {bound}"),
            Guard::AllowList(list) => write!(f, "the allow list of {owner} ({})", allow_list::summarize(list)),
            Guard::RouteAllowList { route, list } => {
                let list = allow_list::summarize(list);
                write!(f, "the allow list of {owner} ({list}) at https://{route}")
            }
            Guard::ClosedRoute(route) => write!(f, "the removal of https://{route} from {owner}"),
            Guard::Password { route, secret, .. } => write!(f, "the password of https://{route} (secret {secret})"),
            Guard::Mode(direction, mode) => write!(f, "the mode {} {mode} of {owner}", direction.flag()),
            Guard::AbsentRule(rule) => write!(f, "the removal of the rule \"{rule}\""),
            Guard::AbsentLabel(label) => write!(f, "the removal of {owner} from the rules for label:{label}"),
            Guard::Egress(egress) => write!(f, "the option --egress {egress} of {owner}"),
            Guard::ClosedLinkLocal(address) => write!(f, "the closing of {address} to {owner}"),
            Guard::DisabledOption(option) => write!(f, "the removal of the option {option} from {owner}"),
            Guard::UntrustedProxy(range) => write!(f, "the removal of {range} from trusted-proxies"),
        }
    }
}
