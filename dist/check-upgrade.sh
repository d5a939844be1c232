# The checks before an upgrade. They run before any new file is in place, so `cargo xtask` copies this text into the
# scripts of the .deb and the .rpm, and into install.sh. It must have no percent sign, which rpm would expand.

# Fails unless the netd of version $1 in the prefix $3 may be replaced by version $2.
# The first release of a new major version must name its predecessor here.
check_upgrade() {
    old_release=$(echo "$1" | cut -d. -f1,2)
    new_release=$(echo "$2" | cut -d. -f1,2)
    is_older "$old_release" "$new_release" || return 0

    previous_release=$(echo "$new_release" | cut -d. -f1).$((${new_release#*.} - 1))
    if [ "$old_release" != "$previous_release" ]; then
        echo "netd $1 is installed, and an upgrade to $2 would skip a release;" \
            "hint: first upgrade all nodes to $previous_release, release by release; see the manual's upgrade-notes.md" >&2
        return 1
    fi

    # This fails if netd is stopped or in no cluster. A netd that starts in too old a format changes nothing.
    format=$(env -u NETD_SOCKET timeout 20 "$3/bin/netctl" cluster upgrade --quiet 2>/dev/null) || return 0
    if is_older "$format" "$previous_release"; then
        echo "this node's cluster still has the format of $format, which netd $2 cannot serve;" \
            "hint: when all nodes run $previous_release, run: netctl cluster upgrade --finish" >&2
        return 1
    fi
}

# Fails unless a package of version $1 may replace the installed one, or the files that `netctl node add` has copied.
check_package_upgrade() {
    for place in /usr /usr/local /opt/netd; do
        [ $place = /usr ] || [ -e $place/lib/netd/yields-to-package ] || continue
        found=$($place/bin/netd --version 2>/dev/null | cut -d ' ' -f 2)
        check_upgrade "$found" "$1" $place || return 1
    done
}

# Whether $1 is a version, and older than $2.
is_older() {
    [ -n "$1" ] && ! { echo "$2" && echo "$1"; } | sort -CV
}
