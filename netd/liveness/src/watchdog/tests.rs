//! Runs the watchdog over a real runtime. It ends its process, so each case runs in a copy of the test program.

use std::{
    env,
    future::pending,
    process::{Command, Stdio},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use nix::sys::signal::{Signal, raise};
use tokio::{runtime::Runtime, time::sleep};

use crate::watchdog::{EXIT_STATUS, is_stalled, start, watch_controller, watch_task, with_keepalive};

/// Names the case that a copy of the test program runs.
const CASE_VARIABLE: &str = "NETD_TEST_WATCHDOG_CASE";
/// Long enough for a stall and the exit after it.
const FAULT_LASTS: Duration = Duration::from_secs(13);
const TICK: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Case {
    DeadlockedHandler,
    DeadlockedHandlerOnWorker,
    ControllerWaitsForEver,
    ControllerWaitsWithKeepalive,
    BlockedRuntime,
    SigtermIsIgnored,
    Overload,
    LongComputation,
    SlowDisk,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    KeepsLead,
    /// It stalls, stays alive, and recovers when the fault ends.
    YieldsLead,
    /// It exits, and its log has this text.
    Exits(&'static str),
}

const CASES: [(Case, Outcome); 9] = [
    (Case::DeadlockedHandler, Outcome::Exits("in a handler")),
    (Case::DeadlockedHandlerOnWorker, Outcome::KeepsLead),
    (
        Case::ControllerWaitsForEver,
        Outcome::Exits("in the waiting controller"),
    ),
    (Case::ControllerWaitsWithKeepalive, Outcome::KeepsLead),
    (Case::BlockedRuntime, Outcome::Exits("in the ticking controller")),
    (Case::SigtermIsIgnored, Outcome::Exits("after SIGTERM")),
    (Case::Overload, Outcome::KeepsLead),
    (Case::LongComputation, Outcome::KeepsLead),
    (Case::SlowDisk, Outcome::YieldsLead),
];

#[test]
fn only_a_hang_ends_the_process() {
    if let Ok(index) = env::var(CASE_VARIABLE) {
        let (case, expected) = CASES[index.parse::<usize>().unwrap()];
        run_case(case, expected);
    }

    let copies = Vec::from_iter((0..CASES.len()).map(|index| {
        Command::new(env::current_exe().unwrap())
            .args(["--nocapture", "only_a_hang_ends_the_process"])
            .env(CASE_VARIABLE, index.to_string())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }));
    let outputs = Vec::from_iter(copies.into_iter().map(|copy| copy.wait_with_output().unwrap()));

    for ((case, expected), output) in CASES.into_iter().zip(outputs) {
        let log = String::from_utf8_lossy(&output.stderr);
        let (status, text) = match expected {
            Outcome::Exits(text) => (EXIT_STATUS, text),
            Outcome::YieldsLead => (0, "cannot serve as a manager"),
            Outcome::KeepsLead => (0, ""),
        };
        assert_eq!(output.status.code(), Some(status), "{case:?}: {log}");
        assert!(log.contains(text), "{case:?}: {log}");
    }
}

fn run_case(case: Case, expected: Outcome) -> ! {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    start(runtime.handle(), Duration::from_secs(1)).unwrap();

    if case != Case::DeadlockedHandlerOnWorker {
        runtime.spawn(watch_controller("the ticking controller", async {
            loop {
                sleep(TICK).await;
            }
        }));
    }
    thread::sleep(TICK);
    begin_fault(case, &runtime);

    match expected {
        Outcome::KeepsLead => assert!(!happens_within(FAULT_LASTS, is_stalled)),
        Outcome::YieldsLead => {
            assert!(happens_within(FAULT_LASTS, is_stalled));
            assert!(happens_within(FAULT_LASTS, || !is_stalled()));
        }
        Outcome::Exits(_) => thread::sleep(3 * FAULT_LASTS),
    }
    std::process::exit(0)
}

fn begin_fault(case: Case, runtime: &Runtime) {
    match case {
        Case::DeadlockedHandler | Case::DeadlockedHandlerOnWorker => {
            runtime.spawn(watch_task("a handler", async { deadlock() }));
        }
        Case::ControllerWaitsForEver => {
            runtime.spawn(watch_controller("the waiting controller", pending::<()>()));
        }
        Case::ControllerWaitsWithKeepalive => {
            runtime.spawn(watch_controller(
                "the waiting controller",
                with_keepalive(pending::<()>()),
            ));
        }
        Case::BlockedRuntime => {
            runtime.spawn(async { deadlock() });
            runtime.spawn(async { deadlock() });
        }
        Case::SigtermIsIgnored => raise(Signal::SIGTERM).unwrap(),
        Case::Overload => {
            // One turn of all these tasks takes the two workers 10 s.
            for _ in 0..500 {
                runtime.spawn(async {
                    loop {
                        thread::sleep(Duration::from_millis(40));
                        tokio::task::yield_now().await;
                    }
                });
            }
        }
        Case::LongComputation => {
            runtime.spawn(watch_task("a handler", async {
                let began = Instant::now();
                while began.elapsed() < FAULT_LASTS {
                    thread::yield_now();
                }
            }));
        }
        Case::SlowDisk => {
            runtime.spawn(watch_task("a handler", async {
                netd_config::disk_writes::watch_write(|| thread::sleep(FAULT_LASTS));
            }));
        }
    }
}

fn deadlock() {
    let lock = Mutex::new(());
    let _held = lock.lock().unwrap();
    drop(lock.lock());
}

fn happens_within(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while began.elapsed() < limit {
        if condition() {
            return true;
        }
        thread::sleep(TICK);
    }
    false
}
