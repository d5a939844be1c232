//! Notes on a node's data path, and warnings about firewall rules that miss a published port.
//!
//! The *data path* is the way in which a node forwards traffic: eBPF or IPVS.

use std::time::Duration;

use model::{
    ApiError, Name,
    api::{BypassedRules, DatapathChoice, ServiceView},
    bypass::Bypass,
    hint,
    reasons::problem_lines,
};

use crate::{context::Context, output::stderr};

/// A warning must not hold up a command for long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Prints which data path this node has chosen, after `cluster init` or `join`.
///
/// It uses standard error, since scripts read standard output by lines.
pub(super) async fn print_choice(cx: &Context) {
    // The node has joined, so a failure only costs the note.
    let Ok(DatapathChoice { datapath, why }) = cx.client.get("/v1/datapath").await else {
        return;
    };

    stderr(&format!(
        "note: the data path is {}: {}\n",
        datapath.title(),
        problem_lines::decode_line(&why).message
    ));
}

/// Fetches each host's bypassed firewall rules.
pub(super) async fn bypassed_rules(cx: &Context) -> Result<Vec<BypassedRules>, ApiError> {
    cx.client
        .clone()
        .with_timeout(TIMEOUT)
        .get("/v1/cluster/bypassed-rules")
        .await
}

/// Returns a warning with its remedy, if the service's ports bypass a rule on one of `hosts`.
pub(super) fn bypass_warning(view: &ServiceView, hosts: &[BypassedRules]) -> Option<String> {
    let bypass = Bypass::of_service(&view.service, hosts)?;
    Some(hint::inline(
        &format!("{}: {bypass}", view.name),
        &Bypass::command(&view.name),
    ))
}

/// Prints a warning for each of `services` whose ports bypass a rule.
///
/// Failed requests are ignored, because `netctl status` shows the same warnings.
pub(super) async fn warn_of_bypassed_rules(cx: &Context, services: &[Name]) {
    let hosts = bypassed_rules(cx).await.unwrap_or_default();
    if hosts.is_empty() {
        return;
    }

    for name in services {
        if let Ok(view) = cx.client.get(&format!("/v1/services/{name}")).await
            && let Some(text) = bypass_warning(&view, &hosts)
        {
            stderr(&format!("warning: {text}\n"));
        }
    }
}
