//! Copies the description of each node's Docker engine from its status report into an annotation of the node, where
//! placement can read it. The leader's node monitor calls this in each round.

use std::collections::BTreeMap;

use cluster::state::{Command, NodeUpdate, has_room_for};
use model::{ApiError, Intent, api::EngineDescription, intent::ObjectKey};

use crate::Manager;

/// Proposes the descriptions that have changed.
///
/// A node that reports no engine keeps its last description, so that it does not lose its tasks while Docker is down.
pub(crate) async fn record(manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let name = EngineDescription::ANNOTATION;
    let mut changed = Vec::new();
    manager.dispatcher.each(|node, report| {
        let Some(engine) = &report.engine else { return };
        if !intent.nodes.contains_key(&node) {
            return;
        }

        let key = ObjectKey::Node(node);
        let text = engine.to_annotation();
        let annotations = &intent.record(&key).annotations;
        if annotations.get(name) != Some(&text) && has_room_for(&key, annotations, name, &text) {
            changed.push((node, text));
        }
    });
    if changed.is_empty() {
        return Ok(());
    }

    let commands = changed.into_iter().map(|(node, text)| {
        let update = NodeUpdate::default();
        let annotations = BTreeMap::from([(name.to_owned(), Some(text))]);
        Command::UpdateNode { node, update }.annotated(annotations)
    });
    manager.propose_some(commands.collect()).await
}
