//! Install, upgrade, downgrade, remove and purge.

use anyhow::ensure;
use lab::traffic::Transfer;
use lab::{Host, Lab, eventually};
use tests::load::Load;
use tests::{all_answered, desired_tasks, known, list_nodes, running};

use super::debian::{LIMIT, on_debian, reboot, sh, wait_for};
use super::{INSTALL, publish_web};

const OLDER: &str = "dpkg -i /packages/older.deb";

#[test]
#[ignore = "lane operations"]
fn the_deb_is_upgraded_downgraded_and_removed_without_loss() {
    on_debian("deb", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for node in lab.nodes() {
            sh(node, OLDER)?;
        }
        n1.init_cluster_with(super::UNENCRYPTED)?;
        n2.join(n1, &n1.join_token()?)?.ok()?;
        n1.sees_ready(2, LIMIT)?;
        publish_web(n1, 2)?;
        known(lab, "web", 2)?;
        without_loss(lab, "upgrade", INSTALL)?;
        without_loss(lab, "downgrade", OLDER)?;
        without_loss(lab, "second-upgrade", INSTALL)?;
        without_loss(lab, "reinstall", REMOVE_AND_INSTALL)?;
        // The only manager of another node keeps the cluster's state.
        sh(
            n1,
            &format!("cp /etc/netd/config.toml /root; apt-get -y purge netd; test -d /var/lib/netd/raft; {INSTALL}"),
        )?;
        sh(n1, "mv /root/config.toml /etc/netd; systemctl restart netd")?;
        wait_for(n2, "netctl status")?;
        upgrade_keeps_the_administrators_choices(n2)?;
        purge_leaves_only_volumes(n2)?;
        ensure!(list_nodes(n1)?.len() == 1, "the purged node is still a member");
        sh(n1, POLITE)?;
        wait_for(n1, "grep started /root/polite")?;
        reboot(n1)?;
        wait_for(n1, r#"test "$(xargs </root/polite)" = 'started stopped started'"#)?;
        sh(n1, "netctl service rm polite")?;
        wait_for(n1, "test $(grep -sx lab-tool /proc/[0-9]*/comm | wc -l) = 2")?;
        eventually("answers after the reboot", LIMIT, || {
            all_answered(lab.client()?, None, &format!("--to {} -n 20", n1.at(80))).map(|_| true)
        })?;
        sh(n1, "dpkg -r netd")?;
        purge_leaves_only_volumes(n1)
    });
}

/// A task that needs its own signal, some time and netd to stop.
const POLITE: &str = r#"
    netctl service create polite --network app --restart-condition none --stop-signal SIGUSR1 -- sh -c '
        trap "sleep 1; netctl service ls && echo stopped >>/root/polite; exit" USR1
        echo started >>/root/polite; while :; do sleep 1; done'"#;

const REMOVE_AND_INSTALL: &str = "
    dpkg -r netd 2>&1 | grep 'stays in its cluster'
    fails grep -sxE 'netd|netd-run' /proc/[0-9]*/comm -q
    test ! -e /usr/bin/netd -a -s /etc/netd/config.toml -a -d /var/lib/netd/identity
    dpkg -i /packages/netd_*.deb";

#[test]
#[ignore = "lane operations"]
fn the_rpm_runs_a_service() {
    on_debian("rpm", 1, |lab| {
        // rpm knows nothing of Debian's systemd and shell.
        let install = "rpm -U --force-debian --nodeps --replacepkgs /packages/*.rpm";
        let n1 = serve_after(lab, install)?;
        without_loss(lab, "rpm", install)?;
        let erase = "
            systemctl is-enabled netd
            rpm -e --force-debian netd
            fails systemctl is-active netd netd-run
            find /etc /usr -name 'netd' -o -name 'netd[-.]*' -o -name '*netctl*' | fails grep .";
        sh(n1, erase).map(drop)
    });
}

#[test]
#[ignore = "lane operations"]
fn the_tarball_runs_a_service() {
    on_debian("tarball", 1, |lab| {
        // The lines that earlier releases have documented.
        let unpack = "
            tar -xf /packages/netd-*-linux.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
            /usr/local/lib/netd/hooks activate";
        let enable = "
            systemd-sysusers netd.conf
            install -Dm644 /usr/local/share/netd/config.toml /etc/netd/config.toml
            systemctl enable --now netd netd-run
            man -w netctl";
        serve_after(lab, &format!("{unpack}{enable}"))?;
        without_loss(lab, "tarball", unpack)?;
        without_loss(lab, "setup", &install_tarball("/usr/local"))?;
        let uninstall = "
            test -s /etc/NetworkManager/conf.d/60-netd.conf -a ! -e /etc/systemd/system/netd.service
            touch /usr/local/bin/netdata
            /usr/local/lib/netd/setup uninstall
            rm /usr/local/bin/netdata
            find /usr/local -type f | fails grep .";
        sh(lab.host("n1")?, &format!("{uninstall}{ONLY_SETTINGS_AND_STATE_STAY}")).map(drop)
    });
}

#[test]
#[ignore = "lane operations"]
fn the_tarball_replaces_the_deb_under_any_prefix() {
    on_debian("prefix", 1, |lab| {
        let n1 = serve_after(lab, INSTALL)?;
        let refusals = "
            mkdir '/opt/a b'
            tar -xf /packages/netd-*-linux.tar.gz -C '/opt/a b' --strip-components=1
            '/opt/a b/lib/netd/setup' install 2>&1 | grep 'cannot name the prefix'
            mv '/opt/a b' /opt/netd-old
            /opt/netd-old/lib/netd/setup install 2>&1 | grep 'the package netd is installed'";
        sh(n1, refusals)?;
        let replace = "
            dpkg -r netd
            chown nobody /opt/netd-old
            /opt/netd-old/lib/netd/setup install 2>&1 | grep 'another user can change /opt/netd-old,'
            chown root /opt/netd-old
            /opt/netd-old/lib/netd/setup install
            systemctl enable --now netd netd-run
            dpkg -P netd 2>&1 | grep 'keeps its cluster'
            mount --bind -o ro /usr /usr
            mkdir -p /etc/netd
            echo '# mine' | tee /etc/sysctl.d/60-netd.conf >>/etc/netd/config.toml";
        let install = install_tarball("/opt/netd");
        let remove_old = "/opt/netd-old/lib/netd/setup uninstall";
        without_loss(lab, "move", &[replace, &install, remove_old].join("\n"))?;
        without_loss(lab, "upgrade", &install)?;
        reboot(n1)?;
        wait_for(n1, "systemctl is-active netd && grep -sqx lab-tool /proc/[0-9]*/comm")?;
        let uninstall = "
            bash -lc 'netctl service ls && man -w netctl'
            fails grep /usr/local /etc/systemd/system/netd*
            /opt/netd/lib/netd/setup uninstall
            grep '# mine' /etc/netd/config.toml
            rm /etc/sysctl.d/60-netd.conf";
        sh(n1, &format!("{uninstall}{ONLY_SETTINGS_AND_STATE_STAY}")).map(drop)
    });
}

#[test]
#[ignore = "lane operations"]
fn the_deb_replaces_the_tarball() {
    on_debian("yield", 1, |lab| {
        let enable = "systemctl enable --now netd netd-run";
        let n1 = serve_after(lab, &[&install_tarball("/opt/netd"), enable].join("\n"))?;
        let replace = "
            dpkg -i --force-confold /packages/netd_*.deb
            /opt/netd/lib/netd/setup uninstall";
        without_loss(lab, "replace", replace)?;
        let runs_from_package = "
            test ! -e /opt/netd
            test $(readlink /proc/$(systemctl show --value -p MainPID netd)/exe) = /usr/bin/netd
            systemctl is-enabled netd
            test -e /etc/systemd/system/multi-user.target.wants/netd-run.service";
        sh(n1, runs_from_package).map(drop)
    });
}

#[test]
#[ignore = "lane operations"]
fn the_rpm_replaces_the_files_of_node_add() {
    on_debian("copied", 1, |lab| {
        let script = super::INSTALL_SCRIPT;
        let release = env!("CARGO_PKG_VERSION");
        let copy = format!(
            "(upload=$(echo /packages/netd-*-linux.tar.gz); set -- tar.gz /opt/netd {release}\n{script})
            systemctl enable --now netd netd-run"
        );
        let n1 = serve_after(lab, &copy)?;
        // Debian's systemd and tar are not in rpm's database.
        let replace = format!(
            r#"rpm() {{ command rpm --nodeps "$@"; }}
            upload=/var/tmp/netd; cp /packages/netd-*.rpm $upload; set -- rpm /usr {release}
            {script}"#
        );
        without_loss(lab, "replace", &replace)?;
        let runs_from_package = "
            test ! -e /opt/netd -a -e /etc/systemd/system/multi-user.target.wants/netd-run.service
            test $(readlink /proc/$(systemctl show --value -p MainPID netd)/exe) = /usr/bin/netd";
        sh(n1, runs_from_package).map(drop)
    });
}

/// The lines of docs/guides/install.md that install and upgrade.
fn install_tarball(prefix: &str) -> String {
    format!(
        "mkdir -p {prefix}
        tar -xf /packages/netd-*-linux.tar.gz -C {prefix} --strip-components=1 --no-overwrite-dir
        {prefix}/lib/netd/setup install"
    )
}

const ONLY_SETTINGS_AND_STATE_STAY: &str = "
    fails grep -sqxE 'netd|netd-run' /proc/[0-9]*/comm
    test -s /etc/netd/config.toml -a -d /var/lib/netd/identity
    find /etc /opt /usr/local -name '*netd' -o -name '*netd[-.]*' -o -name '*netctl*' | fails grep -vx /etc/netd";

#[test]
#[ignore = "lane operations"]
fn the_deb_replaces_an_installation_by_hand() {
    on_debian("by-hand", 1, |lab| {
        let by_hand = "
            dpkg-deb -x /packages/older.deb /tmp/older
            cp /tmp/older/usr/bin/{netd,netctl,netd-run} /usr/local/bin
            cp /tmp/older/usr/lib/systemd/system/netd{,-run}.service /etc/systemd/system
            sed -i s,/usr/bin/netd,/usr/local/bin/netd, /etc/systemd/system/netd*
            systemctl enable --now netd netd-run";
        let replace = "
            systemctl disable netd netd-run
            rm /etc/systemd/system/netd{,-run}.service /usr/local/bin/{netd,netctl,netd-run}
            apt-get -y install /packages/netd_*.deb
            systemctl is-enabled netd
            grep netd-admin /etc/netd/config.toml";
        serve_after(lab, by_hand)?;
        without_loss(lab, "by-hand", replace)
    });
}

/// An installation by hand has no netd-cni.
const PLUGINS: &str = r#"
    cd "$(dirname "$(command -v netd)")/.."
    [ -d share/doc/netd ] || exit 0
    lib/netavark/netd info | grep api_version
    CNI_COMMAND=VERSION lib/cni/netd-cni < share/netd/cni/netd.conflist | grep supportedVersions
    fails test -e /etc/cni"#;

fn serve_after<'a>(lab: &'a Lab, install: &str) -> anyhow::Result<&'a Host> {
    let n1 = lab.host("n1")?;
    sh(n1, install)?;
    n1.init_cluster_with(super::UNENCRYPTED)?;
    publish_web(n1, 1)?;
    sh(n1, PLUGINS)?;
    Ok(n1)
}

/// Runs `script` on one node after the other, during requests and a transfer through each node.
fn without_loss(lab: &Lab, step: &str, script: &str) -> anyhow::Result<()> {
    let (client, n1) = (lab.client()?, lab.host("n1")?);
    let processes = || anyhow::Ok(Vec::from_iter(desired_tasks(n1)?.iter().map(|t| (t.pid, t.restarts))));
    let before = processes()?;
    let over = client.folder().join(format!("{step}.done"));
    let mut transfers = Vec::new();
    for node in lab.nodes() {
        let fetch = format!(
            "lab-tool fetch --to {} --octets 1000000000 --rate 2000000 --until {}",
            node.at(80),
            over.display()
        );
        let mut transfer = client.spawn(&format!("{step}-{}", node.name()), &Vec::from_iter(fetch.split(' ')))?;
        transfer.line("receiving", LIMIT)?;
        transfers.push(transfer);
    }
    let mut load = Load::start(client, step, &n1.at(80), 8)?;
    for node in lab.nodes() {
        sh(node, &format!("{script}\n{RUNS_THE_INSTALLED_FILES}"))?;
        node.sees_ready(lab.nodes().len(), LIMIT)?;
        running(n1, before.len())?;
    }
    ensure!(load.runs(), "the load ended before the {step} did");
    load.unharmed(step)?;
    std::fs::write(over, "")?;
    for mut transfer in transfers {
        let report: Transfer = transfer.report(LIMIT)?;
        println!("{step}: {report:?}");
        ensure!(report.lost() == 0 && report.error.is_none(), "{step}: {report:?}");
    }
    let after = processes()?;
    ensure!(after == before, "{step}: tasks {after:?} instead of {before:?}");
    Ok(())
}

/// A daemon that was not restarted runs a deleted file.
const RUNS_THE_INSTALLED_FILES: &str = "
    for name in netd netd-run; do
        test /proc/$(systemctl show -P MainPID $name)/exe -ef $(command -v $name)
        test $(systemctl show -P NRestarts $name) = 0
    done";

fn upgrade_keeps_the_administrators_choices(node: &Host) -> anyhow::Result<()> {
    let script = "
        echo '# mine' >>/etc/netd/config.toml
        systemctl disable --now netd-run
        dpkg -i /packages/netd_*.deb
        grep '# mine' /etc/netd/config.toml
        fails systemctl is-enabled netd-run
        fails systemctl is-active netd-run
        systemctl enable --now netd-run netd-docker-api";
    sh(node, script).map(drop)
}

fn purge_leaves_only_volumes(node: &Host) -> anyhow::Result<()> {
    wait_for(node, "grep -sqx lab-tool /proc/[0-9]*/comm")?;
    let script = "
        mkdir -p /var/lib/netd-run/volumes/data
        apt-get -y purge netd
        rmdir /var/lib/netd-run/{volumes/data,volumes,}
        fails grep -sqxE 'netd.*|lab-tool|sleep' /proc/[0-9]*/comm
        fails grep /run/netd /proc/mounts
        ip -br link | fails grep -E '^n[xv]'
        find /sys/fs/bpf -path '*netd/*' | fails grep .
        find /etc /usr /var -name netd -o -name 'netd[-.]*' -o -name '*netctl*' | fails grep .";
    sh(node, script).map(drop)
}
