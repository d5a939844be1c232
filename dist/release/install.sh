#!/bin/sh
# Installs netd, or upgrades it. Run it as root.
#
# With apt or dnf, it adds netd's repository and installs the package. On other hosts, and where the tarball is
# installed already, it unpacks the tarball. Whatever it takes from the address below, the key below must have signed.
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
    # Only this source is read, and any failure counts. A fresh host often runs its first upgrades, and holds the locks.
    attempts=0
    until said=$(LC_ALL=C apt-get update -o Dir::Etc::SourceList=$sources -o Dir::Etc::SourceParts=/dev/null \
        -o APT::Get::List-Cleanup=false -o APT::Update::Error-Mode=any 2>&1); do
        echo "$said" >&2
        attempts=$((attempts + 1))
        if ! echo "$said" | grep -q 'Could not get lock' || [ $attempts = 60 ]; then
            fail "apt has not read $url; see its message above. To drop the repository: rm $sources"
        fi
        sleep 5
    done
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-remove \
        -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold "netd=$version-1" ||
        fail "apt has not installed netd; see its message above"
}

install_with_dnf() {
    repository=/etc/yum.repos.d/netd.repo
    printf '%s\n' "$key" | write /etc/pki/rpm-gpg/netd.asc
    write $repository <<'END'
@netd.repo@
END
    dnf -y --refresh --setopt=netd.skip_if_unavailable=false install "netd-$version" ||
        fail "dnf has not installed netd; see its message above. To drop the repository: rm $repository"
}

# Downloads the tarball into the current directory, and verifies it.
fetch_tarball() {
    for file in SHA256SUMS SHA256SUMS.asc "$tarball"; do
        curl -fL# -O "$url/releases/$version/$file" || fail "cannot download $url/releases/$version/$file"
    done
    # gpgv needs the key without its armour: only the lines of Base64, without the checksum that begins with =.
    printf '%s\n' "$key" | grep '^[A-Za-z0-9+/][A-Za-z0-9+/=]*$' | base64 -d >key.gpg
    gpgv --keyring "$PWD/key.gpg" SHA256SUMS.asc SHA256SUMS || fail "the signature of SHA256SUMS is not valid"
    grep -qxF "$(sha256sum "$tarball")" SHA256SUMS || fail "$tarball does not match its signed checksum"
}

install_tarball() {
    if [ -e /usr/lib/netd/hooks ] && [ ! -e /usr/lib/netd/setup ]; then
        fail "the package netd is installed; hint: upgrade it with a file from $url/releases/$version"
    fi
    for program in curl gpgv gzip sha256sum tar; do
        has $program || fail "$program is missing; hint: install it, and run this script again"
    done
    [ -d /run/systemd/system ] || fail "systemd does not run here; hint: follow the manual's steps for the tarball"

    tarball=netd-$version-$(uname -m)-linux.tar.gz
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    fetch_tarball

    # This file tells the next run, and `netctl setup`, to do all of this again. It names the release that we replace.
    printf %s "$installed" | write "$prefix/lib/netd/unfinished"
    tar -xf "$tarball" -C "$prefix" --strip-components=1 --no-overwrite-dir
    "$prefix/lib/netd/setup" install
    # An upgrade leaves a stopped daemon stopped.
    [ -n "$installed" ] || systemctl enable --now netd netd-run
    rm -f "$prefix/lib/netd/unfinished"
}

# Sets `prefix` and `installed` to the place and the release of this host's netd. Both stay empty if it has none.
# Fails if this script cannot upgrade that netd.
examine_installation() {
    prefix=
    installed=
    # The program that systemd starts comes first.
    program=$(systemctl cat netd.service 2>/dev/null | sed -n 's,^ExecStart=\(/[^ ]*/netd\)\( .*\)*$,\1,p' | tail -n 1)
    [ -x "$program" ] || program=$(command -v netd) || return 0
    program=$(readlink -f "$program")
    prefix=${program%/bin/netd}

    on_disk=$("$program" --version | cut -d ' ' -f 2)
    [ -z "$on_disk" ] || check_upgrade_from "$on_disk"
    if [ -e "$prefix/lib/netd/unfinished" ]; then
        # An earlier run has failed, so the release that it should have replaced may still be running.
        installed=$(cat "$prefix/lib/netd/unfinished")
        [ -z "$installed" ] || check_upgrade_from "$installed"
    elif [ ! -e "$prefix/lib/netd/setup" ] && [ "$prefix" != /usr ]; then
        fail "$program was installed by hand; hint: upgrade it in the same way, or uninstall it first"
    elif [ -z "$on_disk" ]; then
        fail "$program does not tell its release; hint: uninstall it first"
    else
        installed=$on_disk
    fi
}

@check-upgrade.sh@

# A downgrade needs the manual's steps.
check_upgrade_from() {
    if is_older "$version" "$1"; then
        fail "netd $1 is installed, which is newer than $version; hint: see Downgrade in the manual's upgrades.md"
    fi
    check_upgrade "$1" "$version" "$prefix" || exit 1
}

# Nothing runs before the last line, so a download of this script that breaks off changes nothing.
main() {
    [ $# = 0 ] || fail "this script takes no arguments"
    [ "$(id -u)" = 0 ] || fail "only root can install netd; try: curl -fsSL $url/install.sh | sudo sh"
    case "$(uname -s) $(uname -m)" in
    "Linux x86_64" | "Linux aarch64") ;;
    *) fail "netd runs on Linux for x86_64 and aarch64, and this is $(uname -s) for $(uname -m)" ;;
    esac

    # Debian can have dnf as a tool, but only a system of .rpm files has rpm itself in rpm's database.
    manager=
    if [ -w /usr ] && has dnf && rpm --query --quiet rpm; then
        manager=dnf
    elif [ -w /usr ] && has apt-get; then
        manager=apt
    fi

    examine_installation

    # A package may replace the files that `netctl setup` has copied, but not a tarball that somebody has chosen.
    if [ -n "$prefix" ] && [ -e "$prefix/lib/netd/setup" ] && [ ! -e "$prefix/lib/netd/yields-to-package" ]; then
        manager=
    fi

    if [ -n "$manager" ]; then
        "install_with_$manager"
        prefix=/usr
    elif [ "$installed" != "$version" ] || [ -e "$prefix/lib/netd/unfinished" ]; then
        if [ -z "$prefix" ]; then
            [ -w /usr/local/bin ] && prefix=/usr/local || prefix=/opt/netd
        fi
        install_tarball
    fi

    echo "$("$prefix/bin/netd" --version) is installed in $prefix/bin"
    if ! systemctl --quiet is-active netd; then
        echo "netd is not running. To start it, run: systemctl start netd netd-run"
    elif [ -z "$installed" ]; then
        echo "To make a cluster, run: $prefix/bin/netctl setup"
    fi
}

main "$@" </dev/null
