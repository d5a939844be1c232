//! The installed system: units, journal, groups, manual and completion.

use anyhow::ensure;
use lab::Host;
use tests::no_problems;

use super::debian::{LIMIT, on_debian, sh, wait_for};
use super::{INSTALL, publish_web};

#[test]
#[ignore = "lane operations"]
fn netd_is_a_service_of_the_system() {
    on_debian("units", 1, |lab| {
        let n1 = lab.host("n1")?;
        sh(n1, INSTALL)?;
        // No wait: the installation has waited for netd's notification.
        n1.init_cluster_with(super::UNENCRYPTED)?;
        publish_web(n1, 1)?;
        no_problems(n1, LIMIT)?;
        let checks = [
            HARDENING,
            MOUNTS,
            OTHER_USERS,
            TASKS,
            DIAGNOSIS,
            PAGE,
            GROUPS,
            MANUAL,
            COMPLETION,
            SETTINGS,
            OPTIONAL_UNITS,
            JOURNAL,
        ];
        let failures = checks.iter().filter_map(|script| sh(n1, script).err());
        let failures: Vec<String> = failures.map(|e| e.to_string()).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        println!("{}", sh(n1, "systemd-analyze security | grep netd")?);
        watchdog_replaces_a_hung_daemon(n1)?;
        sh(n1, FATAL_ERROR).map(drop)
    });
}

const HARDENING: &str = r"
    status=/proc/$(systemctl show -P MainPID netd)/status
    grep -P 'Seccomp:\t2' $status
    grep -P 'NoNewPrivs:\t1' $status
    grep -P 'CapEff:\t000000c000283c02' $status
    systemd-analyze security --threshold=60 netd >/dev/null
    systemd-analyze verify /usr/lib/systemd/system/netd* 2>&1 | fails grep -v DelegateSubgroup";

/// The host sees netd's mounts and pins, and they outlive netd.
const MOUNTS: &str = "
    systemctl stop netd
    grep ' /run/netd/netns/.* nsfs' /proc/1/mounts
    test -e /proc/net/ip_vs -o -e /sys/fs/bpf/netd/map_services
    systemctl start netd";

/// netd's capabilities reach other users' namespaces and sockets, and namespaces that the host mounts later.
const OTHER_USERS: &str = "
    systemd-run -u guest -p Type=exec -p User=nobody -p PrivateNetwork=yes tail -f /dev/null
    netctl endpoint add --pid $(systemctl show -P MainPID guest) --network app
    ip netns add later
    netctl endpoint add --netns /run/netns/later --network app
    systemd-run -p User=nobody /opt/lab-tool serve --port 8080 --task squatter
    until ss -ltn | grep :8080; do sleep 0.1; done
    netctl service publish web 8080:80 2>&1 | grep lab-tool";

/// Tasks inherit no restriction. The lookups of users would crash a static program that loads libnss_systemd.
const TASKS: &str = r"
    grep '^passwd:.*systemd' /etc/nsswitch.conf
    echo hush | netctl secret create word -
    netctl service create job --network app --user nobody --secret word -- tail -f /dev/null
    netctl exec job -- cat /run/secrets/word | grep hush
    netctl exec job -- getent hosts web
    netctl exec -u 54321 job -- grep -P 'NoNewPrivs:\t0' /proc/self/status
    netctl service logs web | grep ready
    test -d /sys/fs/cgroup/system.slice/netd-tasks.service
    systemctl is-active netd-shutdown
    pids=$(grep -slx tail /proc/[0-9]*/comm)
    systemctl restart netd-shutdown
    cat $pids";

/// The hardening leaves netd its probes. The doctor may find other faults in a lab.
const DIAGNOSIS: &str = "
    netctl trace job.1 web:80
    netctl flows --total | grep web
    netctl doctor -o wide | tee /tmp/report | grep neighbours
    fails grep -iE 'not permitted|denied|not supported by protocol' /tmp/report";

const PAGE: &str = r#"
    fails systemctl is-enabled netd-ui
    (umask 077; head -c 24 /dev/urandom | base64 >/etc/netd/ui-token)
    systemctl start netd-ui
    until ss -ltn | grep :7780; do systemctl -q is-active netd-ui; sleep 0.1; done
    exec 3<>/dev/tcp/127.0.0.1/7780
    printf 'GET / HTTP/1.1\r\nHost: 127.0.0.1:7780\r\n\r\n' >&3
    head -1 <&3 | grep 200"#;

const GROUPS: &str = r#"
    as() { setpriv --reuid 54321 --regid 54321 --groups $1 netctl "${@:2}"; }
    as users service ls 2>&1 | grep role
    as netd-read service ls | grep web
    fails as netd-read network create other
    as netd network create other
    fails as netd cluster token worker
    as netd-admin cluster token worker"#;

const MANUAL: &str = "
    man netctl-service-create | grep -e --replicas
    man netctl | grep -E '^ +netctl network create app$'
    man 8 netd | grep -e --check
    man -w netd-cni netd-run netd-run-setup-docker netd-docker-api netd-docker-driver";

const COMPLETION: &str = r#"
    set +ex; . /usr/share/bash-completion/bash_completion; __load_completion netctl; set -ex
    tab() {
        COMP_WORDS=(netctl "$@") COMP_CWORD=$# COMP_TYPE=9
        $(complete -p netctl | grep -o '_clap\w*') netctl "${!#}"
        echo "${COMPREPLY[@]}"
    }
    test "$(tab serv)" = service
    test "$(tab service ps w)" = web
    test "$(tab node drain n)" = n1
    test "$(tab doctor --node n)" = n1
    test "$(tab trace job.1 w)" = web
    test "$(tab service create x --network a)" = app
    # zsh completes only in a terminal.
    timeout 30 zsh -c 'zmodload zsh/zpty; zpty z zsh -f; zpty -w z "autoload compinit; compinit -D"
        zpty -wn z "$1"; zpty -r z line "*web*"' zsh $'netctl service ps w\t'"#;

/// Each disabled line of the configuration is valid, and the manual is installed.
const SETTINGS: &str = r#"
    sed 's/^#\([a-z]\)/\1/' /etc/netd/config.toml >/tmp/all.toml
    netd --check --config /tmp/all.toml
    test -s /usr/share/doc/netd/docs/reference/configuration.md
    /lib/systemd/systemd-sysctl --cat-config | grep gc_thresh3"#;

const OPTIONAL_UNITS: &str = r#"
    fails systemctl is-enabled netd-docker-api netd-docker-api.socket netd-docker-driver
    systemctl start netd-docker-api.socket
    perl -MSocket -e 'socket S, AF_UNIX, SOCK_STREAM, 0; connect S, sockaddr_un "/run/netd/docker.sock" or die;
        syswrite S, "GET /nodes HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n"; print <S>' | grep '"n1"'
    systemctl is-active netd-docker-driver"#;

const JOURNAL: &str = "
    journalctl --sync
    journalctl -o cat -t netd PRIORITY=6 TARGET=netd | grep -x 'ready: the first plan is applied'
    journalctl -o cat -t netd NODE=$(journalctl -F NODE | head -1) | grep ' node='
    journalctl -o cat -t netd-run TASK=$(netctl service ps web -q) | grep started";

const FATAL_ERROR: &str = r#"
    sed -i 's/"netd-read"/"absent"/' /etc/netd/config.toml
    systemctl restart netd
    echo 'nonsense = 1' >>/etc/netd/config.toml
    dpkg -i /packages/netd_*.deb 2>&1 | grep 'netd.service did not restart'
    journalctl --sync
    journalctl -t netd PRIORITY=4 | grep absent
    journalctl -t netd PRIORITY=3 | grep nonsense"#;

fn watchdog_replaces_a_hung_daemon(node: &Host) -> anyhow::Result<()> {
    let shorten = r"
        test $(systemctl show -P WatchdogUSec netd) = 1min
        mkdir /run/systemd/system/netd.service.d
        printf '[Service]\nWatchdogSec=5\n' >/run/systemd/system/netd.service.d/short.conf
        systemctl daemon-reload
        systemctl restart netd";
    sh(node, shorten)?;
    let fed_beyond_its_timeout = "
        eval $(systemctl show -p WatchdogTimestampMonotonic,ActiveEnterTimestampMonotonic,NRestarts netd)
        ((WatchdogTimestampMonotonic - ActiveEnterTimestampMonotonic > 5000000 && NRestarts == 0))";
    wait_for(node, fed_beyond_its_timeout)?;
    sh(node, "systemctl kill --kill-who=main --signal=STOP netd")?;
    wait_for(
        node,
        "journalctl -u netd | grep \"result 'watchdog'\"; systemctl is-active netd; netctl service ls",
    )
}
