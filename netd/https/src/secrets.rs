//! How this package reads secrets, without knowing where the managers store them.

/// Read access to the secrets that the managers replicate.
pub trait Secrets {
    /// Looks up one of netd's internal secrets, which no task can mount.
    fn of_managers(&self, name: &str) -> Option<&[u8]>;
    /// Looks up a secret that a user has created.
    fn of_users(&self, name: &str) -> Option<&[u8]>;
}
