//! Metrics about the HTTPS certificates of public names: their lifetimes, and failed orders.

use model::api::HttpsView;
use netd_leader::https::Stored;
use netd_lifecycle::ClusterMember;
use netd_util::clock::unix_secs;

use super::{catalog, exposition::Exposition};

/// Writes one series for each name. Does nothing on a worker, since the certificates are in the managers' log.
pub(super) fn write(out: &mut Exposition, member: &ClusterMember) {
    let Some(manager) = member.manager_now() else { return };
    let mut views = Stored::read(&manager).routes().views(unix_secs(), |_| false);
    // The routes of one name share its certificate. The first has the shortest path.
    views.dedup_by(|route, first| route.name == first.name);

    out.family(&catalog::HTTPS_ISSUE_TIMESTAMP_SECONDS);
    write_samples(out, &views, |view| view.issued_at);

    out.family(&catalog::HTTPS_EXPIRY_TIMESTAMP_SECONDS);
    write_samples(out, &views, |view| view.expires_at);

    out.family(&catalog::HTTPS_ORDER_FAILED);
    write_samples(out, &views, |view| Some(view.order_failed.into()));
}

/// Adds a sample to the current metric for each name that has a value.
fn write_samples(out: &mut Exposition, views: &[HttpsView], value_of: fn(&HttpsView) -> Option<u64>) {
    for view in views {
        if let Some(value) = value_of(view) {
            out.sample(&[("name", &view.name), ("service", view.service.as_str())], value);
        }
    }
}
