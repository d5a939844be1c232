//! Starts the stand-in from netd-run. While netd serves, that costs a sleeping thread and a reading of netd's pulse.

use std::{
    io,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use netd_liveness::witness::pulse::{self, DaemonPulse, PulseReader};

use super::{Outage, presence::Presence, records::Records};
use crate::DaemonState;

/// A netd that has missed so many beats is frozen. Clients repeat a query after 5 s.
const MAX_MISSED_PULSES: u32 = 3;
/// The pause between two checks while netd does not serve, and no stand-in of this netd-run does.
const CHECK_PAUSE: Duration = Duration::from_millis(200);
/// The pause after a stand-in has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Launcher {
    socket: PathBuf,
    run_dir: PathBuf,
    build_command: fn(&Path, Outage) -> Command,
}

impl Launcher {
    /// `socket` is netd's. `build_command` returns a command that calls [`super::serve`] with the same arguments.
    pub fn new(socket: &Path, build_command: fn(&Path, Outage) -> Command) -> Launcher {
        Launcher {
            socket: socket.to_owned(),
            run_dir: socket.with_file_name(""),
            build_command,
        }
    }

    /// Starts a stand-in whenever netd ends or freezes. A running one outlives this process.
    pub async fn run(self) {
        self.spawn_thread(Launcher::cover_stops);

        let mut pulse = PulseReader::<DaemonPulse>::new(&self.run_dir);
        loop {
            tokio::time::sleep(pulse::INTERVAL).await;
            let is_silent = pulse.read().is_some_and(|(_, missed)| missed >= MAX_MISSED_PULSES);
            if is_silent && self.is_pulse_expected() && self.is_stand_in_missing() {
                self.spawn_thread(|launcher| launcher.run_stand_in(Outage::Frozen));
            }
        }
    }

    /// tokio's blocking threads would not do, because the runtime waits for them when netd-run ends.
    fn spawn_thread(&self, work: fn(&Launcher)) {
        let launcher = self.clone();
        let builder = thread::Builder::new().name("stand-in".to_owned());
        if let Err(e) = builder.spawn(move || work(&launcher)) {
            tracing::warn!("cannot start the thread that keeps outside names resolving while netd is down: {e}");
        }
    }

    fn cover_stops(&self) {
        loop {
            // Both calls fail until a netd has created the directory.
            let _presence = Presence::Launcher.hold(&self.run_dir);
            let has_stopped = Presence::DaemonServing.wait_for_release(&self.run_dir).is_ok();

            if has_stopped && self.is_stand_in_missing() {
                self.run_stand_in(Outage::Stopped);
            } else {
                thread::sleep(CHECK_PAUSE);
            }
        }
    }

    fn is_pulse_expected(&self) -> bool {
        Presence::DaemonServing.is_held(&self.run_dir)
            && Records::new(&self.run_dir)
                .read_node()
                .is_some_and(|node| node.settings.daemon == DaemonState::Member)
    }

    /// Whether no stand-in runs, although one would have work.
    fn is_stand_in_missing(&self) -> bool {
        let records = Records::new(&self.run_dir);
        !Presence::StandIn.is_held(&self.run_dir)
            && records.open_namespaces().next().is_some()
            && records.read_node().is_some()
    }

    /// Blocks until the stand-in has ended.
    fn run_stand_in(&self, outage: Outage) {
        let error = match (self.build_command)(&self.socket, outage).status() {
            Ok(status) if status.success() => return,
            Ok(status) => io::Error::other(status.to_string()),
            Err(e) => e,
        };
        tracing::warn!("the process that resolves outside names in netd's place has failed: {error}");
        thread::sleep(FAILURE_PAUSE);
    }
}
