# Installs the file $upload, of the format $1 and the release $3, under the prefix $2.
format=$1 prefix=$2 release=$3

check_release() {
    found=$("$1/bin/netd" --version) || {
        echo "these programs do not run on this host; hint: give --package a file for $(uname -m)"
        exit 1
    }
    case $found in "netd $release" | "netd $release"[!0-9]*) return ;; esac
    echo "expected netd $release, but found $found; hint: give --package a file of $release"
    exit 1
}

unpack() {
    tar -xmf "$upload" -C "$1" --strip-components=1 --no-overwrite-dir --no-same-owner
}

install_files() {
    # A trial first, so that unfit programs replace nothing. /var/tmp may be mounted with noexec.
    trial=$prefix/.netd-trial
    trap 'rm -rf "$trial"' EXIT
    mkdir -p "$trial"
    unpack "$trial"
    check_release "$trial"
    rm -rf "$trial"

    mkdir -p "$prefix/lib/netd"
    # The user has not chosen these files, so `hooks` lets a later .deb or .rpm replace them.
    [ -e "$prefix/bin/netd" ] || : >"$prefix/lib/netd/yields-to-package"
    : >"$prefix/lib/netd/unfinished"
    unpack "$prefix"
    "$prefix/lib/netd/setup" install
    rm "$prefix/lib/netd/unfinished"
}

case $format in
deb)
    mv "$upload" "$upload.deb"
    # A fresh host often runs its first upgrades, and so holds the lock.
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-remove -o APT::Sandbox::User=root \
        -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold "$upload.deb"
    ;;
rpm) rpm -U --replacepkgs "$upload" ;;
*) install_files ;;
esac
check_release "$prefix"
