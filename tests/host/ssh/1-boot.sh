# n1 has the .deb and a new cluster. n2 has no netd, a running container, and users with and without sudo.
wait_for_boot
import_image
install_netd n1
n1 'netctl cluster init >/dev/null; ssh-keygen -q -t ed25519 -N "" -f .ssh/id_ed25519'
n1 'cat .ssh/id_ed25519.pub' | n2 'mkdir /etc/skel/.ssh; cat >/etc/skel/.ssh/authorized_keys'
n2 'echo "printf welcome" >/etc/skel/.bashrc
    for user in asked trusted limited; do useradd -m -s /bin/bash $user; done
    printf "%s:two \$words\n" asked limited | chpasswd
    printf "%s\n" "asked ALL=(ALL) ALL" "trusted ALL=(ALL) NOPASSWD: ALL" "limited ALL=/bin/true" >/etc/sudoers.d/lab
    engine run -d --name bystander --init web:1 >/dev/null'
n1 "echo 'two \$words' >password; echo wrong >wrong"
