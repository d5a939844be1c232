//! The certificates of HTTPS, from a manager's own log.

use model::api::HttpsView;
use netd_leader::https::Stored;
use netd_lifecycle::ClusterMember;
use netd_util::clock::unix_secs;

use super::exposition::Exposition;

pub(super) fn write(out: &mut Exposition, c: &ClusterMember) {
    let Some(m) = c.manager_now() else { return };
    let views = Stored::read(&m).routes().views(unix_secs(), |_, _| false);
    let mut family = |name, help, value: fn(&HttpsView) -> Option<u64>| {
        out.gauge(name, help);
        for (view, value) in views.iter().filter_map(|view| Some((view, value(view)?))) {
            out.sample(&[("name", &view.name), ("service", view.service.as_str())], value);
        }
    };
    family(
        "netd_https_issue_timestamp_seconds",
        "Start of a public name's certificate.",
        |view| view.issued_at,
    );
    family(
        "netd_https_expiry_timestamp_seconds",
        "End of a public name's certificate.",
        |view| view.expires_at,
    );
    family(
        "netd_https_order_failed",
        "Whether the last order for a name has failed.",
        |view| Some(view.order_failed.into()),
    );
}
