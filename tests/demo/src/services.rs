//! Step 3: services and placement.

use std::time::Instant;

use lab::Lab;
use tests::{homes, kill_task_until_restarted, running, start_web};

use super::nodes::ms;
use super::show::Show;
use xtask::ui;

pub(super) fn place(lab: &Lab, show: &mut Show) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let start = Instant::now();
    show.output(&start_web(n1, "app", 2)?);
    running(n1, 2)?;
    show.expect(
        "two tasks run",
        "<= 5 s after create began",
        ms(start.elapsed()),
        start.elapsed().as_secs() < 5,
    );
    let hosts = Vec::from_iter(homes(n1)?);
    show.expect(
        "placement",
        "two tasks on two nodes",
        hosts.join(", "),
        hosts.len() == 2,
    );
    show.run(n1, "netctl service ls")?.ok()?;
    show.run(n1, "netctl service ps web")?.ok()?;

    let start = Instant::now();
    show.run(n1, "netctl service scale web=5")?.ok()?;
    ui::during("five tasks", || running(n1, 5))?;
    show.expect(
        "scale web=5",
        "<= 5 s",
        ms(start.elapsed()),
        start.elapsed().as_secs() < 5,
    );
    show.run(n1, "netctl service scale web=2")?.ok()?;
    ui::during("two tasks again", || running(n1, 2))?;

    // A task that dies is started again by netd-run, on the same node.
    let (home, took) = kill_task_until_restarted(lab, n1)?;
    println!("  {}# kill -9 a task of web", home.name());
    show.expect(
        "kill -9 of a task",
        "runs again within 10 s",
        ms(took),
        took.as_secs() < 10,
    );
    running(n1, 2)?;
    Ok(())
}
