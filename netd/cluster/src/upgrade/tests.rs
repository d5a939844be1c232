use model::{RowBody, RowKey};

use super::*;
use crate::testing::members;

#[test]
fn the_upgrade_waits_for_each_older_or_silent_node() {
    for (version, health, waits_for) in [
        ("0.6.0", NodeHealth::Ready, None),
        ("1.0.0-rc1", NodeHealth::Ready, None),
        ("0.5.9", NodeHealth::Ready, Some("h2 runs 0.5.9")),
        ("new", NodeHealth::Ready, Some("h2 runs new")),
        ("0.6.0", NodeHealth::DaemonDown, Some("h2 does not answer")),
        ("0.6.0", NodeHealth::Unknown, Some("h2 does not answer")),
    ] {
        let (intent, mut facts) = members(&["198.18.0.1", "198.18.0.2"]);
        let rows = facts.rows.get_mut(&NodeId(2)).unwrap();
        if let RowBody::Node(row) = &mut rows.get_mut(&RowKey::Node).unwrap().body {
            row.version = version.into();
        }
        facts.health.insert(NodeId(2), health);
        assert_eq!(view(&intent, &facts, NodeId(1)).waits_for, waits_for.as_slice());
        assert_eq!(
            finish(&intent, &facts, NodeId(1), [].into()).is_ok(),
            waits_for.is_none()
        );
    }
}

#[test]
fn an_older_node_is_refused_with_the_steps_of_its_upgrade() {
    for (format, version, steps) in [
        (None, Some("0.5.0"), None),
        (None, Some("0.4.0"), Some("0.5")),
        (None, Some("0.3.0"), Some("0.4, then 0.5")),
        (None, None, Some("0.2, then 0.3, then 0.4, then 0.5")),
        (Some(Release(0, 4)), Some("0.5.0"), None),
        (Some(Release(0, 4)), Some("0.4.0"), Some("0.5")),
        (Some(PREVIOUS), Some("0.5.0"), None),
        (Some(CURRENT), Some("0.4.0"), Some("0.5, then 0.6")),
        (Some(CURRENT), Some("0.5.0"), Some("0.6")),
        (Some(CURRENT), Some("0.6.0"), None),
    ] {
        let mut intent = Intent::default();
        intent.fields.cluster.format = format;
        let hint = admit(&intent, "h2", version).err().map(|refusal| refusal.hint);
        let expected = steps.map(|steps| format!("upgrade netd on h2 to {steps}"));
        assert_eq!(
            hint.as_ref().and_then(|hint| hint.split(';').next()),
            expected.as_deref()
        );
    }
}
