//! A client's change on the leader: it takes effect once, and only if its condition holds.

use std::{sync::atomic::Ordering, time::Duration};

use cluster::{
    encryption::older_nodes::only_requires_encryption,
    state::{Applied, Command, Note, State, extended_syntax},
    view::{
        Release, fields_known_to_all, known_to_all, known_to_managers, name_known_to_all, node_row, some_run_older,
    },
};
use model::{ApiError, Code};

use crate::{
    Manager,
    request_id::{self, REQUEST, RequestId},
    store::ProposeError,
};

/// Longest wait for the row in which a node tells its release.
const ROW_PATIENCE: Duration = Duration::from_secs(3);

/// A client's demand on the object that it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// Creating an equal object, or removing a missing one, succeeds with [`Applied::Unchanged`].
    None,
    /// An object to create must be new, and any other must exist.
    Strict,
    /// The object must have one of these entity tags.
    Tags(Vec<String>),
}

/// The result of a change, the same for each repeat of its request.
#[derive(Debug)]
pub struct Changed {
    pub revision: u64,
    pub applied: Applied,
    pub note: Option<Note>,
}

impl Manager {
    /// Waits, once a term, until this leader knows the requests that its predecessors applied.
    pub async fn settle_term(&self) -> Result<(), ProposeError> {
        let (term, settled) = (
            self.store.watch_status().borrow().term,
            &self.open_requests.settled_term,
        );
        if settled.load(Ordering::Acquire) != term {
            self.store.settle().await?;
            self.catch_up();
            settled.store(term, Ordering::Release);
        }
        Ok(())
    }

    /// Runs `handler` with the current request's id bound to `content`. `None`: the id was another request's. Call
    /// [`Manager::settle_term`] first.
    pub async fn bind_request<T>(&self, content: &[u8], handler: impl Future<Output = T>) -> Option<T> {
        let Ok(client) = REQUEST.try_with(|r| r.first) else {
            return Some(handler.await);
        };
        let id = RequestId::bound(client, content);
        let _open = self.open_requests.open(client, &id)?;
        let (earlier, began_unbound) = self.store.with(|state| {
            (
                state.remembered_in(id.namesakes()).next(),
                state.remembered(client).is_some(),
            )
        });
        let bind = match earlier {
            Some(earlier) if id.own().contains(&earlier) => true,
            Some(_) => return None,
            None => !began_unbound && self.all_upgraded("a bound request id").is_ok(),
        };
        Some(
            REQUEST
                .scope(if bind { id } else { RequestId::new(client) }, handler)
                .await,
        )
    }

    /// Refuses a command that a node of an older release could not read. The log keeps even those that it refuses.
    fn check_releases(&self, command: &Command) -> Result<(), ApiError> {
        for name in command.names().filter(|name| name.is_newer()) {
            name_known_to_all(&self.node.intent(), &self.node.facts(), name)?;
        }
        let (intent, facts) = (self.node.intent(), self.node.facts());
        if only_requires_encryption(command) && some_run_older(&intent, &facts, Release(0, 3)) {
            // An older manager would stop at the command. Older workers wait for addresses.
            known_to_managers(&intent, &facts, Release(0, 3), "an encrypted network")?;
            return known_to_all(&intent, &facts, Release(0, 2), "an encrypted network");
        }
        let in_log = self.store.with(State::fields_release);
        fields_known_to_all(&intent, &facts, command.requirement(), in_log)?;
        match command {
            Command::Annotated { .. } => self.all_upgraded("an annotation or a network's label"),
            _ => Ok(()),
        }
    }

    /// Checks the templates in a command, and switches the extended syntax on if it is the first to need that.
    async fn allow_syntax(&self, command: &Command) -> Result<(), ApiError> {
        let (intent, files) = self.store.with(|state| (state.intent(), state.files().clone()));
        let needed = extended_syntax::needed_by(&intent, &files, command)?;
        let Some(what) = needed.filter(|_| !intent.fields.cluster.extended_syntax) else {
            return Ok(());
        };
        self.await_fields(Release(0, 3), &what).await?;
        self.store.with(State::clone).try_with_extended_syntax(command)?;
        // Under an id of its own, so that a repeat of the request finds its commands under theirs.
        self.propose_as(None, extended_syntax::switch()).await.map(drop)
    }

    /// Refuses `what` unless the gate lets the named fields of a release pass.
    pub fn require_fields(&self, release: Release, what: &str) -> Result<(), ApiError> {
        let (intent, facts) = (self.node.intent(), self.node.facts());
        match self.store.with(State::fields_release) >= Some(release) && !some_run_older(&intent, &facts, release) {
            true => Ok(()),
            false => known_to_all(&intent, &facts, release, what),
        }
    }

    /// Like [`Manager::require_fields`], but gives a node that has just joined the time to tell its release.
    pub async fn await_fields(&self, release: Release, what: &str) -> Result<(), ApiError> {
        self.with_all_rows(|| self.require_fields(release, what)).await
    }

    /// Repeats a failed check of releases once every node has a row, because a node without one counts as older.
    async fn with_all_rows(&self, check: impl Fn() -> Result<(), ApiError>) -> Result<(), ApiError> {
        if check().is_ok() {
            return Ok(());
        }
        let (intent, mut facts) = (self.node.intent(), self.node.facts.clone());
        let complete = facts.wait_for(|facts| intent.nodes.keys().all(|id| node_row(facts, *id).is_some()));
        drop(tokio::time::timeout(ROW_PATIENCE, complete).await);
        check()
    }

    /// Adds the object's entity tag if `tags` has its version. `apply` must not depend on stamps.
    fn resolve_version(&self, mut tags: Vec<String>, command: &Command) -> Vec<String> {
        let current = self.store.with(|state| {
            let key = command.object()?;
            state
                .tag(&key)
                .filter(|tag| !tags.contains(tag) && tags.contains(&state.intent().meta(&key).version.to_string()))
        });
        tags.extend(current);
        tags
    }

    pub(crate) fn all_upgraded(&self, what: &str) -> Result<(), ApiError> {
        known_to_managers(&self.node.intent(), &self.node.facts(), Release(0, 2), what)
    }

    /// Refuses `what` if the current request is handled as in release 0.1.
    pub fn require_bound(&self, what: &str) -> Result<(), ApiError> {
        if request_id::is_bound() {
            return Ok(());
        }
        self.all_upgraded(what)?;
        let error = ApiError::new(
            Code::Conflict,
            "this request id was used while a manager ran netd 0.1",
            "send a new id",
        );
        Err(error.because("request_id_reused").about("request", "self"))
    }

    /// Proposes the command that `prepare` has checked. A repeated request gets its first result without these checks,
    /// which its own effect may now fail.
    pub async fn change<E: From<ApiError>>(
        &self,
        condition: &Condition,
        prepare: impl Future<Output = Result<Command, E>>,
    ) -> Result<Changed, E> {
        if matches!(condition, Condition::Tags(_)) {
            self.require_bound("If-Match")?;
        }
        let id = request_id::is_bound().then(request_id::next).flatten();
        let remembered = || self.remembered(id?, condition);
        if let Some(first) = remembered() {
            return Ok(first?);
        }
        let checked = async {
            let command = prepare.await?;
            self.with_all_rows(|| self.check_releases(&command)).await?;
            let reservation = self
                .annotation_quota
                .reserve(&command, || self.store.with(State::intent))?;
            self.allow_syntax(&command).await?;
            let room = self.make_room(&command, crate::addresses::CLIENT_PATIENCE).await?;
            Ok::<_, E>((command, room, reservation))
        };
        let (command, room, _reservation) = match checked.await {
            Ok(checked) => checked,
            // A concurrent try of this request may have overtaken the checks.
            Err(e) => return Ok(remembered().ok_or(e)??),
        };
        let command = match condition {
            Condition::Tags(tags) => Command::IfMatch {
                tags: self.resolve_version(tags.clone(), &command),
                command: Box::new(command),
            },
            _ => command,
        };
        let note = Note::of(&command);
        let result = self.propose_as(id.or_else(request_id::next), command).await;
        if result.as_ref().is_err_and(|e| !e.retryable) && !self.leads() {
            // A successor refused it, and its note is not here yet. Without the note the refusal stands.
            let _ = tokio::time::timeout(crate::ASK, self.settle()).await;
        }
        let changed = remembered().unwrap_or_else(|| {
            let (revision, applied) = result?;
            Ok(Changed {
                revision,
                applied,
                note,
            })
        });
        changed.map_err(|e| room.explain(e).into())
    }

    fn remembered(&self, id: u128, condition: &Condition) -> Option<Result<Changed, ApiError>> {
        let (outcome, note) = self.store.with(|state| state.remembered(id))?;
        let (revision, applied) = match (outcome, &note, condition) {
            (Ok(done), ..) => done,
            (Err(_), Some(Note::Satisfied(revision)), Condition::None) => (*revision, Applied::Unchanged),
            (Err(refusal), ..) => return Some(Err(refusal.into())),
        };
        Some(Ok(Changed {
            revision,
            applied,
            note,
        }))
    }

    /// The revision of a command that an earlier try of the current request has applied.
    pub fn took_effect(&self) -> Option<u64> {
        let own = request_id::is_bound().then(|| REQUEST.with(RequestId::own))?;
        let done = self
            .store
            .with(|state| state.remembered_in(own).find_map(|id| state.remembered(id)?.0.ok()));
        done.map(|(revision, _)| revision)
    }
}
