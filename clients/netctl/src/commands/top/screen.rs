//! Runs the full screen: keys, signals and the terminal's modes.

use std::time::{Duration, Instant};

use model::{ApiError, Code};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::getpgrp,
};
use tokio::{
    io::AsyncReadExt,
    signal::unix::{self, SignalKind},
    time::sleep,
};

use super::{
    frame::View,
    keys::{self, Key},
    readings::{self, Readings},
    rows::Order,
};
use crate::{
    Run, output,
    terminal::{self, RawMode},
};

/// A reading that is this much overdue makes the screen stale.
const OVERDUE: Duration = Duration::from_secs(6);

/// The alternate screen, without cursor and line wrap. Restores the terminal when dropped.
struct FullScreen {
    _raw: Option<RawMode>,
}

impl FullScreen {
    fn enter() -> Result<FullScreen, ApiError> {
        let screen = FullScreen { _raw: RawMode::enter() };
        output::stdout("\x1b[?1049h\x1b[?25l\x1b[?7l")?;
        Ok(screen)
    }

    /// Stops this job, as Ctrl-Z does outside of raw mode. Returns after `fg`.
    fn suspend(self) -> Result<FullScreen, ApiError> {
        drop(self);
        // A process may always signal its own group.
        let _ = killpg(getpgrp(), Signal::SIGTSTP);
        FullScreen::enter()
    }

    fn draw(&self, lines: &[String]) -> Run {
        output::stdout(&format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K")))
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = output::stdout("\x1b[?7h\x1b[?25h\x1b[?1049l");
    }
}

pub(super) async fn run(readings: Readings, order: Order, color: bool) -> Run {
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    tokio::select! {
        done = show(readings, View::new(order, color)) => done,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

async fn show(mut readings: Readings, mut view: View) -> Run {
    let mut resized = listen(SignalKind::window_change())?;
    let (mut stdin, mut typed) = (tokio::io::stdin(), [0; 256]);
    let (mut newest, mut read_at, mut failure) = (readings.first, Instant::now(), None::<String>);
    let (mut screen, mut paused) = (FullScreen::enter()?, false);
    let (mut shown, mut shown_at) = (newest.clone(), read_at);
    loop {
        let late = read_at.elapsed() > readings.interval + OVERDUE;
        let age = shown_at.elapsed().as_secs();
        let banner = match failure.as_deref().or(late.then_some("netd is slow to answer")) {
            _ if paused => Some(format!("PAUSED, {age} s old: p continues")),
            why => why.map(|why| format!("STALE, {age} s old: {why}")),
        };
        screen.draw(&view.render(&shown, banner.as_deref(), terminal::size()))?;
        let mut pressed = Vec::new();
        tokio::select! {
            reading = readings.later.recv() => match reading.ok_or_else(readings::lost)? {
                Ok(new) => (newest, read_at, failure) = (new, Instant::now(), None),
                Err(e) => failure = Some(e.message),
            },
            length = stdin.read(&mut typed) => match length {
                Ok(length @ 1..) => pressed = keys::parse(&typed[..length]),
                _ => return Ok(()),
            },
            _ = resized.recv() => {}
            () = sleep(Duration::from_secs(1)) => {}
        }
        for key in pressed {
            match key {
                Key::Quit => return Ok(()),
                Key::Suspend => screen = screen.suspend()?,
                Key::Pause => paused = !paused,
                key => view.press(key),
            }
        }
        if !paused && shown_at != read_at {
            (shown, shown_at) = (std::mem::take(&mut newest), read_at);
        }
    }
}

fn listen(kind: SignalKind) -> Result<unix::Signal, ApiError> {
    unix::signal(kind).map_err(|e| ApiError::new(Code::Internal, format!("cannot catch signals: {e}"), "ulimit -n"))
}
