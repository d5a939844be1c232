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
    status: String,
    is_visible: bool,
}

impl State {
    fn reveal(&mut self) {
        self.is_visible = true;
        self.bar = io::stderr().is_terminal().then(spinner);
        if !self.status.is_empty() {
            self.show();
        }
    }

    fn show(&self) {
        match &self.bar {
            Some(bar) => bar.set_message(self.status.clone()),
            None => output::stderr(&format!("{}\n", self.status)),
        }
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
        let text = escape::line(text);
        let mut state = lock(&self.state);
        if state.status != text {
            state.status = text.into_owned();
            if state.is_visible {
                state.show();
            }
        }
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
