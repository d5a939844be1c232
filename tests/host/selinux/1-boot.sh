# The guests have RHEL's neighbours, and Docker confines a container without netd. n2 has a read-only /usr.
wait_for_boot
for node in n1 n2; do
    is Enforcing $node getenforce
    is $'active\nactive\nactive' $node 'systemctl is-active auditd firewalld NetworkManager'
done
import_image
n1 'engine run --rm --network none web:1 cat /proc/self/attr/current | grep -aq :container_t:'
n2 'mount --bind -o ro /usr /usr'
