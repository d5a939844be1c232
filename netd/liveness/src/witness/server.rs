//! The witness: a thread in netd-run that answers other nodes' probes on the gossip port while netd's heartbeat is
//! missing. Its answers say which tasks still run, so that a stopped netd is not taken for a dead host.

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

use crate::witness::{
    listener::{Listener, listen, serve_one_interval},
    pulse::{DaemonPulse, PulseReader},
    wire::{self, Answer},
};

/// How long a stopping witness keeps answering. Every node probes twice in this time.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(2200);

#[derive(Debug, Default)]
struct Flags {
    /// Whether a probe has arrived since netd fell silent.
    was_asked: AtomicBool,
    is_stopping: AtomicBool,
}

/// A handle to the witness. It has a thread of its own, so that a busy netd-run still answers.
#[derive(Debug)]
pub struct Witness(Arc<Flags>);

impl Witness {
    /// Starts to watch netd's heartbeat in `directory`. `observe` describes the tasks, at most once a second.
    ///
    /// Fails without the right to open raw sockets.
    pub fn start(directory: &Path, observe: impl Fn() -> Answer + Send + 'static) -> io::Result<Witness> {
        MarkedDatagrams::open(false, &[])?;

        let heartbeat = PulseReader::new(directory);
        let flags = Arc::<Flags>::default();
        let witness = Witness(flags.clone());
        thread::Builder::new()
            .name("witness".to_owned())
            .spawn(move || run(heartbeat, &flags, observe))?;
        Ok(witness)
    }

    /// Marks all further answers as final, so that other nodes do not take the coming silence for a crash. Returns how
    /// long the program must keep running for them to learn that.
    pub fn announce_shutdown(&self) -> Duration {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        if self.0.was_asked.load(Ordering::Relaxed) {
            SHUTDOWN_LINGER
        } else {
            Duration::ZERO
        }
    }
}

/// Keeps the sockets open for as long as netd misses heartbeats.
fn run(mut heartbeat: PulseReader<DaemonPulse>, flags: &Flags, observe: impl Fn() -> Answer) {
    let mut listeners = Vec::new();
    loop {
        match heartbeat.read() {
            Some((pulse, missed)) if missed > 0 => {
                if listeners.is_empty() {
                    listeners = listen(pulse, &wire::question_prefix(&pulse.cluster, pulse.node));
                }
            }
            _ => {
                listeners.clear();
                flags.was_asked.store(false, Ordering::Relaxed);
            }
        }
        // Without listeners, this only sleeps.
        answer_for_one_interval(&listeners, flags, &observe);
    }
}

fn answer_for_one_interval(listeners: &[Listener], flags: &Flags, observe: impl Fn() -> Answer) {
    let mut answer = None;
    serve_one_interval(listeners, |nonce| {
        flags.was_asked.store(true, Ordering::Relaxed);
        let answer = answer.get_or_insert_with(&observe);
        answer.is_last = flags.is_stopping.load(Ordering::Relaxed);
        answer.encode(nonce)
    });
}
