//! A client's change on the leader: it takes effect once, and only if its condition holds.

use std::sync::atomic::Ordering;

use cluster::state::{Applied, Command, Note, State, extended_syntax};
use model::ApiError;

use crate::{
    Manager,
    request_id::{self, REQUEST, RequestId},
    store::ProposeError,
};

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

    /// Runs `handler` with the id of the `client` bound to `content`. `None`: the id was another request's. Call
    /// [`Manager::settle_term`] first.
    pub async fn bind_request<T>(&self, client: u128, content: &[u8], handler: impl Future<Output = T>) -> Option<T> {
        let id = RequestId::bound(client, content);
        let _open = self.open_requests.open(client, &id)?;
        let earlier = self.store.with(|state| state.remembered_in(id.namesakes()).next());
        if earlier.is_some_and(|earlier| !id.own().contains(&earlier)) {
            return None;
        }
        Some(REQUEST.scope(id, handler).await)
    }

    /// Checks the templates in a command, and switches the extended syntax on if it is the first to need that.
    async fn allow_syntax(&self, command: &Command) -> Result<(), ApiError> {
        let (intent, files) = self.store.with(|state| (state.intent(), state.files().clone()));
        let needed = extended_syntax::needed_by(&intent, &files, command)?;
        if needed.is_none() || intent.fields.cluster.extended_syntax {
            return Ok(());
        }
        self.store.with(State::clone).try_with_extended_syntax(command)?;
        // Under an id of its own, so that a repeat of the request finds its commands under theirs.
        self.propose_as(None, extended_syntax::switch()).await.map(drop)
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

    /// Proposes the command that `prepare` has checked. A repeated request gets its first result without these checks,
    /// which its own effect may now fail.
    pub async fn change<E: From<ApiError>>(
        &self,
        condition: &Condition,
        prepare: impl Future<Output = Result<Command, E>>,
    ) -> Result<Changed, E> {
        let id = request_id::next();
        let remembered = || self.remembered(id?, condition);
        if let Some(first) = remembered() {
            return Ok(first?);
        }
        let checked = async {
            self.await_survivors().await?;
            let command = prepare.await?;
            let reservation = self
                .annotation_quota
                .reserve(&command, || self.store.with(State::intent))?;
            self.own_ports_free(&command).await?;
            self.allow_syntax(&command).await?;
            let room = self.make_room(&command, crate::addresses::CLIENT_PATIENCE).await?;
            Ok::<_, E>((command, room, reservation))
        };
        let (command, _room, _reservation) = match checked.await {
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
        let result = self.propose_as(id, command).await;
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
        Ok(changed?)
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
        let own = REQUEST.try_with(RequestId::own).ok()?;
        let done = self
            .store
            .with(|state| state.remembered_in(own).find_map(|id| state.remembered(id)?.0.ok()));
        done.map(|(revision, _)| revision)
    }
}
