//! The rules that let the HTTPS proxy reach a routed port. The story `proxy_reach` checks them with iptables-legacy.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;
use model::https::PROXY;
use tests::{SERVICE, address_kept, tally};

use super::scene::{ANSWER_LIMIT, FLOWS, PUBLISHED_PORT, Scene, TARGET_PORT};
use crate::proxy_reach::{STAND_IN, attach_stand_in, prepare_routes};

const WAIT: Duration = Duration::from_secs(120);

/// Leaves the service with a route in place of its published TCP port, which the proxy needs.
pub(super) fn reaches_only_the_routed_port(scene: &Scene<'_>) -> Result<()> {
    let n1 = scene.n1;
    prepare_routes(n1)?;
    n1.netctl(&format!("service unpublish {SERVICE} {PUBLISHED_PORT}/tcp"))?
        .ok()?;
    let publish = format!("service publish {SERVICE} https://web.sites.test={TARGET_PORT} --certificate sites -d");
    n1.netctl(&publish)?.ok()?;
    attach_stand_in(n1)?;
    n1.attach("neighbour", PROXY, None)?;

    let limit = ANSWER_LIMIT.as_millis();
    let request = format!(
        "--to {}:{TARGET_PORT} -n {FLOWS} --rate 200 --timeout-ms {limit}",
        scene.vips[0]
    );
    eventually("both tasks to answer the proxy", WAIT, || {
        Ok(address_kept(n1, Some(STAND_IN), &request)?.answered.len() == 2)
    })?;

    for (netns, flags) in [(STAND_IN, "--udp"), ("neighbour", "")] {
        let seen = tally(n1, Some(netns), &format!("{request} {flags}"))?;
        ensure!(seen.ok() == 0, "{netns} {flags}: {seen}");
    }
    Ok(())
}
