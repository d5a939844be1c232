# The guests are hosts as users have them, and get the image web:1.
wait_for_boot
n1 "engine info -f '{{.SecurityOptions}}' | grep -q apparmor"
import_image
