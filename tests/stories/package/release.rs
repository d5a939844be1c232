//! The folder of `cargo xtask release`, served by the lab's client: `install.sh` with apt, dnf and the tarball, and the
//! image of netctl.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, ensure};
use lab::Lab;
use tests::in_lab;
use tests::ssh::allow_ssh;
use tests::web_server::serve_site;

use super::debian::{on_debian, on_machine, sh, xtask_and_programs};
use super::{publish_web, upgrade_check};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/host");
const INSTALL: &str = "curl -fsS http://198.18.0.101:8000/install.sh | sh 2>&1";
const PROCESSES: &str = "pidof netd netd-run lab-tool";

static RELEASE: LazyLock<Result<String>> = LazyLock::new(|| {
    let (xtask, programs) = xtask_and_programs()?;
    let script = Path::new(SCRIPTS).join("make-release");
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("release");
    on_machine(r#""$@""#, &[&script, &xtask, &programs, &out])?;
    Ok(out.display().to_string())
});

fn release() -> Result<&'static str> {
    RELEASE.as_deref().map_err(|e| anyhow!("{e:#}"))
}

/// Tells rpm that this Debian has what the .rpm requires, and leaves dnf as the only package manager.
const BECOME_RPM_HOST: &str = r#"
    rm /usr/bin/apt-get
    mkdir -p /etc/dnf/vars; echo 9 >/etc/dnf/vars/releasever
    version=$(curl -fsS http://198.18.0.101:8000/install.sh | sed -n "s/^version='\(.*\)'/\1/p")
    curl -fsS -o /root/netd.rpm http://198.18.0.101:8000/releases/$version/netd-$version-1.$(uname -m).rpm
    {
        printf '%s\n' 'Name: rpm' 'Version: 1' 'Release: 1' 'Summary: -' 'License: MIT'
        rpm -qpR --nosignature /root/netd.rpm | grep -vE '^(rpmlib|config)' | sed 's/^/Provides: /'
        printf '%s\n' '%description' '%files'
    } >/root/debian.spec
    rpmbuild --quiet -bb --define '_rpmdir /root' --define '_rpmfilename debian.rpm' /root/debian.spec
    rpm -U /root/debian.rpm"#;

/// One of the ways in which `install.sh` installs.
struct Method {
    name: &'static str,
    /// A script that makes `install.sh` choose this method.
    prepare: &'static str,
    prefix: &'static str,
    /// What it says of a changed package, and of one whose checksum was changed too.
    refusals: [&'static str; 2],
}

#[test]
#[ignore = "lane operations"]
fn apt_installs_only_what_is_signed() {
    installs_only_what_is_signed(&Method {
        name: "release-apt",
        prepare: "true",
        prefix: "/usr",
        refusals: ["Hash Sum mismatch", "BADSIG"],
    });
}

#[test]
#[ignore = "lane operations"]
fn dnf_installs_only_what_is_signed() {
    installs_only_what_is_signed(&Method {
        name: "release-dnf",
        prepare: BECOME_RPM_HOST,
        prefix: "/usr",
        refusals: ["checksum doesn't match", "Bad GPG signature"],
    });
}

#[test]
#[ignore = "lane operations"]
fn the_tarball_is_installed_only_if_it_is_signed() {
    installs_only_what_is_signed(&Method {
        name: "release-tar",
        prepare: "rm /usr/bin/apt-get /usr/bin/dnf",
        prefix: "/usr/local",
        refusals: ["does not match its signed checksum", "BAD signature"],
    });
}

fn installs_only_what_is_signed(method: &Method) {
    on_debian(method.name, 1, |lab| {
        let n1 = lab.host("n1")?;
        serve_site(lab.client()?)?;
        restore(lab)?;
        sh(n1, method.prepare)?;

        // The forged index comes first, so that no genuine one is cached.
        for (what, refusal) in [("indexes", method.refusals[1]), ("packages", method.refusals[0])] {
            restore(lab)?;
            let site = lab.client()?.folder().join("site").display().to_string();
            lab.client()?.run(&[&format!("{SCRIPTS}/tamper"), &site, what])?.ok()?;

            let said = sh(n1, &format!("if {INSTALL}; then exit 1; fi; fails command -v netd"))?;
            ensure!(said.contains(refusal), "with changed {what}, it said:\n{said}");
        }

        restore(lab)?;
        let said = sh(n1, INSTALL)?;
        ensure!(said.contains(&format!("installed in {}/bin", method.prefix)), "{said}");
        sh(
            n1,
            &format!("grep security@example.com {}/share/doc/netd/ORIGIN", method.prefix),
        )?;
        sh(
            n1,
            &format!("grep '^rustls ' {}/share/doc/netd/THIRD-PARTY-NOTICES", method.prefix),
        )?;
        n1.init_cluster_with(super::UNENCRYPTED)?;
        publish_web(n1, 1)?;

        let before = sh(n1, PROCESSES)?;
        sh(n1, INSTALL)?;
        ensure!(sh(n1, PROCESSES)? == before, "a second run has restarted a process");
        Ok(())
    });
}

#[test]
#[ignore = "lane operations"]
fn the_script_respects_what_is_installed() {
    on_debian("release-again", 1, |lab| {
        let n1 = lab.host("n1")?;
        serve_site(lab.client()?)?;
        restore(lab)?;
        let refuses = |cause: &str| {
            let said = sh(n1, &format!("if {INSTALL}; then exit 1; fi"))?;
            ensure!(said.contains(cause), "expected `{cause}` in:\n{said}");
            Ok(())
        };
        let pretend = |program: &str, release: &str| {
            let script = format!(r"printf '#!/bin/sh\necho netd {release}\n' | install /dev/stdin {program}");
            sh(n1, &script)
        };

        for (release, cause) in [("0.6.0", "by hand"), ("0.5.0", "skip a release"), ("9.0.0", "newer")] {
            pretend("/usr/local/bin/netd", release)?;
            refuses(cause)?;
        }
        sh(n1, "rm /usr/local/bin/netd")?;

        // A run that `setup` has refused is completed by the next one. /usr is read-only, as on Flatcar.
        sh(n1, "mount --bind -o ro /usr /usr; chmod o+w /opt")?;
        refuses("another user can change /opt")?;
        sh(
            n1,
            &format!("chmod o-w /opt; {INSTALL}; systemctl is-active netd; umount -l /usr"),
        )?;
        n1.init_cluster_with(super::UNENCRYPTED)?;
        publish_web(n1, 1)?;

        // An older tarball is upgraded in its place, although apt could be used now.
        let task = sh(n1, "pidof lab-tool")?;
        sh(n1, &upgrade_check::pretend("/opt/netd", "0.6.0", "0.5"))?;
        refuses("netctl cluster upgrade --finish")?;
        sh(n1, &upgrade_check::pretend("/opt/netd", "0.6.0", "0.6"))?;
        // Also after a failed attempt, that is an upgrade, and so enables no unit.
        sh(n1, "systemctl disable netd-run; chmod o+w /opt")?;
        refuses("another user can change /opt")?;
        sh(n1, "chmod o-w /opt")?;
        let said = sh(n1, &format!("{INSTALL}; test ! -e /usr/bin/netd; netctl status"))?;
        ensure!(
            said.contains(concat!(
                "netd ",
                env!("CARGO_PKG_VERSION"),
                " is installed in /opt/netd/bin"
            )),
            "{said}"
        );
        sh(n1, "fails systemctl is-enabled netd-run")?;
        ensure!(sh(n1, "pidof lab-tool")? == task, "the upgrade has replaced the task");
        Ok(())
    });
}

/// Replaces the served copy by the genuine release.
fn restore(lab: &Lab) -> Result<()> {
    let client = lab.client()?;
    let site = client.folder().join("site").display().to_string();
    client.script(r#"rm -rf "$2"; cp -r "$1" "$2""#, &[release()?, &site])?;
    Ok(())
}

/// Runs a CI job in the image of the release `$1`, with the ssh key in the host's folder `$2`.
const CI_JOB: &str = r#"
    image=$(docker load --quiet --input "$1"/releases/*/netctl-*-image.tar.gz | sed 's/^Loaded image: //')
    mkdir "$2/project"
    cd "$2/project"
    printf '%s\n' 'FROM base:1' 'ENV BUILT=in-ci' >Dockerfile
    printf '%s\n' 'services:' '  web:' '    build: .' '    command: lab-tool serve --port 80' >compose.yaml
    docker run --rm --network host -v /run/docker.sock:/var/run/docker.sock -v "$2:$2" -w "$PWD" \
        -v "$2/ssh/config:/root/.ssh/config" "$image" \
        netctl --socket ssh://root@n1 stack deploy --spec compose --build"#;

#[test]
#[ignore = "lane operations"]
fn the_image_builds_and_deploys_over_ssh() {
    in_lab("release-image", 2, |lab| {
        let (manager, ci) = (lab.host("n1")?, lab.host("n2")?);
        for host in lab.nodes() {
            host.start_docker()?;
        }
        manager.start_netd()?;
        manager.start_runner()?;
        manager.run(&["netd-run", "setup-docker"])?.ok()?;
        manager.init_cluster_with("")?;
        allow_ssh(ci, std::slice::from_ref(manager))?;
        ci.import_image("base:1", &[], &[])?;

        let folder = ci.folder().to_str().context("the folder's name is not UTF-8")?;
        ci.script(CI_JOB, &[release()?, folder])?;

        let built = manager.netctl("exec project_web -- env")?.ok()?.stdout;
        ensure!(built.contains("BUILT=in-ci"), "{built}");
        Ok(())
    });
}
