//! Logs in to a host that the user has named, and observes it.

use model::ApiError;

use crate::provision::{
    destination::Destination, host::Host, options::Options, plan::Blocked, shell::Shell, user::User,
};

/// Returns a root shell on the host and its state, or no shell and the reason, which blocks the host in the plan.
pub(crate) async fn log_in(
    destination: &Destination,
    options: &Options,
    user: &mut dyn User,
) -> (Option<Shell>, Result<Host, Blocked>) {
    user.progress(&format!("{destination}: log in ..."));
    match observe_as_root(destination, options, user).await {
        Ok((shell, host)) => (Some(shell), Ok(host)),
        Err(e) => (None, Err(Blocked::new(e.message, e.hint))),
    }
}

async fn observe_as_root(
    destination: &Destination,
    options: &Options,
    user: &mut dyn User,
) -> Result<(Shell, Host), ApiError> {
    let mut shell = Shell::over_ssh(destination, &options.ssh_options).await?;
    shell.become_root(user).await?;
    let host = Host::observe(&mut shell).await?;
    Ok((shell, host))
}
