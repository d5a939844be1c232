# n1 adds the repository by the manual's steps. Neither apt there nor install.sh on n2 takes a changed package.
serve_release
tamper site
manual=$(sed -n '/^### With apt/,/^### /s/^    //p' "$REPOSITORY/docs/guides/install.md")
before=$(n1 'netd --version')
# The guests cannot reach Debian.
both 'rm /etc/apt/sources.list'

refused n1 "URL=$SITE; $manual" >said 2>&1 <<<y
grep 'Hash Sum mismatch' said || { cat said; false; }
is "$before" n1 'netd --version'

refused n2 "curl -fsS $SITE/install.sh | sh" >said 2>&1
grep 'Hash Sum mismatch' said || { cat said; false; }
n2 'test ! -e /usr/bin/netd'
