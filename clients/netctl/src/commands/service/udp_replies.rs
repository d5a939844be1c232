//! Warns after a change of a service if the replies of its published UDP ports cannot return.

use model::{Name, Proto, api::ServiceInfo, spec::PortList};

use crate::{context::Context, output::stderr};

/// Failed requests are ignored, because `netctl status` shows the same warning.
pub(super) async fn warn_of_lost_replies(cx: &Context, name: &Name) {
    let Ok(info) = cx.client.get::<ServiceInfo>(&format!("/v1/services/{name}")).await else {
        return;
    };
    // Only containers join Docker's networks.
    let spec = &info.service.spec;
    if spec.run().image.is_none() || !PortList::of(spec).places().any(|port| port.proto == Proto::Udp) {
        return;
    }

    let networks = netd_swarm::network::list(&cx.client).await.unwrap_or_default();
    let known = networks
        .iter()
        .map(|info| (&info.name, &info.network, &info.annotations));
    if let Some(warning) = netd_swarm::service::lost_udp_replies(spec, known) {
        stderr(&format!("warning: service {name}: {warning}\n"));
    }
}
