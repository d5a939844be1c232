//! The interactive mode of `netctl top`: its event loop, and the setup and restoration of the terminal.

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
    CommandResult, output,
    terminal::{self, RawMode},
};

/// A reading that is this much overdue makes the screen stale.
const STALE_AFTER: Duration = Duration::from_secs(6);

/// Switches to the alternate screen, hides the cursor, and turns line wrap off.
const ENTER_FULL_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_FULL_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The alternate screen, without cursor and line wrap. Restores the terminal when dropped.
struct FullScreen {
    _raw: Option<RawMode>,
}

impl FullScreen {
    fn enter() -> Result<FullScreen, ApiError> {
        let screen = FullScreen { _raw: RawMode::enter() };
        output::stdout_unescaped(ENTER_FULL_SCREEN)?;
        Ok(screen)
    }

    /// Stops this job, as Ctrl-Z does outside of raw mode. Returns after `fg`.
    fn suspend(self) -> Result<FullScreen, ApiError> {
        drop(self);
        // A process may always signal its own group.
        let _ = killpg(getpgrp(), Signal::SIGTSTP);
        FullScreen::enter()
    }

    /// Moves the cursor home, and erases each line just before writing it.
    fn draw(&self, lines: &[String]) -> CommandResult {
        output::stdout_unescaped(&format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K")))
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = output::stdout_unescaped(LEAVE_FULL_SCREEN);
    }
}

/// Shows the readings until the user quits. Signals are caught, so that the terminal is restored then too.
pub(super) async fn run(readings: Readings, order: Order, color: bool) -> CommandResult {
    let mut terminate = listen_for_signal(SignalKind::terminate())?;
    let mut interrupt = listen_for_signal(SignalKind::interrupt())?;
    let mut hangup = listen_for_signal(SignalKind::hangup())?;
    tokio::select! {
        done = run_event_loop(readings, View::new(order, color)) => done,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

async fn run_event_loop(mut readings: Readings, mut view: View) -> CommandResult {
    let mut resized = listen_for_signal(SignalKind::window_change())?;
    let mut stdin = tokio::io::stdin();
    let mut input = [0; 256];

    // Readings keep arriving while the display is paused, so the newest is kept apart from the shown one.
    let mut newest = readings.first;
    let mut read_at = Instant::now();
    let mut failure: Option<String> = None;
    let mut shown = newest.clone();
    let mut shown_at = read_at;
    let mut paused = false;

    let mut screen = FullScreen::enter()?;
    loop {
        let is_overdue = read_at.elapsed() > readings.interval + STALE_AFTER;
        let stale_reason = failure.as_deref().or(is_overdue.then_some("netd is slow to answer"));
        let age = shown_at.elapsed().as_secs();
        let banner = if paused {
            Some(format!("PAUSED, {age} s old: p continues"))
        } else {
            stale_reason.map(|why| format!("STALE, {age} s old: {why}"))
        };
        screen.draw(&view.render(&shown, banner.as_deref(), terminal::size()))?;

        let mut pressed = Vec::new();
        tokio::select! {
            reading = readings.later.recv() => match reading.ok_or_else(readings::reader_lost_error)? {
                Ok(overview) => {
                    newest = overview;
                    read_at = Instant::now();
                    failure = None;
                }
                Err(e) => failure = Some(e.message),
            },
            length = stdin.read(&mut input) => match length {
                Ok(length @ 1..) => pressed = keys::parse(&input[..length]),
                _ => return Ok(()),
            },
            _ = resized.recv() => {}
            // Keeps the age in the banner current.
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
            shown = std::mem::take(&mut newest);
            shown_at = read_at;
        }
    }
}

fn listen_for_signal(kind: SignalKind) -> Result<unix::Signal, ApiError> {
    unix::signal(kind).map_err(|e| ApiError::new(Code::Internal, format!("cannot catch signals: {e}"), "ulimit -n"))
}
