# Runs a command that installs with rpm, and repeats it for ten minutes while another program holds rpm's lock, as a
# fresh host's first update does. rpm waits only at a terminal, dnf only for another dnf, and neither has an exit
# status for this case.
with_rpm_lock() {
    deadline=$(($(date +%s) + 600))
    until output=$("$@" 2>&1); do
        case $output in
        *"transaction lock"*) [ "$(date +%s)" -ge $deadline ] || { sleep 2 && continue; } ;;
        esac
        echo "$output"
        exit 1
    done
}
