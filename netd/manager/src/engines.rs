//! Writes the nodes' Docker engines from their reports to the log.

use std::collections::BTreeMap;

use cluster::state::{Command, NodeUpdate, has_room_for};
use model::{ApiError, Intent, api::EngineDescription, intent::ObjectKey};

use crate::Manager;

/// A node whose engine is away keeps its last description, and so its tasks.
pub(crate) async fn record(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let (name, mut changed) = (EngineDescription::ANNOTATION, Vec::new());
    m.dispatcher.each(|node, report| {
        let Some(engine) = report.engine.as_ref().filter(|_| intent.nodes.contains_key(&node)) else {
            return;
        };
        let (key, text) = (ObjectKey::Node(node), engine.to_annotation());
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
    m.propose_some(commands.collect()).await
}
