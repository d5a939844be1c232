//! `netctl top`.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

/// Whether a line has `name` in one column, and `rate` within 25 % two columns later.
fn has_rate(text: &str, name: &str, rate: f64) -> bool {
    let near = |word: &str| word.parse::<f64>().is_ok_and(|n| (n / rate - 1.0).abs() < 0.25);
    let words: Vec<&str> = text.split_whitespace().collect();
    words.windows(3).any(|words| words[0] == name && near(words[2]))
}

pub(crate) fn in_a_pipe(node: &Host) -> Result<()> {
    eventually("the load's rate, and the end of top after its reader's", LIMIT, || {
        let lines = node.script("netctl top | head -3", &[])?.ok()?.stdout;
        ensure!(
            lines.starts_with("TIME") && !lines.contains('\x1b') && has_rate(&lines, "web.1", 20.0),
            "{lines}"
        );
        Ok(true)
    })?;
    let reading: Value = node.netctl("top web -n 1 --interval 500ms -o json")?.json()?;
    ensure!(reading["rows"][1]["backend"] == "web.1", "{reading}");
    let unknown = node.netctl("top wbe")?;
    ensure!(
        unknown.code == 1 && unknown.stderr.contains("no service wbe"),
        "{}",
        unknown.all()
    );
    Ok(())
}

/// A shell in a tmux server that ends with its host.
struct Terminal<'a>(&'a Host);

impl Terminal<'_> {
    fn tmux(&self, arguments: &[&str]) -> Result<String> {
        let tmux = ["tmux", "-u", "-f", "/dev/null", "-S", "/run/tmux.sock"];
        Ok(self.0.run(&[&tmux, arguments].concat())?.ok()?.stdout)
    }

    /// Types the keys, and waits for a screen that passes the check.
    fn after(&self, keys: &[&str], check: impl Fn(&str) -> bool) -> Result<()> {
        self.tmux(&[&["send-keys", ""], keys].concat())?;
        eventually(&format!("the screen after {keys:?}"), LIMIT, || {
            let screen = self.tmux(&["capture-pane", "-p"])?;
            ensure!(check(&screen), "\n{screen}");
            Ok(true)
        })
        .map(drop)
    }

    fn restored_after(&self, keys: &[&str]) -> Result<()> {
        self.after(keys, |screen| {
            !screen.contains("CONN/s") && screen.trim_end().ends_with('#')
        })?;
        let modes = self.tmux(&["display", "-p", "#{alternate_on} #{cursor_flag} #{wrap_flag}"])?;
        ensure!(modes.trim() == "0 1 1", "alternate screen, cursor and wrap are {modes}");
        self.after(
            &["clear; stty -g | cmp - /run/stty; echo differs=$?", "Enter"],
            |screen| screen.contains("differs=0"),
        )?;
        self.after(&["clear", "Enter"], |screen| screen.trim() == "#")
    }
}

pub(crate) fn in_tmux(node: &Host) -> Result<()> {
    let terminal = Terminal(node);
    let runs = |screen: &str| screen.contains("CONN/s");
    let first = |screen: &str, name: &str| {
        screen
            .lines()
            .skip(3)
            .find(|line| !line.starts_with('('))
            .is_some_and(|line| line.starts_with(name))
    };
    // Unlike bash, dash does not repair the terminal's modes.
    terminal.tmux(&["new-session", "-d", "-x", "120", "-y", "24", "env", "PS1=# ", "dash"])?;
    terminal.after(&["stty -g > /run/stty; netctl top", "Enter"], |screen| {
        first(screen, "web") && has_rate(screen, "web", 60.0) && screen.contains("exit status 1")
    })?;
    terminal.after(&["sss"], |screen| {
        first(screen, "mail") && screen.contains("no_backend")
    })?;
    terminal.after(&["sb"], |screen| first(screen, "api") && !screen.contains("api.1"))?;
    terminal.after(&["bp"], |screen| screen.contains("PAUSED"))?;

    terminal.tmux(&["resize-window", "-x", "80", "-y", "10"])?;
    terminal.after(&["p"], |screen| screen.contains("1-6 of") && !screen.contains("TREND"))?;
    terminal.after(&["Down"], |screen| first(screen, "  api.1"))?;
    terminal.after(&["End"], |screen| screen.contains("web.3"))?;

    node.kill_netd()?;
    terminal.after(&[], |screen| screen.contains("STALE") && screen.contains("web.2"))?;
    node.start_netd()?;
    terminal.after(&[], |screen| !screen.contains("STALE") && has_rate(screen, "web", 60.0))?;

    terminal.restored_after(&["C-z"])?;
    terminal.after(&["fg", "Enter"], runs)?;
    terminal.restored_after(&["q"])?;
    terminal.after(&["netctl top", "Enter"], runs)?;
    terminal.restored_after(&["C-c"])?;
    terminal.after(&["sh -c 'echo $$ > /run/top.pid; exec netctl top'", "Enter"], runs)?;
    node.script("kill $(cat /run/top.pid)", &[])?.ok()?;
    terminal.restored_after(&[])
}
