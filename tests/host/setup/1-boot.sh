# n1 has the .deb, and may log in to n2, which has no netd. Both have the image db:1, which declares a volume.
wait_for_boot
import_database() {
    "$1" 'engine import -c "VOLUME /data" - db:1 >/dev/null' <"$INPUTS/database.tar"
}
for_both import_database
import_image
install_netd n1
wait_for n1 'netctl doctor'
n1 'ssh-keygen -q -t ed25519 -N "" -f .ssh/id_ed25519; ssh-keyscan -T 60 -t ed25519 n2 >.ssh/known_hosts'
n1 'cat .ssh/id_ed25519.pub' | n2 'cat >>.ssh/authorized_keys'
