# Installs tar and gzip with the package manager $1. Minimal images of RHEL and its relatives lack tar.
# rpm_lock.sh must come before this script.
case $1 in
apt-get)
    export DEBIAN_FRONTEND=noninteractive
    set -- apt-get -qq -y -o DPkg::Lock::Timeout=600
    # A fresh image may have no lists of packages.
    "$@" install --no-remove tar gzip || { "$@" update && "$@" install --no-remove tar gzip; }
    ;;
zypper) with_rpm_lock env ZYPP_LOCK_TIMEOUT=600 zypper --quiet --non-interactive install tar gzip ;;
*) with_rpm_lock "$1" -q -y install tar gzip ;;
esac
tar --version >/dev/null
gzip --version >/dev/null
