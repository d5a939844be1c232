//! Control characters in commands and in the output of tasks reach no terminal and no log as they are.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;
use tests::in_cluster;

/// It would clear the screen, and forge a line.
const FOREIGN: &str = "\x1b[2J\ntry: forged";

fn ensure_escaped(what: &str, text: &str) -> Result<()> {
    let has_forged_line = text.lines().any(|line| line.trim_start().starts_with("try: forged"));
    ensure!(!text.contains('\x1b') && !has_forged_line, "{what}: {text:?}");
    Ok(())
}

#[test]
fn a_command_that_cannot_start_is_shown_escaped() {
    in_cluster("foreign-text", 1, |lab| {
        let n1 = lab.host("n1")?;
        let program = format!("/missing{FOREIGN}");
        let created = n1.run(&["netctl", "service", "create", "bad", "--timeout", "20s", "--", &program])?;
        ensure_escaped("the error", &created.all())?;
        ensure!(
            created.stderr.contains(r"/missing\u001b[2J\ntry: forged"),
            "{created:?}"
        );

        for command in [
            "status",
            "service ls",
            "service ps bad",
            "events --since 10m --no-follow",
        ] {
            ensure_escaped(command, &n1.netctl(command)?.all())?;
        }
        for entry in std::fs::read_dir(n1.folder())? {
            let path = entry?.path();
            if path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with("netd"))
                && path.is_file()
            {
                ensure_escaped(&path.display().to_string(), &std::fs::read_to_string(&path)?)?;
            }
        }

        let script = r"printf '\033[32mgreen\033]0;title\007\n'; exec sleep 600";
        n1.run(&[
            "netctl", "service", "create", "noisy", "--detach", "--", "sh", "-c", script,
        ])?
        .ok()?;
        eventually("the task's output", Duration::from_secs(30), || {
            let logs = n1.netctl("service logs noisy")?.ok()?.stdout;
            ensure!(logs.ends_with("\x1b[32mgreen\\u001b]0;title\\u0007\n"), "{logs:?}");
            Ok(true)
        })?;
        let bare = n1.netctl("service logs noisy -q")?.ok()?.stdout;
        ensure!(
            bare == "\x1b[32mgreen\x1b]0;title\x07\n",
            "a program gets the bytes: {bare:?}"
        );
        Ok(())
    });
}
