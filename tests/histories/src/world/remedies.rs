//! Finds the replicas that wait, and types the commands that their messages name: invariant 4.
//!
//! It reads the same text as a user, so a hint with a wrong name or path fails here too.

use cluster::{placement::nodes_within_constraints, state::Command, volumes::VolumeChange};
use model::{Name, NodeId, reasons::TaskReason, spec::Mode};

use super::World;
use crate::{history::NODES, node::hostname};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) service: Name,
    pub(crate) message: String,
}

impl World {
    /// Lists the waits of a settled cluster whose nodes all work. A missing task without any message counts too.
    pub(crate) fn list_waits(&self) -> Vec<Wait> {
        let mut waits = Vec::new();
        for (name, service) in &self.intent().services {
            let mut messages = Vec::from_iter(service.problem.clone());
            let mut running = 0;
            for node in self.nodes.values() {
                for (id, why) in node.withheld() {
                    if id.slot().is_some_and(|(owner, _)| owner == *name) {
                        messages.push(format!("{id} on {} {why}", hostname(node.id)));
                    }
                }
                for (id, status) in node
                    .reports
                    .iter()
                    .filter(|(id, _)| id.slot().is_some_and(|(owner, _)| owner == *name))
                {
                    running += usize::from(node.processes.contains_key(id));
                    if status.has_reason(TaskReason::AwaitsData) {
                        messages.push(format!("{id} on {} {}", hostname(node.id), status.message));
                    }
                }
            }

            let wanted = match service.spec.mode {
                _ if service.spec.job.is_some() => 0,
                Mode::Global => nodes_within_constraints(&self.intent(), name, &service.spec).len(),
                Mode::Replicated => service.spec.replicas as usize,
            };
            if messages.is_empty() && running < wanted {
                messages.push(format!("{name} runs {running} of {wanted} tasks"));
            }
            waits.extend(messages.into_iter().map(|message| Wait {
                service: name.clone(),
                message,
            }));
        }
        waits
    }

    /// Runs the first command of `message` that the simulation has. Returns `None` if there is none, or it fails.
    pub(crate) fn follow_hint(&mut self, message: &str) -> Option<()> {
        self.note_event(format_args!("the user reads: {message}"));
        message.split("netctl ").skip(1).find_map(|rest| {
            let command = rest.split([';', '`']).next()?;
            self.run_netctl(&Vec::from_iter(command.split_whitespace()), message)
        })
    }

    fn run_netctl(&mut self, words: &[&str], message: &str) -> Option<()> {
        let change = match *words {
            ["service", "rm", service] => {
                self.remove_service(&service.parse().ok()?);
                return Some(());
            }
            ["service", "scale", change] => {
                let (name, replicas) = change.split_once('=')?;
                let name: Name = name.parse().ok()?;
                if self.intent().services.get(&name)?.spec.mode == Mode::Global {
                    return None;
                }
                let command = Command::Scale {
                    name,
                    replicas: replicas.parse().ok()?,
                };
                return self.commit(command).ok();
            }
            ["service", "update", service, "--constraint-add", constraint] => {
                let name = service.parse().ok()?;
                let mut spec = self.intent().services.get(&name)?.spec.clone();
                let node = self.choose_copy(message)?;
                spec.placement
                    .constraints
                    .push(constraint.replace("NODE", &hostname(node)).parse().ok()?);
                self.write_service(&name, spec);
                return Some(());
            }
            ["volume", "use", volume, _] => VolumeChange::Choose {
                volume: volume.to_owned(),
                node: self.choose_copy(message)?,
            },
            ["volume", "release", service, target, "--node", host, "--source", source] => {
                let node = find_host(host)?;
                self.oracle.note_release(node, source);
                VolumeChange::Release {
                    service: service.parse().ok()?,
                    target: target.to_owned(),
                    node: Some(node),
                    source: Some(source.to_owned()),
                }
            }
            ["volume", "rm", volume, "--node", host, "--forget"] => {
                let node = find_host(host)?;
                self.oracle.note_release(node, volume);
                VolumeChange::Forget {
                    volume: volume.to_owned(),
                    node,
                }
            }
            _ => return None,
        };
        self.commit(Command::Volumes(change)).ok()
    }

    /// Picks one of the nodes that `message` offers. The user then answers for which copy each replica gets.
    fn choose_copy(&mut self, message: &str) -> Option<NodeId> {
        for node in NODES {
            self.oracle.note_release(node, message);
        }
        find_host(message)
    }
}

fn find_host(text: &str) -> Option<NodeId> {
    NODES.into_iter().find(|node| text.contains(&hostname(*node)))
}
