//! The values of a task's templates. A container gets Swarm's; a process keeps those of release 0.1.

use model::{
    Intent, Name, NodeId, ServiceSpec,
    api::TaskIds,
    intent::ObjectKey,
    spec::template::{self as plain, Fill},
};

use super::template::{Term, expand};

/// Most bytes that fields add to one setting, and labels to all: `MAX_ARG_STRLEN` of linux/binfmts.h.
pub(crate) const MAX_GROWTH: usize = 128 << 10;

/// A task as templates see it.
#[derive(Debug)]
pub struct TaskContext<'a> {
    pub intent: &'a Intent,
    pub service: &'a Name,
    pub spec: &'a ServiceSpec,
    pub slot: u32,
    pub node: NodeId,
}

impl TaskContext<'_> {
    /// `None` for a process.
    pub fn ids(&self) -> Option<TaskIds> {
        self.spec.run().image.as_ref()?;
        let node = self.intent.meta(&ObjectKey::Node(self.node)).id;
        Some(TaskIds {
            service: self.intent.meta(&ObjectKey::Service(self.service.clone())).id,
            slot: match TaskIds::swarm_slot(self.spec, self.slot) {
                0 => node.clone(),
                slot => slot.to_string(),
            },
            node,
        })
    }

    /// Expands a setting, except for the id of a container's run. An invalid template stays unchanged.
    pub fn fill(&self, text: &str) -> String {
        if self.spec.run().image.is_none() {
            return plain::fill(text, &self.plain());
        }
        let value = |term| Some(self.value(term).unwrap_or_default().into_bytes());
        let filled = expand(text.as_bytes(), text.len() + MAX_GROWTH, value);
        filled.map_or_else(
            |_| text.to_owned(),
            |bytes| String::from_utf8_lossy(&bytes).into_owned(),
        )
    }

    pub fn hostname(&self) -> Option<String> {
        let text = self.spec.hostname.as_deref()?;
        Some(match self.spec.run().image {
            Some(_) => self.fill(text),
            None => plain::hostname(text, &self.plain()),
        })
    }

    fn plain(&self) -> Fill<'_> {
        Fill {
            service: self.service,
            slot: self.slot,
            node: self.node,
            hostname: self.intent.nodes.get(&self.node).map_or("", |node| &node.hostname),
        }
    }

    pub(super) fn value(&self, term: Term) -> Option<String> {
        let machine = self.intent.nodes.get(&self.node).map(|node| &node.machine);
        Some(match (term, self.ids()) {
            (Term::File(..) | Term::Env(_), _) => return None,
            (Term::Text(text), _) => text,
            (Term::Field(field), _) => plain::fill(&field, &self.plain()),
            (Term::Label(name), _) => self.spec.labels.get(&name)?.clone(),
            (Term::Labels, _) => {
                let pairs: Vec<_> = self.spec.labels.iter().map(|(k, v)| format!("{k}:{v}")).collect();
                format!("map[{}]", pairs.join(" "))
            }
            (Term::Os, _) => machine?.os.clone(),
            (Term::Architecture, _) => machine?.arch.clone(),
            (Term::ServiceId, Some(ids)) => ids.service,
            (Term::NodeId, Some(ids)) => ids.node,
            (Term::TaskSlot, Some(ids)) => ids.slot,
            (Term::TaskId, Some(_)) => TaskIds::RUN_PLACEHOLDER.to_owned(),
            (Term::TaskName, Some(ids)) => format!("{}.{}.{}", self.service, ids.slot, TaskIds::RUN_PLACEHOLDER),
            (Term::ServiceId, None) => self.service.to_string(),
            (Term::NodeId, None) => self.node.plain(),
            (Term::TaskSlot, None) => self.slot.to_string(),
            (Term::TaskId | Term::TaskName, None) => format!("{}.{}", self.service, self.slot),
        })
    }
}
