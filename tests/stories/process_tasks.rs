//! Each setting of a process task, set by netctl and seen from inside, and the settings that are refused.
//!
//! Tasks write only below the lab host's own /run and to their own mounts.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Output, eventually};
use tests::{in_lab, tasks_of};

const LIMIT: Duration = Duration::from_secs(20);

/// The host's mounts are shared, as with systemd. The file of variables is UTF-16.
const PREPARE: &str = r"
mount --make-rshared /
mkdir -m 777 /run/site
echo hello > /run/site/index
printf '# note\r\nA=from file\r\nB=1\r\n' | iconv -t UTF-16 > /run/env
";

/// Shell functions of the tasks.
const FUNCTIONS: &str = r#"
status() { sed -n "s/^$1:\t0*\(.\)/\1/p" /proc/self/status; }
access() { for path; do test -w $path && echo rw || echo ro; done; }
limit() { find /sys/fs/cgroup -path "*-$NETD_TASK/*" \( -name $1 -o -name $2 \) -exec cut -d' ' -f1 {} +; }
"#;

/// Flags, a script, and the words that it prints. `/var/tmp` stands for the host's files, since a guest's root is read-only.
#[rustfmt::skip]
const FIELDS: &[(&str, &str, &str)] = &[
    ("", "id -u; pwd; access /var/tmp; tty; [ $(status CapEff) = $(status CapBnd) ] && echo all", "0 / rw not a tty all"),
    ("-u daemon --group 77 --group tty", "id -un; id -G; echo $HOME >>/proc/self/fd/1; status CapEff", "daemon 1 5 77 /usr/sbin 0"),
    ("-u 4321:tty -w /run/site", "id -u; id -G; pwd; cat /proc/sys/net/ipv4/ip_unprivileged_port_start", "4321 5 /run/site 0"),
    ("--env-file /run/env -e B=2", "echo $A. $B", "from file. 2"),
    ("--limit-cpu 0.5 --limit-memory 64M", "limit cpu.max cpu.cfs_quota_us; limit memory.max memory.limit_in_bytes", "50000 67108864"),
    ("--limit-pids 3", "(sleep 9 & echo one; sleep 9 & echo two) 2>&-", "one"),
    ("--mount type=bind,src=/run/site,dst=/run/new/site,ro", "cat /run/new/site/index; access /run/new/site /run/site /run", "hello ro rw rw"),
    ("--mount type=bind,src=/run/site/index,dst=/netd-test --mount type=tmpfs,dst=/etc/netd-test", "cat /netd-test; access / /etc /etc/netd-test /var/tmp; grep -c 127.0.0.11 /etc/resolv.conf", "hello ro ro rw rw 1"),
    ("--mount type=tmpfs,dst=/run/site,tmpfs-size=1M,tmpfs-mode=750", "ls /run/site; stat -c %a /run/site; df -k --output=size /run/site", "750 1K-blocks 1024"),
    ("--mount type=tmpfs,dst=/run/a/b --mount type=bind,src=/run/site,dst=/run/a", "ls /run/a", "b index"),
    ("-u 4321 --mount dst=/run/data --volumes move -w /run/data", "touch file; stat -c %u:%g . file", "4321:4321 4321:4321"),
    ("--read-only --mount type=bind,src=/run/site,dst=/run/out", "access / /etc /run /run/site /run/out /dev/null", "ro ro ro ro rw rw"),
    ("--cap-drop ALL --cap-add chown --no-new-privileges", "status CapEff; status CapBnd; status NoNewPrivs", "1 1 1"),
    ("--cap-drop CHOWN", "echo $((0x$(status CapEff) & 3))", "2"),
    ("-u nobody --cap-add NET_RAW", "status CapEff", "2000"),
    ("--ulimit nofile=100:200", "ulimit -Sn; ulimit -Hn", "100 200"),
    ("--sysctl net.core.somaxconn=77 --sysctl kernel.msgmax=4444", "cd /proc/sys; cat net/core/somaxconn kernel/msgmax", "77 4444"),
    ("--init", "orphan=$(sleep 9 >&- & echo $!); cat /proc/$(cut -d' ' -f4 /proc/$orphan/stat)/comm", "netd-init"),
    ("-t -u nobody", "stty size; echo $TERM >/dev/tty", "24 80 xterm"),
    ("--host db:192.0.2.7 --host db:2001:db8::7", "head -2 /etc/hosts", "192.0.2.7 db 2001:db8::7 db"),
    ("--dns-search corp.example --dns-option ndots:2", "grep -o -e 'search.*' -e ndots:. /etc/resolv.conf", "search corp.example ndots:2"),
];

/// Flags, and a part of the refusal.
const REFUSALS: &[(&str, &str)] = &[
    ("--user nobody-here", "on n1, there is no user nobody-here"),
    ("--user 4294967295", "below 2^31"),
    ("--group nobody-here", "no group nobody-here"),
    ("--workdir /run/absent", "/run/absent does not exist"),
    ("--workdir srv", "not an absolute path"),
    ("--workdir /run/site --constraint node.hostname==n2", "on n2"),
    ("--mount type=bind,src=/run/absent,dst=/a", "cannot mount /run/absent"),
    ("--mount src=../a,dst=/a", "the name of a volume"),
    ("--mount dst=/", "below /"),
    ("--mount dst=/a --mount type=tmpfs,dst=/a/", "two mounts"),
    ("--mount dst=/a,tmpfs-size=1M", "type=tmpfs"),
    (
        "--mount type=bind,src=/run,dst=/a,bind-propagation=shared",
        "needs an image",
    ),
    ("--limit-cpu 9000", "the limit is 9000 CPUs"),
    ("--limit-memory 900T", "smaller --limit-memory"),
    ("--limit-memory 512", "512 bytes"),
    ("--limit-pids 9 --constraint node.hostname==n2", "pids controller"),
    ("--cap-add FLY", "not a capability"),
    ("--ulimit files=1", "not a ulimit"),
    ("--ulimit nofile=2:1", "above the hard one"),
    ("--ulimit nofile=-1", "fs.nr_open"),
    ("--sysctl vm.absent=1", "own namespaces"),
    ("--stop-signal SIGNAL", "not a signal"),
    ("--dns-search a,b", "not a search domain"),
    ("--env-file /run/absent", "/run/absent"),
];

#[test]
fn processes_run_as_specified() {
    in_lab("processes", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.mount_cgroups()?;
        n1.script(PREPARE, &[])?;
        lab.form_cluster()?;
        lab.trust_workers()?;
        for node in [n1, n2] {
            sees(node, "ls /run/netd/runners", "netd-run.sock")?;
        }
        refusals(n2).context("refusals")?;
        n1.netctl("node update n2 --availability pause")?.ok()?;
        fields(n1).context("fields")?;
        memory_runs_out(n1).context("out of memory")?;
        a_task_outlives_its_runner(n1).context("kill -9 of netd-run")?;
        an_update_takes_settings_back(n1).context("update")?;
        secrets_are_hidden(n1).context("secrets")?;
        nothing_is_left(n1).context("removal")
    });
}

fn create(host: &Host, name: &str, flags: &str, script: &str) -> anyhow::Result<Output> {
    let line = format!("netctl service create {name} --detach {flags} -- sh -c");
    let script = format!("{FUNCTIONS}{script}; exec sleep 600");
    host.run(&line.split_whitespace().chain([&*script]).collect::<Vec<_>>())
}

/// Waits until a script on the host prints these words.
fn sees(host: &Host, script: &str, expected: &str) -> anyhow::Result<()> {
    let printed = || {
        let text = host.script(script, &[])?.stdout;
        ensure!(
            text.split_whitespace().eq(expected.split_whitespace()),
            "it prints {text:?}"
        );
        Ok(true)
    };
    eventually(&format!("{script} to print {expected:?}"), LIMIT, printed).map(drop)
}

fn logs(host: &Host, service: &str, expected: &str) -> anyhow::Result<()> {
    sees(
        host,
        &format!("cat {}/log/{service}.1.log", host.folder().display()),
        expected,
    )
}

fn refusals(worker: &Host) -> anyhow::Result<()> {
    for (flags, reason) in REFUSALS {
        let out = create(worker, "bad", flags, "true")?;
        ensure!(!out.success() && out.stderr.contains(reason), "{flags}: {}", out.all());
    }
    sees(worker, "netctl service ls -q", "")?;
    // One node that can run it is enough.
    create(worker, "one", "--replicas 0 --workdir /run/site", "true")?.ok()?;
    let out = worker.netctl("service update one --user nobody-here")?;
    ensure!(out.stderr.contains("there is no user"), "{}", out.all());
    Ok(())
}

fn fields(n1: &Host) -> anyhow::Result<()> {
    let host = "grep -v nsfs /proc/mounts | grep -v /run/net; ls / /etc /run/site; cat /proc/sys/kernel/msgmax";
    let before = n1.script(host, &[])?.stdout;
    for (at, (flags, script, _)) in FIELDS.iter().enumerate() {
        create(n1, &format!("f{at}"), flags, &format!("{script}; echo end"))?.ok()?;
    }
    for (at, (flags, _, expected)) in FIELDS.iter().enumerate() {
        logs(n1, &format!("f{at}"), &format!("{expected} end")).context(*flags)?;
    }
    sees(n1, "ls /run | grep -x -e new -e a -e data -e out -e site", "site")?;
    sees(n1, host, &before)
}

fn memory_runs_out(n1: &Host) -> anyhow::Result<()> {
    let script = "exec dd if=/dev/zero of=/dev/null bs=64M count=1";
    create(n1, "hog", "--limit-memory 8M --restart-condition none", script)?.ok()?;
    sees(
        n1,
        "netctl service ps hog -o json | grep -om1 'out of memory'",
        "out of memory",
    )
}

/// With its terminal, its cgroup, its volumes, its health check and its stop signal.
fn a_task_outlives_its_runner(n1: &Host) -> anyhow::Result<()> {
    let check = "#!/bin/sh\necho $(id -u; pwd; ulimit -n; grep -om1 db.1 /proc/self/cgroup; grep CapBnd /proc/self/status) >/run/site/checked";
    n1.script(r#"echo "$1" >/run/check; chmod 755 /run/check"#, &[check])?;
    let flags = "-t -u 4321 --cap-drop ALL --limit-pids 50 --ulimit nofile=99 --stop-signal USR1 --sysctl net.core.somaxconn=77 \
        --mount src=db-{{.Slot}},dst=/netd-test -w /netd-test --health cmd:/run/check,interval=300ms";
    let script = "exec 2>&-; trap 'echo stopped >/netd-test/note; exit' USR1; echo up; \
        while :; do rm /run/site/ping </dev/null && echo pong; sleep 0.1; done";
    create(n1, "db", flags, script)?.ok()?;
    logs(n1, "db", "up")?;
    n1.kill_runner()?;
    n1.script("touch /run/site/ping; rm -f /run/site/checked", &[])?;
    logs(n1, "db", "up pong")?;
    n1.start_runner()?;
    sees(
        n1,
        "cat /run/site/checked",
        "4321 /netd-test 99 db.1 CapBnd: 0000000000000000",
    )?;
    ensure!(
        tasks_of(n1, "db")?.iter().all(|task| task.restarts == 0),
        "it was restarted"
    );
    Ok(())
}

fn an_update_takes_settings_back(n1: &Host) -> anyhow::Result<()> {
    let update = "netctl service update db --detach --tty=false --user= --limit-pids 0 --sysctl-rm net.core.somaxconn --no-health -- \
        sh -c 'cat note; id -u; tty; grep -c db.1 /proc/self/cgroup; grep -cx 77 /proc/sys/net/core/somaxconn; exec sleep 600'";
    n1.script(update, &[])?;
    logs(n1, "db", "up pong stopped 0 not a tty 0 0")
}

/// Also those that arrive after a task has started, and in a bind mount of a parent.
fn secrets_are_hidden(n1: &Host) -> anyhow::Result<()> {
    let script = "echo up; until [ -e /run/site/go ]; do sleep 0.1; done; find /run/netd-run/secrets /mnt/secrets -type f; echo end";
    create(
        n1,
        "other",
        "--mount type=bind,src=/run/netd-run,dst=/mnt,bind-propagation=rslave",
        script,
    )?
    .ok()?;
    logs(n1, "other", "up")?;
    n1.script(
        "cd /run/netd-run; mount -t tmpfs tmpfs secrets; touch secrets/key /run/site/go",
        &[],
    )?;
    logs(n1, "other", "up end")
}

fn nothing_is_left(n1: &Host) -> anyhow::Result<()> {
    let volumes = n1.folder().join("volumes");
    let left = format!(
        "find /sys/fs/cgroup -type d -name 'netd-*.1'; ls -A {}/.tasks",
        volumes.display()
    );
    let before = n1.script(&left, &[])?.stdout;
    ensure!(before.contains("-f4.1") && before.contains("f10.1"), "{before}");
    n1.script("netctl service ls -q | xargs -n1 netctl service rm --detach", &[])?;
    sees(n1, &left, "")?;
    ensure!(fs::exists(volumes.join("db-1/note"))?, "the named volume is gone");
    Ok(())
}
