//! The secrets in which services keep their logins for a registry. Docker's clients do not see them.

use model::intent::Service;

/// The beginning of their names. The rest is random, because a hash of the content would help to guess the password.
pub const HIDDEN_PREFIX: &str = "netd.registry-auth.";

/// The label of such a secret that names its service.
pub const OWNER_LABEL: &str = "netd.registry-auth";

/// Returns the names of the secrets that a service pulls with: currently, during its rollout, or after a rollback.
pub fn credentials_of(service: &Service) -> impl Iterator<Item = &String> {
    let pending = service
        .rollout
        .iter()
        .flat_map(|rollout| &rollout.pending)
        .map(|pending| &*pending.spec);
    let specs = pending.chain(service.previous.as_deref()).chain([&service.spec]);
    specs.filter_map(|spec| spec.run().registry_secret.as_ref())
}
