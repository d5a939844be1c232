//! The leader's preview of a whole stack, as `stack deploy` uses it. Its files have no replicas, so no container runs.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output};
use model::api::{GuardEffect, StackPreview};
use serde_json::{Value, json};
use tests::containers::form_docker_cluster;

/// Text to replace in [`STACK`], and its replacement.
type Edit<'a> = (&'a str, &'a str);

const STACK: &str = "
services:
  web:
    image: web:1
    deploy:
      replicas: 0
      labels:
        netd.https: shop.test=80
        netd.https.password: shop_staff
        netd.allow-from: 192.0.2.0/24
    secrets: [staff]
  db:
    image: db:1
    ports: ['127.0.0.1:5432:5432']
    volumes: ['rows:/data']
    deploy: {replicas: 0}
  # more services
volumes: {rows: {}, fresh: {}}
secrets: {staff: {file: /run/staff}}
networks: {default: {ipam: {config: [{subnet: 172.29.0.0/24}]}}}
";
const MORE: &str = "# more services";

pub(super) fn story(lab: &Lab) -> Result<()> {
    form_docker_cluster(lab, false)?;
    // The requests pass from this worker to the leader.
    let host = lab.host("n2")?;
    let settings = "worker-access=operate acme-email=a@shop.test acme-directory=https://127.0.0.1:1/none";
    lab.host("n1")?.netctl(&format!("cluster update {settings}"))?.ok()?;
    std::fs::write(host.path_from_outside("/run/staff"), "anna:secret")?;
    std::fs::write(host.path_from_outside("/run/malformed"), "no colon")?;

    later_steps_see_earlier_ones(host).context("a new stack")?;
    the_effects_are_listed(host).context("routes, guards and data")?;
    only_a_pruned_service_frees_its_address(host).context("a fixed address")?;
    a_vip_passes_between_services(host).context("a fixed VIP")?;
    a_step_must_not_open_a_guarded_path(host).context("a split service")?;
    a_stack_beyond_one_request_is_still_checked(host).context("a large stack")
}

/// Each of these faults shows only beside objects that the same deployment creates.
fn later_steps_see_earlier_ones(host: &Host) -> Result<()> {
    let service = |keys: &str| format!("more: {{image: more:1, deploy: {{replicas: 0}}, {keys}}}");
    let labelled = |label: &str| format!("more: {{image: more:1, deploy: {{replicas: 0, labels: {{{label}}}}}}}");

    for (edit, exit_code, words) in [
        (
            (MORE, &*service("ports: ['5432:1']")),
            1,
            "is published by the service shop_db",
        ),
        ((MORE, &service("ports: ['443:1']")), 1, "HTTPS needs port 443"),
        ((MORE, &labelled("netd.vip: 172.30.0.9")), 2, "172.30.0.9"),
        ((MORE, &labelled("netd.https: shop.test=80")), 1, "leads to the service"),
        ((MORE, &labelled("netd.egress: db")), 2, "cannot be the way out"),
        (
            ("/run/staff", "/run/malformed"),
            2,
            "service shop_web: https://shop.test",
        ),
    ] {
        for flags in ["--dry-run", "--detach"] {
            let output = deploy(host, &[edit], flags)?;
            ensure!(
                output.code == exit_code && output.stderr.contains(words),
                "{edit:?} {flags}: {output:?}"
            );
            ensure!(!output.stderr.contains("is created"), "{edit:?} {flags}: {output:?}");
        }
    }

    // `db` is stored first, and gets the lowest free address as its VIP. The leader moves that out of the way.
    for host_part in 2..=4 {
        let named_vip = labelled(&format!("netd.vip: 172.29.0.{host_part}"));
        deploy(host, &[(MORE, &named_vip)], "--dry-run")?.ok()?;
    }
    Ok(())
}

fn the_effects_are_listed(host: &Host) -> Result<()> {
    let first = [
        "route https://shop.test would lead to shop_web",
        "guard would be set: the binding of shop_db to 127.0.0.1:5432/tcp",
        "guard would be set: the allow list of shop_web (192.0.2.0/24)",
        "guard would be set: the password of https://shop.test (secret shop_staff)",
        "data in shop_rows would be written by shop_db",
    ];
    expect_effects(host, &[], &first)?;
    deploy(host, &[], "--detach")?.ok()?;
    expect_effects(host, &[], &[])?;

    expect_effects(
        host,
        &[("db:1", "db:2"), ("rows:/data", "fresh:/data")],
        &[
            "guard would be kept: the binding of shop_db to 127.0.0.1:5432/tcp",
            "data in shop_fresh would be written by shop_db",
            "data in shop_rows would be left by shop_db, and not deleted",
        ],
    )?;

    let renames = [("  web:", "  site:"), ("  db:", "  store:")];
    expect_effects(
        host,
        &renames,
        &[
            "route https://shop.test would move from shop_web to shop_site",
            "guard would be set: the allow list of shop_site (192.0.2.0/24)",
            "guard would be kept: the password of https://shop.test (secret shop_staff)",
            "guard would be set: the binding of shop_store to 127.0.0.1:5432/tcp",
            "data in shop_rows would pass from shop_db to shop_store",
        ],
    )?;

    let takes_route = "more: {image: more:1, deploy: {replicas: 0, labels: {netd.https: shop.test=80, \
                       netd.https.password: shop_staff}}}";
    expect_effects(
        host,
        &[
            ("netd.https: shop.test=80", ""),
            ("netd.https.password: shop_staff", ""),
            (MORE, takes_route),
        ],
        &[
            "route https://shop.test would move from shop_web to shop_more",
            "guard would be lifted: the allow list of shop_web (192.0.2.0/24) at https://shop.test, for the traffic \
             that passes to shop_more",
            "guard would be kept: the password of https://shop.test (secret shop_staff)",
            "guard would be kept: the allow list of shop_web (192.0.2.0/24)",
        ],
    )?;

    expect_effects(
        host,
        &[("{default: {ipam", "{default: {labels: {netd.policy.in: enforce}, ipam")],
        &[
            "guard would be kept: the binding of shop_db to 127.0.0.1:5432/tcp",
            "guard would be set: the mode --policy-in enforce of shop_db",
            "guard would be kept: the allow list of shop_web (192.0.2.0/24)",
            "guard would be kept: the password of https://shop.test (secret shop_staff)",
            "guard would be set: the mode --policy-in enforce of shop_web",
        ],
    )?;

    let opened = ("netd.allow-from: 192.0.2.0/24", "");
    let output = deploy(host, &[opened], "--dry-run -o json")?.ok()?;
    let preview: StackPreview =
        serde_json::from_value(serde_json::from_str::<Value>(&output.stdout)?["preview"].take())?;
    let lifted = preview
        .guards
        .iter()
        .filter(|guard| guard.effect == GuardEffect::Lifted);
    let lifted = Vec::from_iter(lifted.map(|guard| guard.guard.as_str()));
    ensure!(lifted == ["the allow list of shop_web (192.0.2.0/24)"], "{lifted:?}");

    // The preview is true: its warning is that of the deployment.
    let [warning] = &preview.services[&"shop_web".parse()?].warnings[..] else {
        anyhow::bail!("one warning is expected: {preview:?}");
    };
    let deployed = deploy(host, &[opened], "--detach")?.ok()?;
    ensure!(deployed.stderr.contains(warning), "{deployed:?}");
    Ok(())
}

/// The old task of `holder` keeps its address until it ends. If the task has lost its slot, another task may take the
/// address over, and a VIP gets it once the node has returned it.
fn only_a_pruned_service_frees_its_address(host: &Host) -> Result<()> {
    host.netctl("network create fixed --subnet 172.28.0.0/24")?.ok()?;
    let flags = "--label com.docker.stack.namespace=fixed --network fixed --ip 172.28.0.10";
    host.netctl(&format!("service create holder {flags} -- sleep 600"))?
        .ok()?;

    let spec = json!(tests::inspect_service(host, "holder")?.service.spec);
    let moved: Value = serde_json::from_str(&spec.to_string().replace("172.28.0.10", "172.28.0.11"))?;
    let move_holder = json!({"store": {"name": "holder", "spec": moved}});
    let take_address = json!({"store": {"name": "taker", "spec": spec}});

    let as_vip = json!({"networks": ["fixed"], "fixed_vips": ["172.28.0.10"]});
    let take_as_vip = json!({"store": {"name": "taker", "spec": as_vip}});

    let netd = netd_client::Client::new(host.path_from_outside(netd_client::DEFAULT_SOCKET));
    let runtime = tokio::runtime::Runtime::new()?;
    for (steps, refusal) in [
        (json!([move_holder, take_address]), Some("in_use")),
        (json!([{"prune": "holder"}, take_address]), None),
        (json!([{"prune": "holder"}, take_as_vip]), None),
    ] {
        let change = json!({"steps": steps});
        let result: Result<StackPreview, _> = runtime.block_on(netd.post("/v1/stacks/fixed/preview", &change));
        let reason = result.as_ref().err().map(|error| error.reason.as_str());
        ensure!(reason == refusal, "{result:?}");
    }

    // The real requests agree.
    host.netctl("service rm holder --detach")?.ok()?;
    host.netctl("service create taker --network fixed --vip 172.28.0.10 -- sleep 600")?
        .ok()
        .map(drop)
}

/// `first` takes the address of `second`, so it must be written last. Then `first` is renamed.
fn a_vip_passes_between_services(host: &Host) -> Result<()> {
    let service = |vip: &str| {
        let deploy = json!({"replicas": 0, "labels": {"netd.vip": vip}});
        json!({"image": "web:1", "networks": ["fixed"], "deploy": deploy})
    };
    for services in [
        json!({"first": service("172.28.0.50"), "second": service("172.28.0.51")}),
        json!({"first": service("172.28.0.51"), "second": service("172.28.0.52")}),
        json!({"third": service("172.28.0.51"), "second": service("172.28.0.52")}),
    ] {
        let file = json!({"services": services, "networks": {"fixed": {"external": true}}});
        deploy_file(host, &file, "--prune --detach vips")?.ok()?;
    }

    // A Compose project with a volume also needs a node on which the successor fits.
    let mut successor = service("172.28.0.51");
    successor["networks"] = json!({"fixed": null});
    successor["volumes"] = json!([{"type": "volume", "source": "rows", "target": "/data"}]);
    let project = json!({
        "name": "vips",
        "services": {"fourth": successor},
        "networks": {"fixed": {"name": "fixed", "external": true}},
        "volumes": {"rows": {"name": "vips_rows"}},
    });
    std::fs::write(host.path_from_outside("/run/project.json"), project.to_string())?;
    let dry_run = "netctl stack deploy --spec compose --resolve-image never --prune --dry-run -c - </run/project.json";
    host.script(dry_run, &[])?.ok().map(drop)
}

/// `front` would serve `/admin` without its password, unless another service has taken that path before.
fn a_step_must_not_open_a_guarded_path(host: &Host) -> Result<()> {
    let service = |labels: Value| json!({"image": "web:1", "deploy": {"replicas": 0, "labels": labels}});
    let mut web = service(json!({"netd.https": "split.test=80"}));
    // A service with a port is pruned before the first write.
    web["ports"] = json!(["8080:80"]);
    deploy_services(host, &json!({"web": web}), "--detach split")?.ok()?;
    let guarded_path = "https://split.test/admin=80 --password-secret shop_staff";
    host.netctl(&format!("service publish split_web {guarded_path} --detach"))?
        .ok()?;

    let mut services = json!({"front": service(json!({"netd.https": "split.test=80"}))});
    let refused = deploy_services(host, &services, "--prune --detach split")?.stderr;
    ensure!(
        refused.contains("split_front would take over from split_web") && !refused.contains("is removed"),
        "{refused}"
    );

    services["office"] = service(json!({"netd.https": "split.test/admin=80", "netd.https.password": "shop_staff"}));
    let said = deploy_services(host, &services, "--prune --detach split")?.ok()?.stderr;
    ensure!(
        said.contains("split_office is created\nservice split_front is created"),
        "{said}"
    );
    Ok(())
}

fn a_stack_beyond_one_request_is_still_checked(host: &Host) -> Result<()> {
    let mut services = json!({});
    add_large_services(&mut services);
    let output = deploy_services(host, &services, "--dry-run big")?.ok()?;
    ensure!(output.stdout.contains("big_s59 would be created"), "{output:?}");

    services["s59"]["ports"] = json!(["5432:1"]);
    let output = deploy_services(host, &services, "--dry-run big")?;
    ensure!(
        !output.success() && output.stderr.contains("shop_db"),
        "{}",
        output.stderr
    );
    Ok(())
}

/// Adds services whose variables alone exceed the limit of a request.
fn add_large_services(services: &mut Value) {
    for number in 0..60 {
        services[format!("s{number}")] =
            json!({"image": "big:1", "deploy": {"replicas": 0}, "environment": {"A": "x".repeat(30_000)}});
    }
}

fn deploy_services(host: &Host, services: &Value, arguments: &str) -> Result<Output> {
    deploy_file(host, &json!({"services": services}), arguments)
}

fn deploy_file(host: &Host, file: &Value, arguments: &str) -> Result<Output> {
    std::fs::write(host.path_from_outside("/run/other.yml"), file.to_string())?;
    host.netctl(&format!(
        "stack deploy --resolve-image never -c /run/other.yml {arguments}"
    ))
}

/// Checks that a dry run lists exactly these routes, guards and data, and creates and removes nothing.
fn expect_effects(host: &Host, edits: &[Edit<'_>], expected: &[&str]) -> Result<()> {
    let objects = || -> Result<Vec<String>> {
        let kinds = ["service", "network", "secret"];
        let listed = kinds.map(|kind| host.sh(&format!("netctl {kind} ls -q | grep shop_ || true")));
        listed.into_iter().map(|output| Ok(output?.stdout)).collect()
    };

    let before = objects()?;
    let output = deploy(host, edits, "--dry-run --prune")?.ok()?;
    let is_effect = |line: &&str| ["route ", "guard ", "data "].iter().any(|kind| line.starts_with(kind));
    ensure!(
        Vec::from_iter(output.stdout.lines().filter(is_effect)) == expected,
        "{output:?}"
    );
    ensure!(objects()? == before);
    Ok(())
}

fn deploy(host: &Host, edits: &[Edit<'_>], flags: &str) -> Result<Output> {
    let mut text = STACK.to_owned();
    for (old, new) in edits {
        ensure!(text.contains(old), "the stack has no {old}");
        text = text.replace(old, new);
    }
    std::fs::write(host.path_from_outside("/run/stack.yml"), text)?;
    host.netctl(&format!(
        "stack deploy --resolve-image never -c /run/stack.yml {flags} shop"
    ))
}
