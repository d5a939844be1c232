//! Traces of a real client in an office behind a gateway.

use anyhow::ensure;
use lab::Lab;
use model::api::HopKind::{Backend, Forward, Reply};
use tests::{tally, trace_fails, trace_passes, vip_of, while_connecting};

use super::capture::hop;

const CLIENT: &str = "192.168.9.2";
const CONNECT_OFFICE: &str = "
    ip link add lan netns vpn2 type veth peer name lan netns office
    ip -n vpn2 addr add 192.168.9.1/24 dev lan
    ip -n office addr add 192.168.9.2/24 dev lan
    ip -n vpn2 link set lan up
    ip -n office link set lan up
    ip -n office route add default via 192.168.9.1";

/// The service `vpn` has a gateway on n1 and on n2. The office is behind the second one.
pub(super) fn trace_office(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let vip = vip_of(n1, "web")?.v4;
    let refused = n1.netctl(&format!("trace {CLIENT} {vip}:80"))?;
    ensure!(refused.code == 2 && refused.stderr.contains("--gateway"), "{refused:?}");

    n1.netctl("service create vpn --network app --gateway")?.ok()?;
    let standby = n1.attach("vpn1", "app", Some("vpn"))?.v4;
    n1.serve_in_netns("vpn1", "vpn1", &["lab-tool", "serve", "--port", "80"])?;
    n2.attach("vpn2", "app", Some("vpn"))?;
    n2.make_netns("office")?;
    n2.script(CONNECT_OFFICE, &[])?;
    tests::known(lab, "vpn", 2)?;
    tests::answers_ping(n2, "office", &vip.to_string())?;

    let connect = |to: &str| tally(n2, Some("office"), &format!("--to {to}:80 -n 1 --timeout-ms 400"));
    let to_web = format!("{CLIENT} web:80");
    let trace = while_connecting(|| trace_passes(n1, &to_web), || connect(&vip.to_string()))?;
    ensure!(hop(&trace, Forward)?.detail.starts_with("vpn2 forwards") && hop(&trace, Backend)?.node == "n2");

    // Only a VIP's answers return without a route.
    while_connecting(
        || {
            trace_fails(
                n1,
                &format!("{CLIENT} vpn1:80"),
                (Reply, "n1", "task_route"),
                "not via the gateway vpn2",
            )
        },
        || connect(&standby),
    )?;

    // `policy check` counts the gateway's guard once the client routes via it.
    let task = n1.attach("t2", "app", None)?.v4;
    let check = format!("policy check {task} {CLIENT}:80");
    n1.netctl("service update vpn --policy-in enforce")?.ok()?;
    n1.netctl(&check)?.ok()?;
    n1.sh_in(Some("t2"), &format!("ip route add {CLIENT} via {standby}"))?
        .ok()?;
    let denied = n1.netctl(&check)?;
    ensure!(denied.code == 5 && denied.stderr.contains("vpn:80"), "{denied:?}");
    Ok(())
}
