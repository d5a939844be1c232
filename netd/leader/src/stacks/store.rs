//! Stores deployments among the managers' secrets, which reach no worker. The values are JSON:
//!
//! | key | value |
//! |---|---|
//! | `stack.open.STACK/ID` | the [`Head`] of a deployment that waits or runs |
//! | `stack.work.STACK/ID/VERSION/N` | a piece of its [`Work`] |
//! | `stack.ended.STACK/ID` | the head of one that has ended |
//!
//! The pieces are written first, so a deployment of any size takes effect with one entry of the log, its head's.

use std::collections::{BTreeMap, BTreeSet};

use cluster::state::{Command, MAX_COMMAND, Secret};
use model::{
    ApiError, Code,
    api::{DeploymentView, FileKind, ObjectChange, StackSpec},
};
use netd_deployments::deploy::{Plan, Progress};
use netd_manager::Manager;
use netd_util::clock::unix_secs;
use serde::{Deserialize, Serialize};

use super::Options;

const OPEN_PREFIX: &str = "stack.open.";
const WORK_PREFIX: &str = "stack.work.";
const ENDED_PREFIX: &str = "stack.ended.";

const PIECE_BYTES: usize = MAX_COMMAND / 4 * 3;
/// A client that watches a deployment has this many seconds to read its end. Then only a stack's last one stays.
const ENDED_LIFETIME_SECS: u64 = 600;
/// The most ended deployments that are kept for one stack.
const MAX_ENDED: usize = 16;
/// The most notes, and the most warnings, that a head keeps.
const MAX_LINES: usize = 200;
/// The most changed fields that it names.
const MAX_FIELDS: usize = 500;

type Edits = BTreeMap<String, Option<Secret>>;

/// The part of a deployment that changes as it goes on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) stack: String,
    /// Its place among the stack's deployments.
    pub(super) sequence: u64,
    pub(super) options: Options,
    /// Whether it is of a Compose project.
    pub(super) is_project: bool,
    /// If set, only the leader of this term of Raft may carry it out.
    pub(super) only_in_term: Option<u64>,
    pub(super) view: DeploymentView,
    pub(super) progress: Progress,
    /// The secrets and configs that its submission has created, without the logins.
    pub(super) created_files: Vec<ObjectChange>,
    /// The secrets and configs that its services need, including the logins.
    pub(super) needed_files: BTreeSet<(FileKind, String)>,
    /// Counts the writes of its [`Work`].
    pub(super) version: u32,
    /// When it was admitted, in milliseconds since 1970.
    pub(super) admitted_at_ms: u64,
    /// When it has ended, in seconds since 1970.
    pub(super) ended_at: u64,
}

/// What a deployment is to do.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Work {
    /// A request that waits for its turn. It has no secrets, configs or logins any more.
    Deploy(Box<StackSpec>),
    /// A rollback that waits for its turn.
    Rollback,
    Admitted(Box<Plan>),
}

impl Head {
    pub(super) fn note(&mut self, text: String) {
        add_once(&mut self.view.notes, text);
    }

    pub(super) fn warn(&mut self, text: String) {
        add_once(&mut self.view.warnings, text);
    }

    /// Lets the view show how far the changes of `plan` have come.
    pub(super) fn show_changes(&mut self, plan: &Plan) {
        self.view.changes = [self.created_files.clone(), plan.list_changes(&self.progress)].concat();
        let mut room = if self.options.is_dry_run {
            usize::MAX
        } else {
            MAX_FIELDS
        };
        for change in &mut self.view.changes {
            change.fields.truncate(room);
            room -= change.fields.len();
        }
    }

    /// Fails unless the head fits into one entry of the log, with room for its progress.
    pub(super) fn check_size(&self) -> Result<(), ApiError> {
        if encode(self)?.0.len() <= MAX_COMMAND / 2 {
            return Ok(());
        }
        let message = format!(
            "the names of the objects of {} exceed {} KiB",
            self.stack,
            MAX_COMMAND >> 11
        );
        Err(ApiError::new(Code::Invalid, message, "deploy it in parts, with --only"))
    }

    pub(super) fn mark_files_as_created(&mut self) {
        let shown = self.view.changes.iter_mut().take(self.created_files.len());
        shown
            .chain(&mut self.created_files)
            .for_each(|file| file.is_made = true);
    }

    fn key(&self, prefix: &str) -> String {
        format!("{prefix}{}/{}", self.stack, self.view.id)
    }

    fn work_prefix(&self) -> String {
        format!("{}/{}/", self.key(WORK_PREFIX), self.version)
    }
}

fn add_once(lines: &mut Vec<String>, text: String) {
    if lines.len() < MAX_LINES && !lines.contains(&text) {
        lines.push(text);
    }
}

fn with_prefix<'a>(
    stored: &'a BTreeMap<String, Secret>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Secret)> {
    let from_prefix = stored.range(prefix.to_owned()..);
    from_prefix.take_while(move |(key, _)| key.starts_with(prefix))
}

/// A head that cannot be read is of a later release, and stays for a leader of that release.
fn read_heads(manager: &Manager, prefixes: &[String]) -> Vec<Head> {
    let mut heads = Vec::<Head>::new();
    manager.store.with(|state| {
        let values = prefixes.iter().flat_map(|prefix| with_prefix(state.secrets(), prefix));
        heads.extend(values.filter_map(|(_, Secret(json))| serde_json::from_slice(json).ok()));
    });
    heads.sort_by_key(|head| head.sequence);
    heads
}

/// Returns the deployments of `stack`, the oldest first.
pub(super) fn list(manager: &Manager, stack: &str) -> Vec<Head> {
    read_heads(
        manager,
        &[OPEN_PREFIX, ENDED_PREFIX].map(|prefix| format!("{prefix}{stack}/")),
    )
}

/// Returns those that have not ended. The first one has the turn.
pub(super) fn list_open(manager: &Manager, stack: &str) -> Vec<Head> {
    read_heads(manager, &[format!("{OPEN_PREFIX}{stack}/")])
}

pub(super) fn find(manager: &Manager, stack: &str, id: u64) -> Option<Head> {
    manager.store.with(|state| {
        let mut keys = [OPEN_PREFIX, ENDED_PREFIX].into_iter();
        let json = keys.find_map(|prefix| state.secret(&format!("{prefix}{stack}/{id}")))?;
        serde_json::from_slice(json).ok()
    })
}

/// Whether the deployment has not ended, as by a cancellation.
pub(super) fn is_open(manager: &Manager, head: &Head) -> bool {
    manager
        .store
        .with(|state| state.secret(&head.key(OPEN_PREFIX)).is_some())
}

/// Returns the stacks with a deployment that has not ended.
pub(super) fn list_busy_stacks(manager: &Manager) -> BTreeSet<String> {
    manager.store.with(|state| {
        let keys = with_prefix(state.secrets(), OPEN_PREFIX).map(|(key, _)| &key[OPEN_PREFIX.len()..]);
        keys.filter_map(|key| Some(key.rsplit_once('/')?.0.to_owned()))
            .collect()
    })
}

/// Returns a stack whose unfinished deployment needs this secret or config.
pub fn find_user_of_file(manager: &Manager, kind: FileKind, name: &str) -> Option<String> {
    let file = (kind, name.to_owned());
    let mut open = read_heads(manager, &[OPEN_PREFIX.to_owned()]).into_iter();
    open.find(|head| head.needed_files.contains(&file))
        .map(|head| head.stack)
}

pub(super) fn read_work(manager: &Manager, head: &Head) -> Result<Work, ApiError> {
    let mut json = Vec::new();
    manager.store.with(|state| {
        for (_, Secret(piece)) in with_prefix(state.secrets(), &head.work_prefix()) {
            json.extend_from_slice(piece);
        }
    });
    serde_json::from_slice(&json).map_err(|error| {
        let message = format!("the stored deployment of {} cannot be read: {error}", head.stack);
        ApiError::new(Code::Conflict, message, "deploy again")
    })
}

/// Stores the head of a deployment that goes on. `work` replaces the stored one.
pub(super) async fn write(manager: &Manager, head: &mut Head, work: Option<&Work>) -> Result<(), ApiError> {
    let mut next = head.clone();
    let mut edits = Edits::new();
    if let Some(work) = work {
        next.version += 1;
        // This also clears what an interrupted write of the same version has left.
        let mut piece_edits = delete_work(manager, &next, Some(head));
        for (number, piece) in encode(work)?.0.chunks(PIECE_BYTES).enumerate() {
            piece_edits.insert(
                format!("{}{number:06}", next.work_prefix()),
                Some(Secret(piece.to_vec())),
            );
            propose(manager, std::mem::take(&mut piece_edits)).await?;
        }
        edits = delete_work(manager, head, Some(&next));
    }
    edits.insert(next.key(OPEN_PREFIX), Some(encode(&next)?));
    propose(manager, edits).await?;
    *head = next;
    Ok(())
}

/// Stores the end of a deployment, and deletes what nobody needs any more.
pub(super) async fn write_end(manager: &Manager, mut head: Head) -> Result<(), ApiError> {
    head.ended_at = unix_secs();
    head.progress = Progress::default();
    head.needed_files.clear();

    let mut edits = delete_work(manager, &head, None);
    let intent = manager.store.with(|state| state.intent());
    let labels = intent.services.values().map(|service| &service.spec.labels);
    let deployed = BTreeSet::from_iter(labels.filter_map(|labels| labels.get(model::STACK_LABEL)));

    let mut newer = BTreeMap::from([(head.stack.clone(), 1)]);
    for other in read_heads(manager, &[ENDED_PREFIX.to_owned()]).iter().rev() {
        let count = newer.entry(other.stack.clone()).or_default();
        let is_last = *count == 0 && deployed.contains(&other.stack);
        let is_recent = *count < MAX_ENDED && other.ended_at + ENDED_LIFETIME_SECS > head.ended_at;
        if !is_last && !is_recent {
            edits.insert(other.key(ENDED_PREFIX), None);
        }
        *count += 1;
    }

    // An interrupted submission leaves pieces without a head. The caller holds the stack's lock, so none is under way.
    if list_open(manager, &head.stack).len() == 1 {
        edits.extend(delete_keys(manager, &format!("{WORK_PREFIX}{}/", head.stack)));
    }
    edits.insert(head.key(OPEN_PREFIX), None);
    edits.insert(head.key(ENDED_PREFIX), Some(encode(&head)?));
    propose(manager, edits).await
}

/// Deletes the pieces of all versions of a deployment's work, except that of `kept`.
fn delete_work(manager: &Manager, head: &Head, kept: Option<&Head>) -> Edits {
    let mut edits = delete_keys(manager, &format!("{}/", head.key(WORK_PREFIX)));
    edits.retain(|key, _| kept.is_none_or(|kept| !key.starts_with(&kept.work_prefix())));
    edits
}

fn delete_keys(manager: &Manager, prefix: &str) -> Edits {
    let delete = |(key, _): (&String, &Secret)| (key.clone(), None);
    manager
        .store
        .with(|state| with_prefix(state.secrets(), prefix).map(delete).collect())
}

fn encode(value: &impl Serialize) -> Result<Secret, ApiError> {
    let json = serde_json::to_vec(value).map_err(|e| ApiError::internal("storing a deployment", e))?;
    Ok(Secret(json))
}

/// The command is never forwarded to another manager, so a deposed leader overwrites nothing.
async fn propose(manager: &Manager, edits: Edits) -> Result<(), ApiError> {
    manager.propose_here(rand::random(), Command::SetSecrets(edits)).await?;
    Ok(())
}
