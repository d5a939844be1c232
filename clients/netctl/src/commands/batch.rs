//! What a verb that takes several names does when it fails for one of them.

use std::fmt::Display;

use model::{ApiError, Code};
use netd_util::text::list_at_most;
use serde::de::DeserializeOwned;

use crate::{CommandResult, context::Context};

const MAX_LISTED_NAMES: usize = 50;

/// Calls `remove` for each name, as `rm` does: a refusal does not keep the other objects.
///
/// The order of the names does not matter. An object that is in use is tried again after a later one has gone.
pub(super) async fn remove_each<T: Display>(
    names: &[T],
    mut remove: impl AsyncFnMut(&T) -> CommandResult,
) -> CommandResult {
    let mut errors = Vec::new();
    let mut pending = Vec::from_iter(names);
    while !pending.is_empty() {
        let mut in_use = Vec::new();
        // Whether a removal has succeeded after a conflict, so that another round can get further.
        let mut may_be_freed = false;
        for (index, name) in pending.iter().copied().enumerate() {
            match remove(name).await {
                Ok(()) => may_be_freed = !in_use.is_empty(),
                Err(error) if error.code == Code::Conflict => in_use.push((name, error)),
                // Without netd or a leader, each further name would only wait for the same error.
                Err(error) if matches!(error.code, Code::Unreachable | Code::Unavailable) => {
                    errors.push(with_names(error, "not tried", &pending[index + 1..]));
                    may_be_freed = false;
                    break;
                }
                Err(error) => errors.push(error),
            }
        }

        if !may_be_freed {
            errors.extend(in_use.drain(..).map(|(_, error)| error));
        }
        pending = in_use.into_iter().map(|(name, _)| name).collect();
    }
    join_errors(errors)
}

/// Calls `remove` for each name, and stops at the first error.
///
/// For the verbs whose scripts may rely on a refusal to spare the later names.
pub(super) async fn remove_until_refused<T: Display>(
    names: &[T],
    mut remove: impl AsyncFnMut(&T) -> CommandResult,
) -> CommandResult {
    for (index, name) in names.iter().enumerate() {
        if let Err(error) = remove(name).await {
            return Err(with_names(error, "not tried", &names[index + 1..]));
        }
    }
    Ok(())
}

/// Deletes a service, network, secret or config, and fails if it does not exist.
pub(super) async fn delete_existing<A: DeserializeOwned>(
    cx: &Context,
    noun: &str,
    name: &impl Display,
) -> Result<A, ApiError> {
    let path = format!("/v1/{noun}s/{name}");
    let result = cx.client.with_header("if-match", "*").delete(&path).await;
    result.map_err(|mut error| {
        // The log advises creating what is missing. It stores its refusals, so their words cannot change.
        if error.code == Code::NotFound {
            error.hint = format!("netctl {noun} ls");
        }
        error
    })
}

/// Calls `change` for each name, and returns the answers. It stops at an error, which then says how far it has come.
pub(super) async fn change_each<T: Display, A>(
    names: &[T],
    mut change: impl AsyncFnMut(&T) -> Result<A, ApiError>,
) -> Result<Vec<A>, ApiError> {
    let mut answers = Vec::new();
    for (index, name) in names.iter().enumerate() {
        match change(name).await {
            Ok(answer) => answers.push(answer),
            Err(error) => {
                let error = with_names(error, "already accepted", &names[..index]);
                return Err(with_names(error, "not tried", &names[index + 1..]));
            }
        }
    }
    Ok(answers)
}

fn with_names(mut error: ApiError, label: &str, names: &[impl Display]) -> ApiError {
    if !names.is_empty() {
        error.message += &format!("\n{label}: {}", list_at_most(names, MAX_LISTED_NAMES));
    }
    error
}

/// Joins errors into one, with the code of the first and each distinct hint. Returns `Ok` if there is none.
pub(super) fn join_errors(errors: impl IntoIterator<Item = ApiError>) -> CommandResult {
    let joined = errors.into_iter().reduce(|mut all, next| {
        all.message = format!("{}\n{}", all.message, next.message);
        if !next
            .hint
            .lines()
            .all(|line| all.hint.lines().any(|known| known == line))
        {
            all.hint = format!("{}\n{}", all.hint, next.hint).trim_start().to_owned();
        }
        all
    });
    joined.map_or(Ok(()), Err)
}
