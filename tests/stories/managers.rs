//! Three managers of five nodes: leaders die under writes, all are cut off at once, one loses its disk, roles change.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Host, Lab, eventually};
use model::intent::Role;
use tests::managers::{self, SETTLED, Writers, all_reached, form, fresh, leader, members, quorum, spread, voters};
use tests::{create_web, in_lab, list_nodes, start_steady, status};

/// How often the leader is killed: `NETD_LEADER_KILLS`, default 5.
fn kills() -> usize {
    let given = std::env::var("NETD_LEADER_KILLS").ok();
    given.and_then(|n| n.parse().ok()).unwrap_or(5)
}

#[test]
fn leaders_die_under_writes() {
    in_lab("leaders", 5, |lab| {
        form(lab, 3)?;
        Writers::prepare(lab.host("n1")?)?;
        let hosts: Vec<&Host> = lab.nodes().iter().take(3).collect();
        let (n1, n5, client) = (lab.host("n1")?, lab.host("n5")?, lab.client()?);

        // The status lists the managers and how many failures the cluster tolerates.
        let q = quorum(n1)?;
        ensure!((q.voters, q.quorum, q.tolerated) == (3, 2, 1), "{q:?}");
        eventually("a worker to tell too", SETTLED, || {
            let seen = members(n5)?;
            let rtt = seen.iter().filter(|m| m.round_trip_us.is_some()).count();
            ensure!(rtt == 2 && seen.iter().filter(|m| m.leader).count() == 1, "{seen:?}");
            Ok(true)
        })?;
        // A worker refuses changes of the cluster and names the managers. A follower passes changes on.
        let refused = n5.netctl("cluster update node-grace=11s")?;
        ensure!(refused.code == 1 && refused.stderr.contains("n1"), "{}", refused.stderr);
        let leads = leader(lab, n1)?;
        let follower = hosts.iter().find(|h| h.name() != leads.name()).context("no follower")?;
        follower.netctl("network create app --subnet 10.77.0.0/16")?.ok()?;
        // A write that one manager acknowledged is visible on all.
        for n in 0..6 {
            let by = hosts[n % hosts.len()];
            by.netctl(&format!("network create seen{n} --subnet 10.78.{n}.0/24 --detach"))?
                .ok()?;
            for host in &hosts {
                let all = fresh(host, "/v1/networks")?;
                ensure!(all.contains(&format!("\"seen{n}\"")), "{}: {all}", host.name());
            }
        }
        create_web(lab, "app", 2)?;
        follower.netctl("service publish 80")?.ok()?;

        let mut traffic = start_steady(client, "steady", &n5.at(80), 20)?;
        let writers = Writers::start(&hosts, 2, Duration::from_millis(40));
        let mut gaps = Vec::new();
        for _ in 0..kills() {
            let victim = leader(lab, n5)?;
            writers.next_after(Instant::now())?;
            victim.kill_netd()?;
            gaps.push(writers.next_after(Instant::now())?);
            victim.start_netd()?;
            all_reached(victim, 3)?;
        }
        let slowest = gaps.iter().max().copied().unwrap_or_default();
        eprintln!("leader killed -> next acknowledged write: {}", spread(gaps));
        let seen = traffic.report::<Tally>(Duration::from_secs(60))?;
        ensure!(seen.errors() == 0, "a published port does not need managers: {seen}");
        for host in &hosts {
            // Every manager has all of it.
            all_reached(host, 3)?;
        }
        writers.none_lost(n1)?;
        ensure!(slowest < Duration::from_secs(5), "a leader was missed for {slowest:?}");
        Ok(())
    });
}

#[test]
fn all_are_killed_at_once_and_one_loses_its_disk() {
    in_lab("managers", 4, |lab| {
        form(lab, 3)?;
        Writers::prepare(lab.host("n1")?)?;
        let hosts: Vec<&Host> = lab.nodes().iter().take(3).collect();
        let (n1, n4) = (lab.host("n1")?, lab.host("n4")?);

        // 1. All managers at once.
        let writers = Writers::start(&hosts, 2, Duration::from_millis(20));
        writers.next_after(Instant::now() + Duration::from_secs(1))?;
        for host in &hosts {
            host.kill_netd()?;
        }
        let killed = Instant::now();
        eventually("the worker to say that nobody is reached", SETTLED, || {
            Ok(status(n4)?.converged.is_none())
        })?;
        for host in &hosts {
            host.start_netd()?;
        }
        let took = writers.next_after(killed)?;
        eprintln!("all managers killed, restarted -> next acknowledged write: {took:.2?} after the kill");
        writers.none_lost(n1)?;
        n4.sees_ready(4, SETTLED)?;

        // 2. One loses its log, the identity stays: it comes back under another id in Raft.
        let leads = leader(lab, n1)?;
        let wiped = hosts.iter().find(|h| h.name() != leads.name()).context("no follower")?;
        let writers = Writers::start(&[leads], 1, Duration::from_millis(20));
        wiped.kill_netd()?;
        std::fs::remove_dir_all(wiped.folder().join("state/raft"))?;
        wiped.start_netd()?;
        all_reached(leads, 3)?;
        eventually("the same four nodes", SETTLED, || {
            let nodes = list_nodes(wiped)?;
            ensure!(nodes.len() == 4, "{nodes:?}");
            Ok(true)
        })?;
        writers.none_lost(wiped)?;

        // 3. A bit flips in a log. netd reports it, sets the log aside and fetches it again.
        wiped.kill_netd()?;
        flip(&wiped.folder().join("state/raft"))?;
        wiped.start_netd()?;
        all_reached(leads, 3)?;
        ensure!(
            wiped.folder().join("state/raft.damaged").is_dir(),
            "the damaged log is kept for a look"
        );
        let log = wiped.netd_log()?;
        ensure!(log.contains("damaged"), "it is told: {log}");

        // 4. A follower that missed more than the log keeps gets a snapshot.
        wiped.stop_netd()?;
        eventually("it to be missed", SETTLED, || {
            let now = quorum(leads)?;
            ensure!((now.reachable, now.tolerated) == (2, 0), "{now:?}");
            Ok(true)
        })?;
        leads
            .netctl("cluster update snapshot-interval=50 log-retention=0")?
            .ok()?;
        let writers = Writers::start(&[leads], 2, Duration::ZERO);
        writers.next_after(Instant::now() + Duration::from_secs(3))?;
        wiped.start_netd()?;
        all_reached(leads, 3)?;
        writers.none_lost(wiped)?;
        ensure!(leads.netd_log()?.contains("sending a snapshot"), "it got a snapshot");

        a_leader_with_a_full_disk_passes_changes_on(lab, wiped, leads)
    });
}

fn a_leader_with_a_full_disk_passes_changes_on(lab: &Lab, full: &Host, other: &Host) -> anyhow::Result<()> {
    // Room for one segment of the log, not for two.
    let raft = full.folder().join("state/raft").display().to_string();
    full.stop_netd()?;
    full.script(
        "mv $1 $1.old; mkdir $1; mount -t tmpfs -o size=24m,mode=700 none $1; cp -a $1.old/. $1",
        &[&raft],
    )?;
    full.start_netd()?;
    all_reached(other, 3)?;
    other.netctl(&format!("cluster transfer {}", full.name()))?.ok()?;

    let large = format!(r#"{{"env":{{"A":"{}"}}}}"#, "x".repeat(700_000));
    let change =
        |method, body| managers::http_within(SETTLED, &full.socket(), method, "/v1/services/large", None, body);
    eventually("the disk to fill", SETTLED * 4, || {
        for (method, body) in [("PUT", large.as_str()), ("DELETE", "")] {
            change(method, body)?;
        }
        Ok(quorum(full)?.problem.is_some_and(|problem| problem.contains("full")))
    })?;
    for (method, body) in [("PUT", large.as_str()), ("DELETE", "")].repeat(3) {
        let (status, answer) = change(method, body)?;
        ensure!(status == 200, "{method}: {answer}");
    }
    ensure!(leader(lab, full)?.name() != full.name(), "it still claims to lead");
    full.netctl("network create through")?.ok()?;
    ensure!(fresh(other, "/v1/networks")?.contains("through"));
    Ok(())
}

/// Flips a bit early in a log. At the end it would look like a torn write.
fn flip(dir: &std::path::Path) -> anyhow::Result<()> {
    let mut files: Vec<_> = std::fs::read_dir(dir)?.flatten().map(|e| e.path()).collect();
    files.retain(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with("log-")));
    files.sort();
    let file = files.last().context("no segment")?;
    let mut bytes = std::fs::read(file)?;
    let written = bytes.iter().rposition(|b| *b != 0).context("an empty segment")?;
    let at = written / 10;
    bytes[at] ^= 0x10;
    std::fs::write(file, bytes)?;
    Ok(())
}

#[test]
fn roles_change_under_writes() {
    in_lab("roles", 4, |lab| {
        form(lab, 3)?;
        Writers::prepare(lab.host("n1")?)?;
        let hosts: Vec<&Host> = lab.nodes().iter().take(3).collect();
        let (n1, n2, n3, n4) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?, lab.host("n4")?);
        let writers = Writers::start(&hosts, 2, Duration::from_millis(20));

        // 1. The lead is handed over, by request and by a leader that stops.
        for to in [n2, n3, n1] {
            let said = n1.netctl(&format!("cluster transfer {}", to.name()))?.ok()?;
            // A worker may ask a manager that has not heard the new leader yet.
            eventually("a worker to see the new leader", SETTLED, || {
                let leads = leader(lab, n4)?.name();
                ensure!(leads == to.name(), "{leads} leads; {}", said.stdout);
                Ok(true)
            })?;
        }
        let begun = Instant::now();
        ensure!(n1.stop_netd()? == 0, "SIGTERM is a good end");
        let gap = writers.next_after(begun)?;
        eprintln!("leader stopped -> next acknowledged write: {gap:.2?} after SIGTERM");
        n1.start_netd()?;
        all_reached(n1, 3)?;

        // 2. Every manager is replaced, one after the other: demoted, stopped, started, promoted.
        for host in &hosts {
            let by = hosts.iter().find(|h| h.name() != host.name()).context("no other")?;
            let said = by.netctl(&format!("node demote {}", host.name()))?.ok()?;
            ensure!(said.stderr.contains("warning: 2 managers"), "{}", said.stderr);
            eventually("its part to end", SETTLED, || {
                Ok(!host
                    .folder()
                    .join("state/raft")
                    .read_dir()?
                    .flatten()
                    .any(|f| f.file_name() != "lock"))
            })?;
            ensure!(!voters(by)?.contains(host.name()), "it votes no more");
            host.stop_netd()?;
            host.start_netd()?;
            by.netctl(&format!("node promote {}", host.name()))?.ok()?;
            for manager in &hosts {
                all_reached(manager, 3)?;
            }
        }

        // 3. A change that would break the quorum is refused, with a hint on how to force it.
        n3.kill_netd()?;
        for survivor in [n1, n2] {
            eventually("n3 to be missed", SETTLED, || Ok(quorum(survivor)?.reachable == 2))?;
        }
        let refused = n1.netctl("node demote n2")?;
        ensure!(
            refused.code == 1,
            "demoting one of two that are left: {}",
            refused.stdout
        );
        ensure!(
            refused.stderr.contains("quorum") && refused.stderr.contains("--force"),
            "{}",
            refused.stderr
        );
        let refused = n1.netctl("node rm n3")?;
        ensure!(refused.stderr.contains("netctl node demote @3"), "{}", refused.stderr);
        // The dead one may go, and then be removed.
        n1.netctl("node demote n3")?.ok()?;
        eventually("n3's death", SETTLED, || Ok(n1.netctl("node rm n3")?.success()))?;
        ensure!(voters(n2)?.len() == 2, "two are left");

        // 4. It comes back with nothing on its disk, and joins anew with the managers' token: as another node.
        std::fs::remove_dir_all(n3.folder().join("state"))?;
        n3.start_netd()?;
        let token = n2.netctl("cluster token manager -q")?.ok()?.stdout.trim().to_owned();
        n3.join(n2, &token)?.ok()?;
        all_reached(n3, 3)?;
        eventually("n3 to vote, as n1 sees it", SETTLED, || Ok(voters(n1)?.contains("n3")))?;
        let said = n1.netctl("node demote n3")?.ok()?;
        ensure!(said.stderr.contains("warning: 2 managers"), "{}", said.stderr);

        // 5. A manager leaves: it is demoted by itself.
        n2.netctl("cluster leave")?.ok()?;
        ensure!(status(n2)?.me.is_none(), "n2 is out");
        ensure!(quorum(n1)?.voters == 1, "one is left");
        // A leaving node does not wait until the others know.
        eventually("n4 to see n1 as the only manager", SETTLED, || {
            let nodes = list_nodes(n4)?;
            let managers = nodes.iter().filter(|n| n.role == Role::Manager);
            let managers: Vec<&str> = managers.map(|n| n.hostname.as_str()).collect();
            ensure!(managers == ["n1"], "{managers:?}");
            Ok(true)
        })?;
        let refused = n1.netctl("cluster leave")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("only manager"),
            "{}",
            refused.stderr
        );
        managers::all_reached(n1, 1)?;
        writers.none_lost(n1)?;
        Ok(())
    });
}
