//! Progress of slow commands on standard error: a spinner on a terminal, otherwise a line for each change.

use std::{
    io::{self, IsTerminal},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use netd_util::{IgnorePoison, escape};
use tokio::task::JoinHandle;

use crate::output::{self, Format, Output};

/// Commands that finish sooner show no progress.
const DISPLAY_DELAY: Duration = Duration::from_secs(1);

/// More lines might not fit on the screen, and could then not be updated in place.
const MAX_LINES: usize = 20;

/// A progress line, cleared when dropped.
pub(crate) struct Progress {
    state: Arc<Mutex<State>>,
    /// Reveals the line after [`DISPLAY_DELAY`]. `None` with `-o name`, which shows no progress.
    display_timer: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct State {
    /// The spinner, once the line is visible on a terminal.
    bar: Option<ProgressBar>,
    lines: Vec<String>,
    is_visible: bool,
}

impl State {
    fn reveal(&mut self) {
        self.is_visible = true;
        self.bar = io::stderr().is_terminal().then(spinner);
        self.show(&[]);
    }

    /// Without a terminal, prints the lines that are not among the `earlier` ones.
    fn show(&self, earlier: &[String]) {
        let Some(bar) = &self.bar else {
            let new_lines = self.lines.iter().filter(|line| !earlier.contains(line));
            return output::stderr(&String::from_iter(new_lines.map(|line| format!("{line}\n"))));
        };
        let mut shown = Vec::from_iter(self.lines.iter().take(MAX_LINES).cloned());
        let hidden = self.lines.len() - shown.len();
        shown.extend((hidden > 0).then(|| format!("and {hidden} more")));
        bar.set_message(shown.join("\n  "));
    }
}

impl Progress {
    pub(crate) fn new(out: Output) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        if out.format == Format::Name {
            return Progress {
                state,
                display_timer: None,
            };
        }

        let shared = state.clone();
        let timer = tokio::spawn(async move {
            tokio::time::sleep(DISPLAY_DELAY).await;
            lock(&shared).reveal();
        });
        Progress {
            state,
            display_timer: Some(timer),
        }
    }

    /// Shows the current status. Without a terminal, prints it only when it changes.
    pub(crate) fn set_status(&mut self, text: &str) {
        self.set_lines(&[text.to_owned()]);
    }

    /// Like [`Progress::set_status`], for one line for each of several objects.
    pub(crate) fn set_lines(&mut self, lines: &[String]) {
        let mut state = lock(&self.state);
        let lines = Vec::from_iter(lines.iter().map(|line| escape::line(line).into_owned()));
        let earlier = std::mem::replace(&mut state.lines, lines);
        if state.is_visible && earlier != state.lines {
            state.show(&earlier);
        }
    }

    /// Whether the lines are updated in place.
    pub(crate) fn is_at_terminal(&self) -> bool {
        self.display_timer.is_some() && io::stderr().is_terminal()
    }

    /// Prints a permanent line, which the next status does not overwrite.
    pub(crate) fn note(&self, text: &str) {
        match &lock(&self.state).bar {
            Some(bar) => bar.println(escape::lines(text)),
            None => output::stderr(&format!("{text}\n")),
        }
    }
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().ignore_poison()
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(display_timer) = &self.display_timer {
            display_timer.abort();
        }
        if let Some(bar) = &lock(&self.state).bar {
            bar.finish_and_clear();
        }
    }
}
