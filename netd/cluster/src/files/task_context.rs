//! Supplies the values of a task's templates, such as `{{.Task.Slot}}`, and expands its settings.
//!
//! A *setting* is a text in the service's specification that may be a template: a variable, the hostname, or part of
//! a mount. A task with an image is a container, and gets the values that Swarm would give. Any other is a process,
//! and gets netd's own. A *run* is one start of a container; its id is `.Task.ID`.

use model::{
    ApiError, Intent, Name, NodeId, ServiceSpec,
    api::TaskIds,
    intent::ObjectKey,
    spec::template::{self as plain, Fill},
};

use super::{
    go_template::{self, Failure, map, string},
    template::{Term, expand, sample},
};

/// The most bytes that fields may add to one setting, and labels to all: `MAX_ARG_STRLEN` of linux/binfmts.h.
pub(crate) const MAX_GROWTH: usize = 128 << 10;

/// Differs from [`TaskContext::SAMPLE_RUN`] in every character.
const OTHER_RUN: &str = "z012345678901234567890123";

/// Whether a setting has only simple substitutions, which need no engine for Go's templates.
pub(crate) fn is_simple_setting(spec: &ServiceSpec, text: &str) -> bool {
    if !text.contains("{{") {
        return true;
    }
    match spec.run().image {
        Some(_) => sample(text).is_ok(),
        None => plain::check(text).is_ok(),
    }
}

/// A task as templates see it.
#[derive(Debug, Clone, Copy)]
pub struct TaskContext<'a> {
    pub intent: &'a Intent,
    pub service: &'a Name,
    pub spec: &'a ServiceSpec,
    pub slot: u32,
    pub node: NodeId,
    /// The id of a container's run, if it is known.
    pub run: Option<&'a str>,
}

impl TaskContext<'_> {
    /// A trial id of a run. No character repeats, so each one reveals its position.
    pub(crate) const SAMPLE_RUN: &'static str = "abcdefghijklmnopqrstuvwxy";

    /// Returns the ids that Swarm would give the task, or `None` for a process.
    pub fn ids(&self) -> Option<TaskIds> {
        self.spec.run().image.as_ref()?;
        let node = self.intent.meta(&ObjectKey::Node(self.node)).id;
        Some(TaskIds {
            service: self.intent.meta(&ObjectKey::Service(self.service.clone())).id,
            slot: match TaskIds::swarm_slot(self.spec, self.slot) {
                // A task without a Swarm slot is named after its node.
                0 => node.clone(),
                slot => slot.to_string(),
            },
            node,
        })
    }

    /// Expands a setting, except for the id of a container's run. An invalid template stays unchanged; use
    /// [`Self::check_settings`] to get its error.
    pub fn fill(&self, text: &str) -> String {
        self.try_fill(text).unwrap_or_else(|_| text.to_owned())
    }

    /// The settings with more than substitutions.
    pub(crate) fn go_settings(&self) -> impl Iterator<Item = &String> {
        let spec = self.spec;
        let is_container = spec.run().image.is_some();
        let mounts = if is_container { &spec.run().mounts[..] } else { &[] };
        let of_mounts = mounts.iter().flat_map(|mount| {
            mount
                .labels
                .values()
                .chain(mount.driver_options.values())
                .chain([&mount.source, &mount.target])
        });
        let all = spec.env.values().chain(&spec.hostname).chain(of_mounts);
        all.filter(|text| !is_simple_setting(spec, text))
    }

    /// Checks that all Go templates in the settings expand. That may depend on the task's slot or node.
    pub fn check_settings(&self) -> Result<(), ApiError> {
        self.go_settings().try_for_each(|text| self.try_fill(text).map(drop))
    }

    pub(crate) fn try_fill(&self, text: &str) -> Result<String, ApiError> {
        if is_simple_setting(self.spec, text) {
            Ok(self.substitute(text))
        } else {
            self.evaluate(text).map_err(|e| e.into_setting_error(text))
        }
    }

    /// Expands a Go template. If the id of the run is unknown, the result has placeholders for the runner to fill.
    fn evaluate(&self, text: &str) -> Result<String, Failure> {
        if self.run.is_some() || self.spec.run().image.is_none() {
            return self.render_for_run(text, self.run);
        }

        let with_sample = self.render_for_run(text, Some(Self::SAMPLE_RUN))?;
        let with_other = self.render_for_run(text, Some(OTHER_RUN))?;
        insert_run_placeholders(&with_sample, &with_other)
            .ok_or_else(|| Failure::new("a setting may insert .Task.ID or a part of it, but not change or test it"))
    }

    fn render_for_run(&self, text: &str, run: Option<&str>) -> Result<String, Failure> {
        let data = TaskContext { run, ..*self }.data();
        go_template::run(text.as_bytes(), &data, None, text.len() + MAX_GROWTH)
    }

    /// Builds the fields for Go's templates.
    pub(super) fn data(&self) -> gotmpl::Value {
        let field = |term| string(&self.value(term).unwrap_or_default());
        let labels = self
            .spec
            .labels
            .iter()
            .map(|(key, value)| (key.as_str(), string(value)));
        let service = [
            ("ID", field(Term::ServiceId)),
            ("Name", string(self.name())),
            ("Labels", map(labels)),
        ];

        let platform = map([("OS", field(Term::Os)), ("Architecture", field(Term::Architecture))]);
        let node = [
            ("ID", field(Term::NodeId)),
            ("Hostname", string(self.plain().hostname)),
            ("Platform", platform),
        ];

        let task = [
            ("ID", field(Term::TaskId)),
            ("Name", field(Term::TaskName)),
            ("Slot", field(Term::TaskSlot)),
        ];

        let slot = gotmpl::Value::Int(self.slot.into());
        map([
            ("Service", map(service)),
            ("Node", map(node)),
            ("Task", map(task)),
            ("Slot", slot),
        ])
    }

    /// The service's name as the user has spelt it.
    fn name(&self) -> &str {
        self.spec.spelling(self.service)
    }

    /// Expands a template that has only substitutions.
    fn substitute(&self, text: &str) -> String {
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

    /// The task's expanded hostname, if the service sets one.
    pub fn hostname(&self) -> Option<String> {
        let text = self.spec.hostname.as_deref()?;
        Some(match self.spec.run().image {
            Some(_) => self.fill(text),
            None => plain::hostname(&self.fill(text), &self.plain()),
        })
    }

    /// The values for the templates of a process.
    fn plain(&self) -> Fill<'_> {
        Fill {
            service: self.service,
            slot: self.slot,
            node: self.node,
            hostname: self.intent.nodes.get(&self.node).map_or("", |node| &node.hostname),
        }
    }

    /// Evaluates a term. Returns `None` for files and variables, and if the label or the node is missing.
    pub(super) fn value(&self, term: Term) -> Option<String> {
        let machine = self.intent.nodes.get(&self.node).map(|node| &node.machine);
        let run = self.run.unwrap_or(TaskIds::RUN_PLACEHOLDER);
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
            // A container gets Swarm's values.
            (Term::ServiceName, Some(_)) => self.name().to_owned(),
            (Term::ServiceId, Some(ids)) => ids.service,
            (Term::NodeId, Some(ids)) => ids.node,
            (Term::TaskSlot, Some(ids)) => ids.slot,
            (Term::TaskId, Some(_)) => run.to_owned(),
            (Term::TaskName, Some(ids)) => format!("{}.{}.{run}", self.name(), ids.slot),
            // A process has no ids of Swarm and no runs, and gets netd's names instead.
            (Term::ServiceId | Term::ServiceName, None) => self.service.to_string(),
            (Term::NodeId, None) => self.node.plain(),
            (Term::TaskSlot, None) => self.slot.to_string(),
            (Term::TaskId | Term::TaskName, None) => format!("{}.{}", self.service, self.slot),
        })
    }
}

/// Compares a template's output for the two trial ids, and puts a placeholder wherever a character of the id went.
///
/// Returns `None` if the outputs differ in any other way.
fn insert_run_placeholders(with_sample: &str, with_other: &str) -> Option<String> {
    if with_sample.len() != with_other.len() {
        return None;
    }

    let mut text = String::new();
    for (sample, other) in with_sample.chars().zip(with_other.chars()) {
        if sample == other {
            text.push(sample);
            continue;
        }
        let mut id_characters = TaskContext::SAMPLE_RUN.chars().zip(OTHER_RUN.chars());
        let index = id_characters.position(|pair| pair == (sample, other))?;
        text += &TaskIds::run_character_placeholder(index);
    }

    let whole_id: String = (0..OTHER_RUN.len()).map(TaskIds::run_character_placeholder).collect();
    Some(text.replace(&whole_id, TaskIds::RUN_PLACEHOLDER))
}
