#!/bin/sh
# systemd-resolved.sh PROGRAM SERVER: makes the real systemd-resolved the resolver of a lab's host, as on Ubuntu.
# It prints "ready", and runs until the lab ends. The host has a /run and mounts of its own.
set -eu

mkdir -p /run/systemd/resolve /run/systemd/resolved.conf.d
cat >/run/systemd/resolved.conf.d/zz-lab.conf <<END
[Resolve]
DNS=
DNS=$2
FallbackDNS=
LLMNR=no
MulticastDNS=no
DNSSEC=no
END

# Debian's installer and cloud-init give a host's own names the address 127.0.1.1.
cat >/run/hosts <<END
127.0.0.1 localhost
127.0.1.1 cloud.example.test cloud
198.19.2.2 nas.example.test
END

# As root it would switch to the user systemd-resolve, which exists only where its package is installed.
chown nobody /run/systemd/resolve
capabilities=+net_bind_service,+net_raw,+setpcap
# Only this program sees that file. Tasks that are processes would read it too, and never ask their resolver.
SYSTEMD_LOG_TARGET=console unshare --mount sh -c 'mount --bind /run/hosts /etc/hosts && exec "$@"' sh \
    setpriv --reuid nobody --inh-caps $capabilities --ambient-caps $capabilities "$1" &

until dig @127.0.0.53 +time=1 +tries=1 localhost >/dev/null; do
    kill -0 $!
    sleep 0.1
done
cp /run/systemd/resolve/stub-resolv.conf /run/stub-resolv.conf
mount --bind /run/stub-resolv.conf /etc/resolv.conf

echo ready
wait
