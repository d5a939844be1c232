//! Answers on gossip's port while netd's pulse is missing.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use kernel::underlay::MarkedDatagrams;

use crate::{
    listener::{Listener, listen, serve_one_interval},
    pulse::{DaemonPulse, PulseReader},
    wire::{self, Answer},
};

/// Every node asks twice in this time.
const FAREWELL: Duration = Duration::from_millis(2200);

#[derive(Debug, Default)]
struct Flags {
    was_asked: AtomicBool,
    is_stopping: AtomicBool,
}

/// It has a thread of its own, so that a busy netd-run still answers.
#[derive(Debug)]
pub struct Witness(Arc<Flags>);

impl Witness {
    /// `observe` describes the tasks, at most once a second. Fails without the right to open raw sockets.
    pub fn start(folder: &Path, observe: impl Fn() -> Answer + Send + 'static) -> io::Result<Witness> {
        MarkedDatagrams::open(false, &[])?;
        let (mut daemon, flags) = (PulseReader::<DaemonPulse>::new(folder), Arc::<Flags>::default());
        let witness = Witness(flags.clone());
        thread::Builder::new().name("witness".to_owned()).spawn(move || {
            let mut listeners = Vec::new();
            loop {
                match daemon.read() {
                    Some((pulse, 1..)) if listeners.is_empty() => {
                        listeners = listen(pulse, &wire::mark(&pulse.cluster, pulse.node))
                    }
                    Some((_, 1..)) => {}
                    _ => {
                        listeners.clear();
                        flags.was_asked.store(false, Ordering::Relaxed);
                    }
                }
                testify_one_interval(&listeners, &flags, &observe);
            }
        })?;
        Ok(witness)
    }

    /// Tells the nodes that ask that the coming silence is no death. Returns how long the program must stay for that.
    pub fn take_leave(&self) -> Duration {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        if self.0.was_asked.load(Ordering::Relaxed) {
            FAREWELL
        } else {
            Duration::ZERO
        }
    }
}

fn testify_one_interval(listeners: &[Listener], flags: &Flags, observe: impl Fn() -> Answer) {
    let mut answer = None;
    serve_one_interval(listeners, |nonce| {
        flags.was_asked.store(true, Ordering::Relaxed);
        let answer = answer.get_or_insert_with(&observe);
        answer.is_last = flags.is_stopping.load(Ordering::Relaxed);
        answer.encode(nonce)
    });
}
