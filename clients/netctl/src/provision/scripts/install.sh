# Installs the file $upload, of the format $1 and the release $3, under the prefix $2.
# $4 is the host's package manager, if it has one. rpm_lock.sh must come before this script.
format=$1 prefix=$2 release=$3 manager=$4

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

# Plain rpm comes first, because it needs no repository that answers.
install_rpm() {
    mv "$upload" "$upload.rpm"
    if [ -z "$manager" ] || rpm -U --replacepkgs --test "$upload.rpm" >/dev/null 2>&1; then
        with_rpm_lock rpm -U --replacepkgs "$upload.rpm"
    elif [ "$manager" = zypper ]; then
        with_rpm_lock env ZYPP_LOCK_TIMEOUT=600 zypper --quiet --non-interactive install --allow-unsigned-rpm "$upload.rpm"
    else
        with_rpm_lock "$manager" -q -y install "$upload.rpm"
    fi
}

case $format in
deb)
    mv "$upload" "$upload.deb"
    # A fresh host often runs its first upgrades, and so holds the lock.
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-remove -o APT::Sandbox::User=root \
        -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold "$upload.deb"
    ;;
rpm) install_rpm ;;
*) install_files ;;
esac
check_release "$prefix"
