//! Replays recordings of Docker 28.5 in Swarm mode against netd with the real `docker` command, and prints a table.
//!
//! A command is the same if it has the recorded exit code, and netd's answers have the recorded statuses and fields.
//! The hosts always run the recorded engine, so `NETD_LAB_DOCKER` chooses the client here.
//! `NETD_RECORDINGS=nodes,stacks` chooses recordings. `script.rs` describes their format.
//!
//! Values are not compared. Each difference must stand with its reason in `recordings`, and an unlisted or outdated one
//! fails the test.

mod fields;
mod replay;
mod script;
mod tap;

use std::{panic, sync::Mutex, thread};

use anyhow::{Result, ensure};
use lab::Engine;
use tests::in_lab;

use self::{
    replay::{Row, Verdict},
    script::Script,
};

/// Slowest first.
const RECORDINGS: &str =
    "service-changes,service-create,stacks,swarm,nodes,networks,events,run,lock,compose,secrets,refusals,no-swarm";
/// Labs at a time. The client spends most of its time waiting.
const LABS: usize = 3;

#[test]
#[ignore = "lane docker"]
fn commands_answer_as_swarm_did() -> Result<()> {
    let client = Engine::of_environment()?;
    let chosen = std::env::var("NETD_RECORDINGS").unwrap_or_else(|_| RECORDINGS.into());
    let scripts: Result<Vec<_>> = chosen.split(',').map(|name| Script::read(name, client)).collect();
    let (waiting, all) = (Mutex::new(scripts?.into_iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..LABS {
            scope.spawn(|| {
                while let Some(script) = next() {
                    let rows = in_own_lab(&script, client);
                    let table: String = rows.iter().map(|row| format!("{row}\n")).collect();
                    println!("\n{}, client {}\n{table}", script.name, client.name());
                    all.lock().unwrap().extend(rows);
                }
            });
        }
    });
    let (mut same, mut different, mut failed) = (0, 0, 0);
    for row in all.into_inner().unwrap() {
        match row.verdict {
            Verdict::Same => same += 1,
            Verdict::Differs(_) => different += 1,
            Verdict::Failed(_) => failed += 1,
        }
    }
    println!(
        "client {}: {same} commands are the same, {different} differ as listed",
        client.name()
    );
    ensure!(failed == 0, "{failed} rows above say FAILED");
    Ok(())
}

/// Keeps the rows of a replay that breaks off.
fn in_own_lab(script: &Script, client: Engine) -> Vec<Row> {
    let (name, mut rows) = (format!("recording-{}", script.name), Vec::new());
    let story = || in_lab(&name, 3, |lab| replay::run(lab, script, client, &mut rows));
    if panic::catch_unwind(panic::AssertUnwindSafe(story)).is_err() {
        rows.push(Row::failure("the replay broke off".into()));
    }
    rows
}
