# At a terminal, ssh asks about the host key and netctl for the password, which stays hidden. The manager is remote.
n1 'cat .ssh/id_ed25519.pub >>.ssh/authorized_keys; ssh-keyscan -T 60 -t ed25519 n1 >.ssh/known_hosts'
answer() {
    wait_for grep -q "$1" screen >&2
    echo "$2"
}
{
    answer 'continue connecting' yes
    answer 'password for sudo' wrong
    answer 'that was wrong' 'two $words'
} | n1 'script -qec "netctl --socket ssh://n1 node add --dry-run asked@n2" /dev/null' | tee screen
grep -q 'join as a worker' screen
refused grep words screen
