//! Progress of slow commands on standard error: a spinner on a terminal, otherwise a line for each change.

use std::{
    io::{self, IsTerminal},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use netd_util::IgnorePoison;
use tokio::task::JoinHandle;

use crate::output::{self, Format, Output};

/// Commands that finish sooner show no progress.
const MOMENT: Duration = Duration::from_secs(1);

/// A progress line, cleared when dropped.
pub(crate) struct Progress {
    shown: Arc<Mutex<Shown>>,
    begins: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shown {
    bar: Option<ProgressBar>,
    last: String,
    begun: bool,
}

impl Shown {
    fn begin(&mut self) {
        self.begun = true;
        self.bar = io::stderr().is_terminal().then(spinner);
        if !self.last.is_empty() {
            self.show();
        }
    }

    fn show(&self) {
        match &self.bar {
            Some(bar) => bar.set_message(self.last.clone()),
            None => output::stderr(&format!("{}\n", self.last)),
        }
    }
}

impl Progress {
    pub(crate) fn new(out: Output) -> Self {
        let shown = Arc::new(Mutex::new(Shown::default()));
        let later = shown.clone();
        let begins = (out.format != Format::Name).then(|| {
            tokio::spawn(async move {
                tokio::time::sleep(MOMENT).await;
                lock(&later).begin();
            })
        });
        Progress { shown, begins }
    }

    /// Shows the current status. Without a terminal, prints it only when it changes.
    pub(crate) fn say(&mut self, text: &str) {
        let mut shown = lock(&self.shown);
        if shown.last != text {
            text.clone_into(&mut shown.last);
            if shown.begun {
                shown.show();
            }
        }
    }

    /// Prints a line that stays.
    pub(crate) fn note(&self, text: &str) {
        match &lock(&self.shown).bar {
            Some(bar) => bar.println(text),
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

fn lock(shown: &Mutex<Shown>) -> MutexGuard<'_, Shown> {
    shown.lock().ignore_poison()
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(begins) = &self.begins {
            begins.abort();
        }
        if let Some(bar) = &lock(&self.shown).bar {
            bar.finish_and_clear();
        }
    }
}
