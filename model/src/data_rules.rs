//! Which rules for data hold for a service, and a node's decision by the rule *stay*. That has two halves:
//!
//! 1. A replica runs where its files are, and waits if they are out of reach or gone.
//! 2. A path that held files in a stack does not start empty until the user releases those files.
//!
//! Each assignment lists the files that they protect. netd-run examines them, and [`check_files`] decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

pub use crate::intent::changes::MAX_SLOTS;

use netd_util::shell::Word;
use serde::{Deserialize, Serialize};

use crate::{
    Intent, Name, ServiceSpec,
    api::DataStore,
    data_sharing::{SHARE_LABEL, source_of},
    fields::ClusterFields,
    format,
    handover::is_nested,
    replica_files::{DirectoryId, Expectation, ExpectedFiles},
    spec::{Mount, VolumePolicy},
    task_data::{mount_at, normalize_target},
};

/// netd cuts a task's message to this many characters.
pub const MAX_MESSAGE_CHARS: usize = 300;

/// The protection of a service's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataRules {
    /// A replica goes on without files that are out of reach.
    Move,
    /// All rules hold, for named volumes, unnamed ones and binds.
    Stay,
    /// What `stay` may mean until the upgrade is finished: rule 1 holds, and every writer is updated stop-first.
    PartialStay {
        /// Binds and unnamed volumes count too. Rule 2 holds for the unnamed volumes of a service that changes its name
        /// or mode.
        covers_all_data: bool,
    },
}

impl DataRules {
    /// Returns the rules for a service. Its own policy overrides the cluster's.
    pub fn of(intent: &Intent, spec: &ServiceSpec) -> DataRules {
        DataRules::in_cluster(&intent.fields.cluster, spec)
    }

    /// Like [`DataRules::of`], for a caller that has only the cluster's fields.
    pub fn in_cluster(cluster: &ClusterFields, spec: &ServiceSpec) -> DataRules {
        match spec.volumes {
            Some(own) => DataRules::of_policy(cluster, Some(own), spec.stay_all),
            None => DataRules::of_cluster(cluster),
        }
    }

    /// Returns the rules for the services that have no policy of their own.
    pub fn of_cluster(cluster: &ClusterFields) -> DataRules {
        DataRules::of_policy(cluster, cluster.volumes, cluster.stay_all)
    }

    fn of_policy(cluster: &ClusterFields, policy: Option<VolumePolicy>, stay_all: bool) -> DataRules {
        match policy {
            Some(VolumePolicy::Stay) if format::is_finished(cluster) => DataRules::Stay,
            Some(VolumePolicy::Stay) => DataRules::of_unfinished_stay(cluster, stay_all),
            _ => DataRules::Move,
        }
    }

    /// Decides as the previous release does, which may apply the same log. There, all rules need `stay-all` and
    /// `protection=strict`.
    fn of_unfinished_stay(cluster: &ClusterFields, stay_all: bool) -> DataRules {
        if stay_all && cluster.strict_protection {
            DataRules::Stay
        } else {
            DataRules::PartialStay {
                covers_all_data: stay_all,
            }
        }
    }

    /// Whether a service of this cluster can have [`DataRules::Stay`].
    ///
    /// The cluster then follows the writers of every service, since any of them may come to the files of such a one.
    pub fn can_hold_in_full(cluster: &ClusterFields) -> bool {
        let stay_all = true;
        DataRules::of_policy(cluster, Some(VolumePolicy::Stay), stay_all) == DataRules::Stay
    }

    /// Whether the service has [`DataRules::Stay`] in a cluster that also knows databases, subpaths, and the successors
    /// of writers on shared storage.
    pub fn is_stay_in_finished_cluster(intent: &Intent, spec: &ServiceSpec) -> bool {
        format::is_finished(&intent.fields.cluster) && DataRules::of(intent, spec) == DataRules::Stay
    }

    /// Whether a replica also stays with its binds and unnamed volumes.
    pub fn covers_all_data(self) -> bool {
        match self {
            DataRules::Move => false,
            DataRules::Stay => true,
            DataRules::PartialStay { covers_all_data } => covers_all_data,
        }
    }
}

/// What a node finds at a volume or at the source of a bind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Directory {
    pub id: Option<DirectoryId>,
    pub is_empty: bool,
    /// It has entries, but no file among them. Only the check before a task's start sets this.
    pub has_only_directories: bool,
    /// It is on a server or in memory, or is a socket or a device.
    pub is_shared: bool,
    /// A running task or container mounts it.
    pub is_in_use: bool,
}

impl Directory {
    pub fn has_files(&self) -> bool {
        !self.is_empty && !self.has_only_directories
    }

    /// Whether this is known to be another directory than the `recorded` one.
    pub fn differs_from(&self, recorded: Option<DirectoryId>) -> bool {
        self.id.zip(recorded).is_some_and(|(found, recorded)| found != recorded)
    }
}

impl From<&DataStore> for Directory {
    fn from(store: &DataStore) -> Directory {
        Directory {
            id: store.directory,
            is_empty: store.empty,
            has_only_directories: false,
            is_shared: store.remote || store.external || (store.empty && store.path.is_none()),
            is_in_use: store.users.iter().any(|user| user.running && !user.nested),
        }
    }
}

/// Whether files are *gone*: their directory is missing, or an empty one has taken its place.
///
/// So a spool that has emptied itself is not gone, nor is a backup that was unpacked into a new directory.
pub fn is_gone(found: Option<Directory>, recorded: Option<DirectoryId>) -> bool {
    found.is_none_or(|found| found.is_empty && (found.is_shared || found.differs_from(recorded)))
}

/// The files for which a task waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FilesWait {
    /// The files, and how they concern the task.
    pub files: ExpectedFiles,
    /// The service or job that has started on the directory which the task has in their place, while that was empty.
    /// No file in it then ends the wait. Null in all other cases.
    pub first_user: Option<Name>,
}

impl fmt::Display for FilesWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ExpectedFiles {
            service,
            target,
            source,
            hostname,
            successor,
            ..
        } = &self.files;
        if let (Expectation::Contested, Some(updated)) = (self.files.kind, successor) {
            return f.write_str(&join_clauses(&[
                format!("waits for {service}, which has {source} on {hostname} and must not share it"),
                format!("hint: give each its own files, or run `netctl service rollback {updated}`"),
                format!("if both may write there, add the label {SHARE_LABEL}=true"),
                format!("if the other is obsolete, run `netctl service rm {service}`"),
            ]));
        }

        if self.files.kind == Expectation::Served {
            let remedy = if successor.as_ref() == Some(service) {
                let constraint = Word(format!("node.hostname=={hostname}"));
                format!(
                    "run `netctl service scale {service}=1`, or if it is global, `netctl service update {service} --constraint-add {constraint}`"
                )
            } else if successor.is_none() {
                format!(
                    "it starts when that task has ended; only if its host is switched off: netctl node rm {}",
                    Word(hostname)
                )
            } else {
                format!("if that is obsolete, run `netctl service rm {service}`")
            };
            return f.write_str(&join_clauses(&[
                format!("waits for {service}, which may run the same database on {source} from {hostname}"),
                format!("hint: {remedy}"),
                format!("if both may write there, add the label {SHARE_LABEL}=true"),
            ]));
        }

        let reason = |place: &str| match (self.files.kind, successor, &self.first_user) {
            (_, Some(successor), _) => format!(
                "waits, since it would start without the files {place}; \
                 to keep {service}: netctl service rm {successor}; else mount or copy them"
            ),
            (_, _, Some(user)) => {
                format!(
                    "waits, since it would start in a directory of {user}, maybe without the files {place}; mount them"
                )
            }
            (Expectation::Former, ..) => {
                format!(
                    "waits, since it would start without the files {place}; mount them, or scale to 0 and copy them"
                )
            }
            (Expectation::Mounted, ..) => format!("waits, since the files {place} are gone; put them back"),
            _ => format!("waits, since it would start without the files {place}; mount or copy them"),
        };
        let purpose = match (successor, &self.first_user) {
            (Some(_), _) => "to run empty beside it",
            (None, Some(_)) => "once they are copied or obsolete",
            (None, None) => "to start empty",
        };
        let last_resort = |source| {
            format!(
                "; or, {purpose}: {}",
                release_command(service, target, hostname, source)
            )
        };

        let full_reason = reason(&format!("in {} on {hostname}", self.files.location()));
        let short_reason = reason(&format!("on {hostname}"));
        for reason in [&full_reason, &short_reason] {
            let message = format!("{reason}{}", last_resort(Some(source.as_str())));
            if message.chars().count() <= MAX_MESSAGE_CHARS {
                return f.write_str(&message);
            }
        }

        // The safe command must stay whole, so the release has to go.
        if successor.is_some() {
            return f.write_str(&short_reason);
        }

        // A source that has lost its end could name other files. Without any, the command lists the choices.
        let last_resort = last_resort(None);
        let room = MAX_MESSAGE_CHARS.saturating_sub(last_resort.chars().count());
        write!(f, "{full_reason:.room$}{last_resort}")
    }
}

/// Joins as many of `clauses` as fit into a task's message. A command without its end could name another service.
pub fn join_clauses(clauses: &[String]) -> String {
    let mut message = clauses.first().cloned().unwrap_or_default();
    for clause in clauses.iter().skip(1) {
        let longer = format!("{message}; {clause}");
        if longer.chars().count() > MAX_MESSAGE_CHARS {
            break;
        }
        message = longer;
    }
    message
}

/// Returns the command that lifts rules 1 and 2 for the files that `service` has had at `target` on one node.
///
/// `source` is their volume or bind. Without it, the command is refused if it could mean different files.
pub fn release_command(service: &Name, target: &str, hostname: &str, source: Option<&str>) -> String {
    let command = format!(
        "netctl volume release {service} {} --node {}",
        Word(target),
        Word(hostname)
    );
    match source {
        Some(source) => format!("{command} --source {}", Word(source)),
        None => command,
    }
}

/// Whether a new task must pass [`check_files`] before the task that it replaces is stopped.
pub fn may_hold_update(expected: &[ExpectedFiles]) -> bool {
    let mut kinds = expected.iter().map(|files| files.kind);
    kinds.any(|kind| !matches!(kind, Expectation::Mounted | Expectation::Served))
}

/// Says that neither a task's service nor a twin of it has written the files in one of the task's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignFiles {
    pub first_user: Name,
    /// A service with the same program, but other variables, has had the directory at the same path.
    pub has_same_program: bool,
}

/// What a node has at the sources that matter to a task, by the name of a volume or the path of a bind.
#[derive(Debug, Default)]
pub struct NodeSources {
    /// A source that does not exist has no entry. A subpath has one of its own, under `VOLUME/SUBPATH`.
    pub directories: BTreeMap<String, Directory>,
    /// The sources whose origin shows that they are not the task's own.
    pub foreign: BTreeMap<String, ForeignFiles>,
    /// The sources on shared storage in which the task's image keeps a database.
    pub shared_databases: BTreeSet<String>,
}

impl NodeSources {
    fn look(&self, source: &str) -> Option<Directory> {
        self.directories.get(source).copied()
    }

    /// Returns the first user of `source`, if no file there can be taken for a copy of `files`.
    fn find_other_user(&self, source: &str, files: &ExpectedFiles) -> Option<&Name> {
        let foreign = self.foreign.get(source)?;
        // After a rename or a swap, the task has the data of a service whose variables may differ from its own.
        let is_succession = files.kind == Expectation::Inherited || files.is_source_handed_over;
        (!(is_succession && foreign.has_same_program)).then_some(&foreign.first_user)
    }

    fn may_have_copy(&self, mount: &Mount, files: &ExpectedFiles) -> bool {
        let has_files = |location: &str| self.look(location).is_some_and(|found| found.has_files());
        let location = source_of(mount);
        let former = files.location();
        // The task would find these files one level down, where its program does not look.
        let only_contains_them = files.is_local
            && normalize_target(&mount.target) == files.target
            && Path::new(&former)
                .ancestors()
                .skip(1)
                .any(|parent| parent == Path::new(&location))
            && has_files(&former);
        has_files(&location) && !only_contains_them && self.find_other_user(&mount.source, files).is_none()
    }
}

/// Decides whether a task may start. `mounts` must include the volumes that netd keeps for its image.
pub fn check_files(expected: &[ExpectedFiles], mounts: &[Mount], found: &NodeSources) -> Result<(), Box<FilesWait>> {
    match expected.iter().find_map(|files| find_wait(files, mounts, found)) {
        Some(wait) => Err(Box::new(wait)),
        None => Ok(()),
    }
}

/// Like [`check_files`], for one of the expectations.
pub fn find_wait(files: &ExpectedFiles, mounts: &[Mount], found: &NodeSources) -> Option<FilesWait> {
    let wait = |first_user: Option<&Name>| FilesWait {
        files: files.clone(),
        first_user: first_user.cloned(),
    };
    match files.kind {
        Expectation::Mounted => is_gone(found.look(&files.source), files.directory).then(|| wait(None)),
        Expectation::Contested => Some(wait(None)),
        Expectation::Served => found.shared_databases.contains(&files.source).then(|| wait(None)),
        _ => {
            let Need::FilesInOneOf(substitutes) = find_need(files, mounts) else {
                return None;
            };
            if substitutes.iter().any(|mount| found.may_have_copy(mount, files)) || !is_worth_waiting_for(files, found)
            {
                return None;
            }
            Some(wait(
                substitutes
                    .iter()
                    .find_map(|mount| found.find_other_user(&mount.source, files)),
            ))
        }
    }
}

/// What a task needs in place of some earlier files, by rule 2.
enum Need<'a> {
    Nothing,
    /// The list is empty if the task keeps nothing at their path.
    FilesInOneOf(Vec<&'a Mount>),
}

fn find_need<'a>(files: &ExpectedFiles, mounts: &'a [Mount]) -> Need<'a> {
    let is_inherited = files.kind == Expectation::Inherited;
    let keeps_files = |mount: &Mount| !mount.read_only && !mount.source.is_empty();
    if let Some(mount) = mount_at(mounts, &files.target) {
        // A service that can keep nothing at this path does not succeed the one that did.
        if is_inherited && !keeps_files(mount) {
            return Need::Nothing;
        }
        return Need::FilesInOneOf(vec![mount]);
    }
    let shows_them =
        |mount: &Mount| mount.source == files.source && Path::new(&files.location()).starts_with(source_of(mount));
    if files.is_local && mounts.iter().any(shows_them) {
        return Need::Nothing;
    }

    // The files may have been copied into a mount above or below their path, as PostgreSQL 18 wants it.
    let nested = Vec::from_iter(
        mounts
            .iter()
            .filter(|mount| keeps_files(mount) && is_nested(&normalize_target(&mount.target), &files.target)),
    );
    if is_inherited && nested.is_empty() {
        return Need::Nothing;
    }
    Need::FilesInOneOf(nested)
}

/// Whether earlier files exist, or may exist, or were lost without the user's consent.
fn is_worth_waiting_for(files: &ExpectedFiles, sources: &NodeSources) -> bool {
    if !files.is_local {
        return true;
    }

    let found = sources.look(&files.source);
    // Docker creates the missing directories of binds, also where a disk has not been mounted.
    let is_skeleton = found.is_some_and(|found| found.has_only_directories && found.differs_from(files.directory));
    if is_skeleton || is_gone(found, files.directory) {
        // Whoever removes a service and then its volume wants to start afresh.
        return !files.is_orphaned && files.directory.is_some();
    }
    sources.look(&files.location()).is_some_and(|found| found.has_files())
}

#[cfg(test)]
mod tests {
    use crate::{
        NodeId,
        replica_files::{
            Expectation::{Former, Inherited, Mounted},
            RecordedFiles,
        },
    };

    use super::*;

    #[test]
    fn stay_means_all_rules_once_the_upgrade_is_finished() {
        use DataRules::{Move, Stay};
        const NAMED: DataRules = DataRules::PartialStay { covers_all_data: false };
        const ALL: DataRules = DataRules::PartialStay { covers_all_data: true };

        let stored = |policy| match policy {
            "" => (None, false),
            "move" => (Some(VolumePolicy::Move), false),
            policy => (Some(VolumePolicy::Stay), policy == "stay-all"),
        };
        // The last column has the rules in format 6, in format 6 with `protection=strict`, and in format 7.
        for (of_cluster, of_service, expected) in [
            ("", "", [Move, Move, Move]),
            ("stay", "", [NAMED, NAMED, Stay]),
            ("stay-all", "", [ALL, Stay, Stay]),
            ("", "stay", [NAMED, NAMED, Stay]),
            ("", "stay-all", [ALL, Stay, Stay]),
            ("stay-all", "stay", [NAMED, NAMED, Stay]),
            ("stay-all", "move", [Move, Move, Move]),
        ] {
            let mut spec = ServiceSpec::default();
            (spec.volumes, spec.stay_all) = stored(of_service);

            let found = [(6, false), (6, true), (7, true)].map(|(minor, is_strict)| {
                let mut intent = Intent::default();
                let cluster = &mut *intent.fields.cluster;
                cluster.format = Some(crate::Release(0, minor));
                cluster.strict_protection = is_strict;
                (cluster.volumes, cluster.stay_all) = stored(of_cluster);
                assert_eq!(DataRules::can_hold_in_full(cluster), is_strict);
                DataRules::of(&intent, &spec)
            });
            assert_eq!(found, expected, "cluster {of_cluster:?}, service {of_service:?}");
        }
    }

    /// The recorded directory was born at 1. Each source is named after what has become of it.
    fn look(source: &str) -> Option<Directory> {
        let (born, is_empty) = match source {
            "intact" => (1, false),
            "emptied" => (1, true),
            "restored" => (2, false),
            "wiped" => (2, true),
            "skeleton" => (2, false),
            "hollow" => (1, false),
            _ => return None,
        };
        Some(Directory {
            id: Some(DirectoryId::new(7, Some(born))),
            is_empty,
            has_only_directories: matches!(source, "skeleton" | "hollow"),
            ..Directory::default()
        })
    }

    fn expect(kind: Expectation, source: &str) -> ExpectedFiles {
        let mut files = RecordedFiles::new("/db/data".into(), source.into(), NodeId(1));
        files.hostname = "n1".into();
        files.directory = Some(DirectoryId::new(7, Some(1)));
        let mut expected = ExpectedFiles::new(kind, "db".parse().unwrap(), &files, NodeId(1));
        expected.is_orphaned = kind == Inherited;
        expected
    }

    #[test]
    fn a_task_waits_only_if_it_would_lose_sight_of_files() {
        for (kind, recorded, source, target, starts) in [
            (Mounted, "intact", "intact", "/db/data", true),
            (Mounted, "emptied", "emptied", "/db/data", true),
            (Mounted, "restored", "restored", "/db/data", true),
            (Mounted, "wiped", "wiped", "/db/data", false),
            (Mounted, "missing", "missing", "/db/data", false),
            (Former, "intact", "new", "/db/data/", false),
            (Former, "intact", "", "/db/data", false),
            (Former, "intact", "new", "/db", false),
            (Former, "intact", "restored", "/other", false),
            (Former, "wiped", "new", "/db/data", false),
            (Former, "intact", "skeleton", "/db/data", false),
            (Former, "skeleton", "new", "/db/data", false),
            (Former, "hollow", "new", "/db/data", true),
            (Former, "intact", "restored", "/db/data", true),
            (Former, "intact", "restored", "/db", true),
            (Former, "intact", "intact", "/other", true),
            (Former, "emptied", "new", "/db/data", true),
            (Inherited, "intact", "new", "/db/data", false),
            (Inherited, "intact", "new", "/db", false),
            (Inherited, "intact", "new", "/other", true),
            (Inherited, "intact", "", "/db/data", true),
            (Inherited, "missing", "new", "/db/data", true),
        ] {
            let mount = Mount {
                source: source.into(),
                target: target.into(),
                ..Mount::default()
            };
            let mut found = NodeSources::default();
            for name in [recorded, source] {
                found
                    .directories
                    .extend(look(name).map(|found| (name.to_owned(), found)));
            }
            let result = check_files(&[expect(kind, recorded)], &[mount], &found);
            assert_eq!(result.is_ok(), starts, "{kind:?} {recorded}, then {source}:{target}");
        }
    }

    #[test]
    fn a_subpath_is_a_part_of_the_source() {
        for (former, next, target, filled, starts) in [
            (Some("16"), Some("17"), "/db/data", "16", false),
            (Some("16"), Some("17"), "/other", "16", false),
            (Some("16"), None, "/db/data", "16", false),
            (None, Some("17"), "/db/data", "", false),
            (Some("16"), Some("17"), "/db/data", "16 17", true),
            (Some("16"), Some("17"), "/db/data", "", true),
            (Some("16"), None, "/db", "16", true),
        ] {
            let mut files = expect(Former, "intact");
            files.subpath = former.map(str::to_owned);
            let mount = Mount {
                source: "intact".into(),
                subpath: next.map(str::to_owned),
                target: target.into(),
                ..Mount::default()
            };

            let mut found = NodeSources::default();
            let subpaths = filled.split_whitespace().map(|subpath| format!("intact/{subpath}"));
            for location in subpaths.chain(["intact".to_owned()]) {
                found.directories.insert(location, look("intact").unwrap());
            }
            let result = check_files(&[files], &[mount], &found);
            assert_eq!(result.is_ok(), starts, "{former:?}, then {next:?} at {target}");
        }
    }

    #[test]
    fn the_successor_of_a_running_service_is_offered_its_own_removal_first() {
        for length in [4, 80, 255] {
            let mut files = expect(Inherited, &"x".repeat(length));
            files.successor = Some("pg".parse().unwrap());
            let message = FilesWait {
                files,
                first_user: None,
            }
            .to_string();

            let (_, commands) = message.split_once("netctl ").unwrap();
            assert!(commands.starts_with("service rm pg;"), "{message}");
            assert!(message.len() <= MAX_MESSAGE_CHARS, "{message}");
        }
    }

    #[test]
    fn a_long_message_keeps_its_command_whole() {
        for (source, ending) in [
            ("/my files".to_owned(), " --source '/my files'".to_owned()),
            ("x".repeat(128), format!(" --source {}", "x".repeat(128))),
            ("x".repeat(255), String::new()),
        ] {
            let files = expect(Former, &source);
            let message = FilesWait {
                files,
                first_user: None,
            }
            .to_string();
            assert!(message.len() <= MAX_MESSAGE_CHARS, "{message}");
            assert!(
                message.ends_with(&format!("release db /db/data --node n1{ending}")),
                "{message}"
            );
        }
    }
}
