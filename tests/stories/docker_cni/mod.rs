//! A Docker task, a Podman container and a containerd task as backends of one service.

mod chaining;
mod nomad;

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, ensure};
use lab::{Engine, Host, Lab, Podman, Tool, eventually, traffic::Tally};
use tests::{address_kept, create_app_network, in_lab, known, no_problems, vip_of};

use crate::cni::plugin::{LIMIT, has_endpoints};

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/cni");

/// Installs the plug-in and the conflist `$1`. Unpacks the container's root `$2`.
const INSTALL: &str = r#"
for folder in /var/lib /opt /dev/shm; do mount -t tmpfs tmpfs $folder; done
mkdir -p /opt/cni/bin /opt/netavark /etc/cni/net.d /run/root
ln -s "$(command -v netd-cni)" /opt/cni/bin/netd-cni
ln -s "$(command -v netd-cni)" /opt/netavark/netd
cp "$1/netd.conflist" /etc/cni/net.d/
tar -xf "$2" -C /run/root
"#;

/// `$1` has Podman's programs, and `$2` is its network backend. The host has no systemd.
const INSTALL_PODMAN: &str = r#"
test -d "$1" || { echo "$1 is missing; try: cargo xtask packages --docker"; exit 1; }
ln -s "$1/podman" /usr/local/bin/
# Podman 6 needs cgroup v2. A machine with v1 has that hierarchy too, but without controllers.
if [ "$2" = netavark ] && [ -d /sys/fs/cgroup/unified ]; then mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup; fi
mkdir -p /etc/containers "$DOCKER_CONFIG"
echo {} > "$DOCKER_CONFIG/config.json"
cat > /etc/containers/containers.conf <<END
[containers]
default_ulimits = []
pids_limit = 0
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "runc"
conmon_path = ["$1/conmon"]
helper_binaries_dir = ["$1"]
runtimes = {runc = ["$1/runc"]}
[network]
network_backend = "$2"
netavark_plugin_dirs = ["/opt/netavark"]
END
printf '%s\n' '[storage]' 'driver = "vfs"' 'runroot = "/run/containers"' 'graphroot = "/var/lib/containers"' \
    > /etc/containers/storage.conf
"#;

/// Podman's `network_backend`.
#[derive(Clone, Copy, PartialEq)]
enum Backend {
    Cni,
    Netavark,
}

#[test]
#[ignore = "lane docker"]
fn docker_podman_and_containerd_share_names_a_vip_and_a_port() {
    in_lab("three-runtimes", 3, |lab| {
        let podman = Podman::beside(Engine::of_environment()?);
        let backend = if podman == Podman::V4 {
            Backend::Cni
        } else {
            Backend::Netavark
        };
        three_runtimes(lab, &podman.folder().join("bin"), backend)
    });
}

#[test]
#[ignore = "lane docker"]
fn the_real_podman_of_the_newest_release_shares_them_too() {
    in_lab("newest-podman", 3, |lab| {
        three_runtimes(lab, Path::new(&Tool::Podman.find()?), Backend::Netavark)
    });
}

/// `podman` is the folder of its programs.
fn three_runtimes(lab: &Lab, podman: &Path, backend: Backend) -> anyhow::Result<()> {
    let (n1, n2, n3, client) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?, lab.client()?);
    install_runtimes(lab, podman, backend)?;
    lab.form_cluster()?;
    for node in ["n2", "n3"] {
        n1.netctl(&format!("node update {node} --access operate"))?.ok()?;
    }
    create_app_network(n1)?;
    let flags = "--network app -p 8000:80 -p 8000:80/udp --lb rr --constraint node.hostname==n1 --hostname whale";
    n1.netctl(&format!(
        "service create web {flags} --image lab:1 -- lab-tool serve --task whale"
    ))?
    .ok()?;
    known(lab, "web", 1)?;
    let run = match backend {
        Backend::Cni => "CNI_ARGS=NETD_SERVICE=web podman run --network app",
        Backend::Netavark => "podman network create -d netd app; podman run --network app:service=web",
    };
    let flags = "-d --name seal --network-alias pup --ip 10.77.9.9 -p 8080:80 -p 8080:80/udp --rootfs /run/root";
    n2.script(&format!("{run} {flags} lab-tool serve --task seal"), &[])?;
    let ctr = format!(
        "ctr run --cni --env PATH=/bin --mount type=bind,src={DIST}/resolv.conf,dst=/etc/resolv.conf,options=rbind:ro"
    );
    let arguments = "NETD_CNI_ARGS='NETD_SERVICE=web;NETD_ALIASES=box'";
    n3.script(
        &format!("{arguments} {ctr} -d --null-io --rootfs /run/root t1 lab-tool serve --task box"),
        &[],
    )?;
    known(lab, "web", 3)?;
    all_reach_all(lab)?;
    for words in [n2.at(8080), n2.at_v6(8080) + " --udp"] {
        address_kept(client, None, &format!("--to {words} -n 3"))?;
    }
    n3.script(&format!("{ctr} --rm --rootfs /run/root t2 ping -c 1 seal"), &[])?;

    podman_comes_and_goes(lab, backend).context("Podman's life cycle")?;
    // containerd 1.6 sends no DEL for a detached task.
    n3.sh("ctr task rm --force t1")?.ok()?;
    known(lab, "web", 1)?;
    [n2, n3]
        .into_iter()
        .try_for_each(|node| has_endpoints(node, 0).and_then(|()| no_problems(node, LIMIT)))
}

fn install_runtimes(lab: &Lab, podman: &Path, backend: Backend) -> anyhow::Result<()> {
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    let engine = Engine::of_environment()?;
    let root = lab.folder().join("root.tar").display().to_string();
    n1.start_docker()?;
    n1.script(
        r#"netd-run setup-docker; docker export -o "$1" $(docker create lab:1 sh)"#,
        &[&root],
    )?;
    for node in [n2, n3] {
        // This gives the host its own /etc and cgroups.
        node.install_docker(engine)?;
        node.script(INSTALL, &[DIST, &root])?;
    }
    let backend = if backend == Backend::Cni { "cni" } else { "netavark" };
    n2.script(INSTALL_PODMAN, &[&podman.to_string_lossy(), backend])?;
    n3.start_containerd()
}

fn all_reach_all(lab: &Lab) -> anyhow::Result<()> {
    let all = ["box", "seal", "whale"];
    let vip6 = vip_of(lab.host("n1")?, "web")?.v6.context("the VIP has no IPv6")?;
    let inside = [
        "netctl exec web.1 --",
        "podman exec seal",
        "ctr task exec --exec-id probe t1",
    ];
    for (node, exec) in lab.nodes().iter().zip(inside) {
        for (name, task) in [("whale", "whale"), ("seal", "seal"), ("pup", "seal"), ("box", "box")] {
            answered_by(node, exec, &format!("{name}:80"), &[task])?;
        }
        for to in ["web:80", "web:80 --udp", &format!("[{vip6}]:80")] {
            answered_by(node, exec, to, &all)?;
        }
        for to in [node.at(8000), node.at_v6(8000), node.at(8000) + " --udp"] {
            answered_by(lab.client()?, "env", &to, &all)?;
        }
    }
    Ok(())
}

fn answered_by(host: &Host, exec: &str, to: &str, tasks: &[&str]) -> anyhow::Result<()> {
    let seen: Tally = host.sh(&format!("{exec} lab-tool tally -n 12 --to {to}"))?.json()?;
    let answered: BTreeSet<&str> = seen
        .answered
        .keys()
        .filter_map(|name| name.rsplit('/').next())
        .collect();
    ensure!(
        seen.errors() == 0 && answered.iter().eq(tasks),
        "{exec} to {to}: {seen}"
    );
    Ok(())
}

fn podman_comes_and_goes(lab: &Lab, backend: Backend) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let said = n2.sh("podman run --rm --network app --ip 10.77.9.9 --rootfs /run/root true")?;
    ensure!(!said.success() && said.stderr.contains("the endpoint cni-"), "{said:?}");
    n2.script("podman stop -t 0 seal; podman start seal", &[])?;
    eventually("the restarted container", LIMIT, || {
        answered_by(lab.client()?, "env", &n2.at(8080), &["seal"]).map(|()| true)
    })?;
    answered_by(n1, "netctl exec web.1 --", "10.77.9.9:80", &["seal"])?;
    // Podman 4 does not store CNI_ARGS.
    known(lab, "web", if backend == Backend::Cni { 2 } else { 3 })?;
    reload_changes_nothing(lab).context("with a fixed address")?;
    n2.sh("podman network disconnect app seal")?.ok()?;
    has_endpoints(n2, 0)?;
    n2.sh("podman network connect app seal")?.ok()?;
    answered_by(n2, "podman exec seal", "box:80", &["box"])?;
    reload_changes_nothing(lab).context("with an address that netd chose")?;
    n2.sh("podman rm --force -t 0 seal")?.ok().map(drop)
}

fn reload_changes_nothing(lab: &Lab) -> anyhow::Result<()> {
    let n2 = lab.host("n2")?;
    let addresses = || n2.script("podman exec seal ip address | grep -E 'ether|global'", &[]);
    let before = addresses()?.stdout;
    n2.sh("podman network reload seal")?.ok()?;
    let after = addresses()?.stdout;
    ensure!(before == after, "the reload has changed\n{before}to\n{after}");
    answered_by(n2, "podman exec seal", "box:80", &["box"])?;
    eventually("the reloaded container", LIMIT, || {
        answered_by(lab.host("n1")?, "netctl exec web.1 --", "seal:80", &["seal"])?;
        answered_by(lab.client()?, "env", &n2.at(8080), &["seal"]).map(|()| true)
    })
    .map(drop)
}
