//! A machine outside the cluster reaches PostgreSQL on the worker n2, through the sshd of the manager n1.

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use nix::sys::signal::Signal;
use tests::{create_app_network, forward::start, in_cluster, managers::SETTLED, ssh::allow_ssh};

use super::{create_server, hold_connections, run_client};

const START_SERVER: &str = r#"
bin=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
$bin/initdb --no-sync -U app -D /run/postgres/data
exec $bin/postgres -D /run/postgres/data -h '*' -k '' -c fsync=off -c dynamic_shared_memory_type=mmap -c shared_buffers=16MB
"#;

/// Runs the statement `$1` through the forwarded port.
const PSQL: &str = r#"$(ls /usr/lib/postgresql/*/bin/psql | tail -1) -XqtA -h localhost -U app postgres -c "$1""#;

/// Prints 100,000 different lines of 1,000 bytes each.
const ROWS: &str = "seq -f '%0999.0f' 100000";

#[test]
fn psql_copies_100_mb_through_sshd() {
    in_cluster("forward-ssh", 2, |lab| {
        let n1 = lab.host("n1")?;
        let laptop = lab.client()?;
        allow_ssh(laptop, &lab.nodes()[..1])?;
        create_app_network(n1)?;
        create_database(n1, lab.host("n2")?)?;
        create_server(n1, "web", "--network app --constraint node.hostname==n2", "0.0.0.0 80")?;

        let mut forward = start(laptop, "--socket ssh://root@n1 db:5432 8080:web:80")?;
        copy_in_and_out(laptop).context("COPY")?;
        run_client(laptop, "half-close 8080")?;

        // These are more than the sessions of one login.
        let mut held = hold_connections(laptop, 8080, 24)?;
        ensure!(!forward.output().contains("warning"), "{}", forward.output());
        forward.signal(Signal::SIGINT)?;
        forward.wait(SETTLED)?.ok()?;
        held.wait(SETTLED)?.ok()?;
        eventually("the ssh sessions to end", SETTLED, || {
            Ok(laptop.processes("dial-stdio")?.is_empty() && n1.processes("dial-stdio")?.is_empty())
        })?;

        // Only an orderly end removes the server's shared memory.
        n1.netctl("service rm db")?.ok().map(drop)
    });
}

fn create_database(manager: &Host, node: &Host) -> Result<()> {
    node.sh("install -d -o 65534 /run/postgres")?.ok()?;
    let line = "netctl service create db --network app --constraint node.hostname==n2 -u 65534 -w / -- sh -ec";
    let command = Vec::from_iter(line.split(' ').chain([START_SERVER]));
    manager.run(&command)?.ok()?;
    eventually("PostgreSQL to start", SETTLED * 4, || {
        Ok(manager
            .netctl("service logs db")?
            .all()
            .contains("ready to accept connections"))
    })?;
    Ok(())
}

fn copy_in_and_out(laptop: &Host) -> Result<()> {
    let created = laptop.script(PSQL, &["create unlogged table rows (line text)"])?;
    let sent = laptop.script(&format!("{ROWS} | {PSQL}"), &["copy rows from stdin"])?;
    let size = laptop.script(PSQL, &["select sum(length(line) + 1) from rows"])?;
    ensure!(size.stdout.trim() == "100000000", "{size:?}");

    let received = laptop.script(
        &format!("{PSQL} | md5sum"),
        &["copy (select * from rows order by line) to stdout"],
    )?;
    ensure!(received.stdout == laptop.script(&format!("{ROWS} | md5sum"), &[])?.stdout);
    println!(
        "one statement: {:.1?}; COPY of 100 MB: {:.1?} in, {:.1?} out",
        created.took, sent.took, received.took
    );
    Ok(())
}
