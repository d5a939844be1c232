//! Stops a member's subsystems and starts them again from the disk, while its tasks keep running.

use std::sync::{Arc, atomic::Ordering};

use model::ApiError;
use netd_agent::address::NodeAddress;
use netd_identity::{Credentials, NodeKey, Tls};

use crate::{ClusterMember, Daemon, member::MemberStart};

impl Daemon {
    /// Stops `member`. Fails before that if it could not start again with the identity and the addresses on the disk.
    pub(crate) async fn suspend_member(&self, member: Arc<ClusterMember>) -> Result<(), ApiError> {
        Tls::new(&self.load_credentials()?, &NodeKey::load_or_create(&self.vault)?)?;
        NodeAddress::load(&self.config)?;

        // Local tasks keep running, so watchers must not see empty assignments.
        self.restarting.store(true, Ordering::Release);
        self.cluster.send_replace(None);
        member.stop().await;
        Ok(())
    }

    pub(crate) async fn resume_member(self: &Arc<Self>) -> Result<Arc<ClusterMember>, ApiError> {
        self.start_member(self.load_credentials()?, MemberStart::FromDisk).await
    }

    /// Ends the daemon because its member could not resume, and returns the error for the client.
    ///
    /// The daemon would otherwise claim to be restarting for ever. Its service manager now tries again.
    pub(crate) fn exit_for_restart(&self, mut error: ApiError) -> ApiError {
        let _ = self.fatal.try_send(model::hint::inline(&error.message, &error.hint));
        error.message = format!("netd exits, and its tasks keep running: {}", error.message);
        error.hint = format!("systemctl restart netd\n{}", error.hint);
        error
    }

    fn load_credentials(&self) -> Result<Credentials, ApiError> {
        Credentials::load(&self.vault)?
            .ok_or_else(|| ApiError::internal("this node's credentials", "they are missing from the state directory"))
    }
}
