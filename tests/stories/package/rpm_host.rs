//! The installation scripts of `netctl node add` under the real rpm and dnf, on a host that has just booted.

use anyhow::Result;
use tests::in_lab;

use super::{INSTALL_SCRIPT, debian};

const INSTALL_ARCHIVER: &str = concat!(
    include_str!("../../../clients/netctl/src/provision/scripts/rpm_lock.sh"),
    include_str!("../../../clients/netctl/src/provision/scripts/install_archiver.sh")
);

/// Runs the script `$2` in a throwaway copy of the root `$1`.
const IN_ROOT: &str = r#"
copy=$(mktemp -d /run/rpm-host.XXXXXX)
mkdir $copy/upper $copy/work $copy/root
mount -t overlay -o "lowerdir=$1,upperdir=$copy/upper,workdir=$copy/work" overlay $copy/root
mount --rbind /dev $copy/root/dev
mount --rbind /proc $copy/root/proc
HOME=/root LC_ALL=C chroot $copy/root sh -exc "$2" </dev/null
"#;

/// Builds small packages and a repository, removes tar, and begins an update that holds rpm's lock for 8 s.
///
/// The package `netd` has only what the script reads: the dependency on tar, and a program that prints the release.
const PREPARE: &str = r#"
build() {
    printf '%s\n' "Name: $1" 'Version: 1' 'Release: 1' 'Summary: -' 'License: MIT' 'AutoReqProv: no' "$3" \
        '%global __os_install_post %{nil}' '%global _build_id_links none' '%description' "$4" \
        '%install' "install -D $2 %{buildroot}/usr/bin/$1" '%files' "/usr/bin/$1" >/root/$1.spec
    rpmbuild --quiet -bb --define '_rpmdir /repo' --define "_rpmfilename $1.rpm" /root/$1.spec
}
printf '#!/bin/sh\necho netd 0.5.0\n' >/root/program
build netd /root/program 'Requires: tar'
build tar /usr/bin/tar
build gzip /usr/bin/gzip
build update /root/program '' '%pre -p <lua>
io.open("/updating", "w"):close(); posix.sleep(8)'

mv /repo/netd.rpm /var/tmp/netd
upload=/var/tmp/netd
createrepo_c --quiet /repo
mkdir -p /etc/yum.repos.d /etc/dnf/vars
printf '%s\n' '[local]' name=local baseurl=file:///repo gpgcheck=0 >/etc/yum.repos.d/local.repo
echo 9 >/etc/dnf/vars/releasever
rm /usr/bin/tar

begin_update() {
    rpm -U /repo/update.rpm &
    until [ -e /updating ]; do sleep 0.1; kill -0 $!; done
}
"#;

/// Runs `steps` on a prepared host, and then checks that the update has not suffered.
fn on_rpm_host(name: &str, steps: &str) {
    in_lab(name, 1, |lab| -> Result<()> {
        let script = format!("{PREPARE}\n{steps}\nwait; rpm -q update");
        let private_mounts = [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            IN_ROOT,
            "sh",
            debian::root()?,
            &script,
        ];
        lab.host("n1")?.run(&private_mounts)?.ok().map(drop)
    });
}

#[test]
#[ignore = "lane operations"]
fn the_rpm_waits_for_the_first_update() {
    // The repository is out of reach, as in a closed network.
    let before = "rpm -U /repo/tar.rpm; rm -r /repo/repodata; begin_update";
    on_rpm_host(
        "rpm-lock",
        &format!("{before}\n(set -- rpm /usr 0.5.0 dnf\n{INSTALL_SCRIPT})\nrpm -q netd"),
    );
}

#[test]
#[ignore = "lane operations"]
fn the_rpm_gets_its_dependencies() {
    on_rpm_host(
        "rpm-needs",
        &format!("begin_update\n(set -- rpm /usr 0.5.0 dnf\n{INSTALL_SCRIPT})\nrpm -q netd tar"),
    );
}

#[test]
#[ignore = "lane operations"]
fn a_host_without_tar_gets_it_for_the_tarball() {
    on_rpm_host(
        "rpm-tar",
        &format!("begin_update\n(set -- dnf\n{INSTALL_ARCHIVER})\nrpm -q tar gzip"),
    );
}
