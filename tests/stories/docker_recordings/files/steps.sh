# Variables and functions for the commands of the recordings.
export DOCKER_HOST=unix://$SOCK NO_COLOR=1
N1=198.18.0.11 N2=198.18.0.12 N3=198.18.0.13
# No registry listens on localhost, so each look-up of a digest fails at once, as it did in the recordings.
BB=localhost/bb

import_images() {
    root=$(mktemp -d -p /run) && cd "$root" && chmod 755 . && mkdir bin etc tmp www || return
    cp "$(command -v busybox)" bin && bin/busybox --install bin
    ldd bin/busybox 2>/dev/null | grep -o '/[^ ]*' | xargs -r cp --parents -t .
    echo root:x:0:0::/:/bin/sh > etc/passwd
    echo ok > www/index.html
    tar -c . | docker import - $BB:1 && docker tag $BB:1 $BB:2
}

# prints COUNT PATTERN COMMAND...: whether so many lines of the output match.
prints() {
    count=$1 pattern=$2
    shift 2
    output=$("$@") && echo "$output" && [ "$(echo "$output" | grep -c -- "$pattern")" = "$count" ]
}

# request METHOD PATH [BODY [CONTENT-TYPE]]
request() {
    curl -sS --noproxy '*' --unix-socket "$SOCK" -X "$1" "http://docker$2" \
        ${3:+-d "$3" -H "Content-Type: ${4:-application/json}"}
}
