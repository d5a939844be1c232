# A failed login, a refusal of sudo and a broken package each name their cause, and install nothing.
add_fails 'Host key verification failed' 'asked@n2'
add_fails 'sudo needs a password' 'asked@n2 --ssh-option StrictHostKeyChecking=accept-new </dev/null'
add_fails 'sudo refuses the password' 'asked@n2 <wrong'
add_fails 'not allowed to execute' 'limited@n2 <password'
broken=netd-$(n1 'netctl --version' | cut -d' ' -f2)-x86_64-linux.tar.gz
head -c 1000000 "$INPUTS/netd.tar.gz" | n1 "cat >$broken"
add_fails 'cannot install' "trusted@n2 --package $broken"
wait_for is '' n2 'find /usr/local /var/tmp -name "*netd*"'
