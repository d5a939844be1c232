# `cargo xtask package` defines netd_version, netd_tree and netd_dist. The files in that tree are final.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: netd
Version: %{netd_version}
Release: 1
Summary: Networks, names and load balancing for services on many hosts
License: MIT OR Apache-2.0
# netd-run copies volumes with it.
Requires: tar
Requires(post,preun,postun): systemd

%description
netd joins Linux hosts into a cluster with overlay networks, DNS, virtual
addresses and published ports. This package holds the daemon, the command
netctl, the task runner, the CNI plug-in and the programs for Docker.

%install
mkdir -p "%{buildroot}"
cp -a "%{netd_tree}/." "%{buildroot}"

%pre
%(cat "%{netd_dist}/check-upgrade.sh")
check_package_upgrade %{netd_version}

%post
systemd-sysusers netd.conf
[ "$1" != 1 ] || systemctl --quiet enable netd.service netd-run.service
[ -d /run/systemd/system ] || exit 0
/usr/lib/netd/hooks activate
[ "$1" != 1 ] || /usr/lib/netd/hooks start

%preun
[ "$1" = 0 ] || exit 0
if /usr/lib/netd/hooks in_cluster; then
    echo "netd: this node stays in its cluster: its tasks and published ports work until it reboots." >&2
    echo "netd: to end them now, install netd again and run: netctl cluster leave" >&2
fi
[ ! -d /run/systemd/system ] || /usr/lib/netd/hooks stop
cd /usr/lib/systemd/system && systemctl --quiet disable netd.service netd-* || true

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
%dir /etc/netd
%config(noreplace) /etc/netd/config.toml
/usr/bin/*
/usr/lib/cni/*
/usr/lib/netavark/*
/usr/lib/firewalld/*/*
/usr/lib/NetworkManager/conf.d/*
/usr/lib/netd
/usr/lib/*.d/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/netd
%doc /usr/share/doc/netd
%doc /usr/share/man/*/*
