//! The two ways in which the leader's controllers write to the Raft log on their own behalf.

use cluster::state::{Command, Secret};
use model::ApiError;
use netd_manager::{Condition, Manager};

/// Commits a command with the same checks as a client's change. Repeating a creation or a removal changes nothing.
pub(crate) async fn commit(manager: &Manager, command: Command) -> Result<(), ApiError> {
    manager.change(&Condition::None, async { Ok(command) }).await.map(drop)
}

/// Sets a secret of the managers, or removes it if `content` is `None`.
///
/// The command is never forwarded to another manager, so a deposed leader overwrites nothing.
pub(crate) async fn write_secret(manager: &Manager, name: String, content: Option<Vec<u8>>) -> Result<(), ApiError> {
    let command = Command::SetSecrets([(name, content.map(Secret))].into());
    manager.propose_here(rand::random(), command).await?;
    Ok(())
}
