#!/bin/sh
# Installs or upgrades netd. Run it as root: sh install.sh
#
# With apt or dnf, it adds netd's repository and installs the package. On other hosts, and where the tarball is
# installed already, it unpacks the tarball. Either way, it installs only what the key below has signed.
set -eu
umask 022

url='@URL@'
version='@VERSION@'
# Fingerprint: @FINGERPRINT@
key='@KEY@'

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

# Writes the standard input to the file $1.
write() {
    mkdir -p "${1%/*}"
    cat >"$1"
}

install_with_apt() {
    sources=/etc/apt/sources.list.d/netd.sources
    printf '%s\n' "$key" | write /etc/apt/keyrings/netd.asc
    write $sources <<'END'
@netd.sources@
END
    # Only this source is read, and any failure counts.
    apt-get update -o Dir::Etc::SourceList=$sources -o Dir::Etc::SourceParts=/dev/null \
        -o APT::Get::List-Cleanup=false -o APT::Update::Error-Mode=any ||
        fail "apt cannot read or verify $url; see its message above. To drop the repository: rm $sources"
    # A fresh host often runs its first upgrades, and so holds the lock.
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-remove \
        -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold netd ||
        fail "apt has not installed netd; see its message above"
}

install_with_dnf() {
    printf '%s\n' "$key" | write /etc/pki/rpm-gpg/netd.asc
    write /etc/yum.repos.d/netd.repo <<'END'
@netd.repo@
END
    action=install
    ! rpm --query --quiet netd || action=upgrade
    dnf -y --refresh --setopt=netd.skip_if_unavailable=false $action netd ||
        fail "dnf has not installed netd; see its message above"
}

# Unpacks the tarball under the prefix $1.
install_tarball() {
    for program in curl gpgv gzip sha256sum systemctl tar; do
        has $program || fail "$program is missing; hint: install it, or follow the manual's steps for the tarball"
    done
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work"

    tarball=netd-$version-$(uname -m)-linux.tar.gz
    for file in SHA256SUMS SHA256SUMS.asc "$tarball"; do
        curl -fL# -O "$url/releases/$version/$file" || fail "cannot download $url/releases/$version/$file"
    done
    # gpgv needs the key without its armour: only the lines of Base64, without the checksum that begins with =.
    printf '%s\n' "$key" | grep '^[A-Za-z0-9+/][A-Za-z0-9+/=]*$' | base64 -d >key.gpg
    gpgv --keyring "$work/key.gpg" SHA256SUMS.asc SHA256SUMS || fail "the signature of SHA256SUMS is not valid"
    grep -qxF "$(sha256sum "$tarball")" SHA256SUMS || fail "$tarball does not match its signed checksum"

    [ -e "$1/bin/netd" ] && is_new=false || is_new=true
    mkdir -p "$1"
    tar -xf "$tarball" -C "$1" --strip-components=1 --no-overwrite-dir
    "$1/lib/netd/setup" install
    ! $is_new || systemctl enable --now netd netd-run
}

# Prints the prefix of an installed tarball. Files from `netctl setup` do not count where a package can replace them.
find_tarball() {
    for candidate in /usr/local /opt/netd "$(systemctl cat netd 2>/dev/null | sed -n 's,^ExecStart=\(.*\)/bin/netd .*,\1,p')"; do
        [ -e "$candidate/lib/netd/setup" ] || continue
        [ -e "$candidate/lib/netd/yields-to-package" ] && [ -n "$manager" ] && continue
        echo "$candidate"
        return
    done
}

# Nothing runs before the last line, so a download of this script that breaks off changes nothing.
main() {
    [ $# = 0 ] || fail "this script takes no arguments"
    [ "$(id -u)" = 0 ] || fail "only root can install netd; try: sudo sh install.sh"
    case "$(uname -s) $(uname -m)" in
    "Linux x86_64" | "Linux aarch64") ;;
    *) fail "netd runs on Linux for x86_64 and aarch64, and this is $(uname -s) for $(uname -m)" ;;
    esac

    manager=
    if [ -w /usr ] && has apt-get; then
        manager=apt
    elif [ -w /usr ] && has dnf; then
        manager=dnf
    fi

    prefix=$(find_tarball)
    if [ -z "$prefix" ] && [ -n "$manager" ]; then
        "install_with_$manager"
        prefix=/usr
    else
        [ -n "$prefix" ] || { [ -w /usr/local ] && prefix=/usr/local || prefix=/opt/netd; }
        install_tarball "$prefix"
    fi
    echo "$("$prefix/bin/netd" --version) is installed in $prefix/bin. To make a cluster, run: netctl setup"
}

main "$@" </dev/null
