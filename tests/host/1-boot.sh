# The guests are hosts as users have them. Each gets an image whose page names the client and the task's host.
wait_for n1 true
wait_for n2 true
both 'systemctl is-system-running --wait >/dev/null || systemctl --failed'
say "$(n1 'echo "Linux $(uname -r), $(systemctl --version | head -1), $(engine --version)"')"
is '2 systemd' n1 "engine info -f '{{.CgroupVersion}} {{.CgroupDriver}}'"
n1 "engine info -f '{{.SecurityOptions}}' | grep -q apparmor"

cat >who <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
echo "client $REMOTE_ADDR host $(hostname)"
END
import() {
    "$1" 'mkdir -p image/bin image/www/cgi-bin; cat >image/www/cgi-bin/who' <who
    "$1" 'chmod +x image/www/cgi-bin/who; cp /usr/bin/busybox image/bin; chroot image /bin/busybox --install /bin
        tar -C image -c . | engine import -c "CMD [\"httpd\", \"-f\", \"-h\", \"/www\"]" - web:1 >/dev/null'
}
for_both import
