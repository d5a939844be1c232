//! The format of a cluster: the oldest release that can read all that its nodes store and send.
//!
//! During an upgrade, nodes of two releases run side by side, and the cluster keeps its old format. Features that
//! need the new one are refused until the operator runs [`FINISH_COMMAND`].
//!
//! This release cannot serve a format before [`PREVIOUS`]. A node that starts in such a cluster is [on hold](is_held).

use crate::{ApiError, Code, Intent, Release, fields::ClusterFields};

/// The release of these programs, and the format of the clusters that they create.
pub const CURRENT: Release = Release(0, 7);

/// The only older release that may run beside this one.
pub const PREVIOUS: Release = Release(0, 6);

/// The format of a cluster that names none. A cluster keeps it until an upgrade is finished for the first time, so it
/// may be older than every node.
pub const UNNAMED: Release = Release(0, 3);

/// The command that raises the format to [`CURRENT`].
pub const FINISH_COMMAND: &str = "netctl cluster upgrade --finish";

/// Returns the format that the cluster's state records.
pub fn of(intent: &Intent) -> Release {
    intent.fields.cluster.format.unwrap_or(UNNAMED)
}

/// Whether the cluster has the format [`CURRENT`], so that no node of [`PREVIOUS`] can be a member.
pub fn is_finished(cluster: &ClusterFields) -> bool {
    cluster.format >= Some(CURRENT)
}

/// Whether the node is *on hold*, because its cluster has not finished the upgrade to [`PREVIOUS`].
///
/// Such a node runs Raft and gossip, and answers reads. It loads its eBPF programs, but leaves the kernel's entries
/// and the tasks as they are. As the leader it changes only the format and the set of nodes. So no other code needs the
/// rules of an older format.
///
/// Revision 0 is the placeholder for an intent that has not arrived yet, which has no format either.
pub fn is_held(intent: &Intent) -> bool {
    intent.revision > 0 && of(intent) < PREVIOUS
}

/// Refuses a change while the node is [on hold](is_held).
pub fn refuse_if_held(intent: &Intent) -> Result<(), ApiError> {
    if !is_held(intent) {
        return Ok(());
    }
    let message = format!(
        "the cluster still has the format of {}, so netd {CURRENT} changes no task, network or setting until its \
         upgrade is finished",
        of(intent)
    );
    let refusal = ApiError::new(Code::Unsupported, message, FINISH_COMMAND);
    Err(refusal.because("upgrade_unfinished").about("cluster", "self"))
}

/// Whether `version`, such as `0.7.1`, belongs to [`CURRENT`] or a later release.
pub fn is_current_release(version: &str) -> bool {
    Release::read(version) >= Some(CURRENT)
}

/// Returns fields with the format that a daemon has reported, so that a client can ask [`is_finished`].
///
/// Refuses a format older than [`PREVIOUS`], which no client of this release supports.
pub fn read_reported(reported: &str) -> Result<ClusterFields, ApiError> {
    let format = Release::read(reported).unwrap_or(UNNAMED);
    if format < PREVIOUS {
        return Err(upgrade_unfinished_error("this command", PREVIOUS, format));
    }

    Ok(ClusterFields {
        format: Some(format),
        ..ClusterFields::default()
    })
}

/// Returns `intent` with the format [`CURRENT`], to find out what today's rules would make of it.
pub fn as_finished(intent: &Intent) -> Intent {
    let mut finished = intent.clone();
    finished.fields.cluster.format = Some(CURRENT);
    finished
}

/// Returns the error for a feature, `what`, that requires the format `needed` while the cluster has `format`.
pub fn upgrade_unfinished_error(what: &str, needed: Release, format: Release) -> ApiError {
    let message = format!(
        "{what} needs the format of netd {needed}, and the cluster keeps that of {format} until its upgrade is finished"
    );
    ApiError::new(Code::Unsupported, message, FINISH_COMMAND)
        .because("upgrade_unfinished")
        .about("cluster", "self")
}

/// Parses the requested format of a new cluster. The default is [`CURRENT`], and [`PREVIOUS`] lets nodes of that
/// release join.
pub fn for_new_cluster(requested: Option<String>) -> Result<Release, ApiError> {
    let Some(requested) = requested else {
        return Ok(CURRENT);
    };
    match Release::read(requested.trim()) {
        Some(format @ (PREVIOUS | CURRENT)) => Ok(format),
        _ => {
            let message = format!("format: \"{requested:.80}\" is neither {PREVIOUS} nor {CURRENT}");
            Err(ApiError::new(Code::Invalid, message, format!("format={PREVIOUS}")))
        }
    }
}
