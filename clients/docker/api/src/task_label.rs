//! Recognises the containers of tasks in dockerd's answers.

use serde_json::Value;

/// netd-run's label with the id of a task's endpoint.
pub(crate) const TASK_LABEL: &str = "netd.task";

/// Returns the endpoint id of a task's container, if that is attached to netd's networks.
///
/// `container` is an inspection or an item of a list. A stopped container gives `None`, because its endpoint id may
/// belong to its successor.
pub(crate) fn running_task(container: &Value) -> Option<&str> {
    let (labels, state) = match container.get("Config") {
        Some(config) => (&config["Labels"], &container["State"]["Status"]),
        None => (&container["Labels"], &container["State"]),
    };
    let attached = (state == "running" || state == "paused") && container["HostConfig"]["NetworkMode"] != "host";
    if attached { labels[TASK_LABEL].as_str() } else { None }
}

/// Whether an item of a list is a task's container.
///
/// The name is checked too, since `docker commit` passes a task's labels on to plain containers.
pub(crate) fn is_task(container: &Value) -> bool {
    let labels = &container["Labels"];
    let name = container["Names"][0]
        .as_str()
        .unwrap_or_default()
        .trim_start_matches('/');
    labels[TASK_LABEL].is_string() && (labels["com.docker.swarm.task.name"] == name || name.starts_with("netd-"))
}
