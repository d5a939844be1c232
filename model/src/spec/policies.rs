//! The policies of moves and restarts whose default depends on the service.

use serde::{Deserialize, Serialize};

use super::{Mount, MountKind, Order, ServiceSpec};

crate::value_set::value_set! {
    /// Whose rules a service follows where Swarm's differ from netd's: in names, moves, restarts and ended containers.
    pub enum Behaviour {
        /// The rules of `netctl service create`.
        Netd,
        /// The rules of Docker's API and of stack files.
        Swarm,
    }
}

crate::value_set::value_set! {
    /// What a task does while the node with its local volume cannot run it.
    pub enum VolumePolicy {
        /// It goes on with another node's volume of that name, as on Swarm.
        Move,
        /// It waits for that node.
        Stay,
    }
}

/// What happens to a task that must leave its node while no other node can take it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Unplaced {
    /// It runs on until a node can take it.
    Keep,
    /// It stops.
    Stop,
}

/// What the restart policy's limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RestartScope {
    /// After `max_attempts` the slot moves to another node.
    Node,
    /// After `max_attempts` the slot stays down. With the condition `none`, so does one whose task was interrupted.
    Slot,
}

/// How the delay between restarts develops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RestartBackoff {
    /// It doubles up to 30 s while tasks end within 10 s.
    Double,
    /// It stays the same.
    Constant,
}

/// The policies in effect: a service's fields of these names, or their defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Policies {
    pub behaviour: Behaviour,
    pub move_order: Order,
    pub unplaced: Unplaced,
    pub restart_scope: RestartScope,
    pub restart_backoff: RestartBackoff,
}

impl ServiceSpec {
    /// The field `behaviour`, or its default.
    pub fn behaviour(&self) -> Behaviour {
        self.behaviour.unwrap_or_else(|| self.inferred_behaviour())
    }

    /// The behaviour of a record or request that names none. A stored service of Docker's API or of a stack file may
    /// be marked only by these two flags, and each of them has an image.
    pub fn inferred_behaviour(&self) -> Behaviour {
        if self.ports_optional && self.monitor_overlaps && self.run().image.is_some() {
            Behaviour::Swarm
        } else {
            Behaviour::Netd
        }
    }

    /// Whether it behaves as on Swarm.
    pub fn follows_swarm(&self) -> bool {
        self.behaviour() == Behaviour::Swarm
    }

    /// The policies in effect: those that are set, else Swarm's or netctl's.
    pub fn policies(&self) -> Policies {
        let defaults = match self.follows_swarm() {
            true => Policies {
                behaviour: Behaviour::Swarm,
                move_order: self.update.order,
                unplaced: Unplaced::Stop,
                restart_scope: RestartScope::Slot,
                restart_backoff: RestartBackoff::Constant,
            },
            false => Policies {
                behaviour: Behaviour::Netd,
                move_order: match self.writes_data() || self.has_fixed_ips() {
                    true => self.update.order,
                    false => Order::StartFirst,
                },
                unplaced: Unplaced::Keep,
                restart_scope: RestartScope::Node,
                restart_backoff: RestartBackoff::Double,
            },
        };
        Policies {
            behaviour: defaults.behaviour,
            move_order: match self.job {
                Some(_) => Order::StopFirst,
                None if self.stop_when_cut_off_ms.is_some() => Order::StopFirst,
                None => self.move_order.unwrap_or(defaults.move_order),
            },
            unplaced: self.unplaced.unwrap_or(defaults.unplaced),
            restart_scope: self.restart_scope.unwrap_or(defaults.restart_scope),
            restart_backoff: self.restart_backoff.unwrap_or(defaults.restart_backoff),
        }
    }

    /// Whether a task can write to a folder that another task may have too.
    fn writes_data(&self) -> bool {
        let shared = |mount: &Mount| mount.kind != MountKind::Tmpfs && !mount.source.is_empty();
        self.run().mounts.iter().any(|mount| shared(mount) && !mount.read_only)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_and_a_service_from_docker_move_in_the_order_of_their_updates() {
        use Order::{StartFirst, StopFirst};
        let docker = r#""behaviour":"swarm""#;
        let mount = |fields| format!(r#""run":{{"mounts":[{{"target":"/d",{fields}}}]}}"#);
        let volume = mount(r#""source":"data""#);
        let start_first = r#""update":{"order":"start-first"}"#;
        for (fields, order) in [
            (String::new(), StartFirst),
            (r#""move_order":"stop-first""#.into(), StopFirst),
            (r#""job":{}"#.into(), StopFirst),
            (docker.into(), StopFirst),
            (format!("{docker},{start_first}"), StartFirst),
            (volume.clone(), StopFirst),
            (format!("{volume},{start_first}"), StartFirst),
            (format!(r#"{volume},"move_order":"start-first""#), StartFirst),
            (mount(r#""type":"bind","source":"/d""#), StopFirst),
            (mount(r#""type":"bind","source":"/d","read_only":true"#), StartFirst),
            (mount(r#""type":"volume""#), StartFirst),
            (mount(r#""type":"tmpfs""#), StartFirst),
        ] {
            let spec: ServiceSpec = serde_json::from_str(&format!("{{{fields}}}")).unwrap();
            assert_eq!(spec.policies().move_order, order, "{fields}");
        }
    }
}
