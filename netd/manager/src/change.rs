//! Carries out a client's change on the leader, so that it takes effect once, and only if its precondition holds.
//!
//! The API calls [`Manager::settle_term`], wraps its handler in [`Manager::bind_request`], and the handler calls
//! [`Manager::change`]. The state machine remembers the outcome of recent commands by their id, with a [`Note`] about
//! each. A retried request derives the same ids (see `request_id`), and so gets its first outcome again.

use std::sync::atomic::Ordering;

use cluster::state::{Applied, Command, Note, State, extended_syntax};
use model::ApiError;

use crate::{
    Manager,
    request_id::{self, REQUEST, RequestId},
    store::ProposeError,
};

/// A client's precondition on the object that it changes.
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
        let term = self.store.watch_status().borrow().term;
        let settled = &self.open_requests.settled_term;
        if settled.load(Ordering::Acquire) != term {
            self.store.settle().await?;
            self.catch_up();
            settled.store(term, Ordering::Release);
        }
        Ok(())
    }

    /// Runs `handler` so that its commands get ids derived from the request id `client` and the request's `content`.
    ///
    /// Returns `None` if the client has used that id for a different request. Call [`Manager::settle_term`] first.
    pub async fn bind_request<T>(&self, client: u128, content: &[u8], handler: impl Future<Output = T>) -> Option<T> {
        let id = RequestId::bound(client, content);
        let _open = self.open_requests.open(client, &id)?;
        let earlier = self
            .store
            .with(|state| state.remembered_in(id.ids_with_same_client_id()).next());
        if earlier.is_some_and(|earlier| !id.command_ids().contains(&earlier)) {
            return None;
        }
        Some(REQUEST.scope(id, handler).await)
    }

    /// Checks the templates in a command, and switches the extended syntax on if it is the first to need that.
    async fn enable_syntax_if_needed(&self, command: &Command) -> Result<(), ApiError> {
        let (intent, files) = self.store.with(|state| (state.intent(), state.files().clone()));
        let needed = extended_syntax::needed_by(&intent, &files, command)?;
        if needed.is_none() || intent.fields.cluster.extended_syntax {
            return Ok(());
        }

        // Try the command on a copy of the state, so that a refused command does not switch the syntax on.
        self.store.with(State::clone).try_with_extended_syntax(command)?;
        // Use a random id. Taking one from the client's request would shift the ids of its commands on a retry.
        self.propose_as(None, extended_syntax::switch()).await.map(drop)
    }

    /// Adds the object's entity tag if `tags` names its current version number. The leader translates this before it
    /// proposes, because `State::apply` must not depend on version numbers.
    fn resolve_version(&self, mut tags: Vec<String>, command: &Command) -> Vec<String> {
        let current = self.store.with(|state| {
            let key = command.object()?;
            let tag = state.tag(&key)?;
            if tags.contains(&tag) {
                return None;
            }
            let version = state.intent().meta(&key).version.to_string();
            tags.contains(&version).then_some(tag)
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
            let reservation = self.text_quota.reserve(&command, || self.store.with(State::intent))?;
            self.check_tunnel_ports_free(&command).await?;
            self.enable_syntax_if_needed(&command).await?;
            let room = self.make_room(&command, crate::addresses::CLIENT_TIMEOUT).await?;
            Ok::<_, E>((command, room, reservation))
        };
        let (command, _room, _reservation) = match checked.await {
            Ok(checked) => checked,
            // A concurrent try of this request may have overtaken the checks.
            Err(e) => {
                return match remembered() {
                    Some(first) => Ok(first?),
                    None => Err(e),
                };
            }
        };

        let intent = self.store.with(State::intent);
        let command = command.dropping_unready(&intent, |name| {
            crate::rollouts::ready_slots(&intent, &self.node.facts(), name)
        });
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
            // A new leader refused the command. Catch up with its log, because the note there may say that the object
            // was in the wanted state already, which counts as success.
            let _ = tokio::time::timeout(crate::node_queries::QUERY_TIMEOUT, self.settle()).await;
        }

        if let Some(outcome) = remembered() {
            return Ok(outcome?);
        }
        let (revision, applied) = result?;
        Ok(Changed {
            revision,
            applied,
            note,
        })
    }

    /// Returns the outcome of the command `id`, if the state machine has applied it and still remembers that.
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
        let command_ids = REQUEST.try_with(RequestId::command_ids).ok()?;
        let done = self.store.with(|state| {
            state
                .remembered_in(command_ids)
                .find_map(|id| state.remembered(id)?.0.ok())
        });
        done.map(|(revision, _)| revision)
    }
}
