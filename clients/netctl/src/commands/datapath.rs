//! Tells the user which data path a node has taken, and which firewall rules that costs.

use std::time::Duration;

use model::{
    ApiError, Code, Name,
    api::{BypassedRules, DatapathChoice, ServiceView},
    bypass::Bypass,
    hint,
    row::Datapath,
};

use crate::{context::Context, output::stderr};

/// A warning must not hold up a command for long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// For a node that has just entered a cluster. It uses standard error, since scripts read the other stream by lines.
pub(super) async fn announce(cx: &Context) {
    // A netd before 0.4 lacks the route.
    let Ok(DatapathChoice { datapath, why }) = cx.client.get("/v1/datapath").await else {
        return;
    };
    stderr(&format!(
        "note: the data path is {}: {}\n",
        datapath.title(),
        hint::split(&why).0
    ));
    if datapath == Datapath::Ebpf {
        stderr(
            "note: with eBPF, rules in FORWARD and DOCKER-USER do not guard published ports; a service's --allow-from does\n",
        );
    }
}

/// Empty under a leader before 0.4, which cannot tell.
pub(super) async fn bypassed_rules(cx: &Context) -> Result<Vec<BypassedRules>, ApiError> {
    match cx
        .client
        .clone()
        .with_timeout(TIMEOUT)
        .get("/v1/cluster/bypassed-rules")
        .await
    {
        Err(e) if matches!(e.code, Code::NotFound | Code::Unsupported) => Ok(Vec::new()),
        other => other,
    }
}

pub(super) fn warning(view: &ServiceView, hosts: &[BypassedRules]) -> Option<String> {
    let bypass = Bypass::of_service(&view.service, hosts)?;
    Some(hint::inline(
        &format!("{}: {bypass}", view.name),
        &bypass.command(&view.name),
    ))
}

/// Warns of those of the services whose ports bypass a rule. After a failure, `status` still shows the warning.
pub(super) async fn warn(cx: &Context, services: &[Name]) {
    let hosts = bypassed_rules(cx).await.unwrap_or_default();
    if hosts.is_empty() {
        return;
    }
    for name in services {
        if let Ok(view) = cx.client.get(&format!("/v1/services/{name}")).await
            && let Some(text) = warning(&view, &hosts)
        {
            stderr(&format!("warning: {text}\n"));
        }
    }
}
