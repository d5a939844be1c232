//! The lines of `netctl status` about DNS.
//!
//! An eBPF program answers the names of services from a table in the kernel, and netd answers the other
//! queries. The kernel keeps answering while netd is down, but nobody refreshes its table then.

use model::{
    ApiError, Code,
    api::{NAMES_REFRESHED_FILE, NamesStatus},
    units,
};
use netd_client::Target;

/// Describes who answers queries on this node. Returns `None` if it serves neither a namespace nor the
/// host.
pub(super) fn summary(names: &NamesStatus) -> Option<String> {
    if names.namespaces == 0 && names.host_listener.is_none() {
        return None;
    }

    let mut parts = Vec::new();
    if names.kernel_namespaces > 0 {
        parts.push(format!(
            "in the kernel for {}/{} namespaces ({} names, {} answers)",
            names.kernel_namespaces, names.namespaces, names.kernel_names, names.kernel_answers
        ));
    }
    parts.push(format!("by netd ({} queries)", names.daemon_queries));
    parts.extend(names.host_listener.map(|at| format!("for the host on {at}")));
    parts.extend(names.reason.clone());
    Some(parts.join("; "))
}

/// Adds the age of the kernel's table to the error of a netd that is down on this host.
pub(super) fn with_table_age(mut error: ApiError, target: &Target) -> ApiError {
    if let (Code::Unreachable, Target::Unix(socket)) = (&error.code, target)
        && let Ok(file) = socket.with_file_name(NAMES_REFRESHED_FILE).metadata()
        && let Some(age) = file.modified().ok().and_then(|at| at.elapsed().ok())
    {
        let age = units::show_time(age.as_secs().max(1) * 1000);
        error.message += &format!("; the kernel answers names from a table last refreshed {age} ago");
    }
    error
}
