//! Ends a command on Ctrl-C.
//!
//! At first the signal simply kills netctl. A wait catches it, in order to say that the change goes on. The handler then
//! stays for the life of the process, so from there on [`cancel_on_ctrl_c`] has to end the command.

use std::{
    future::poll_fn,
    sync::{
        Once,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Poll,
    time::Duration,
};

use model::{ApiError, Code};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Notify,
};

/// How long a [`Grace`] can delay the end, as when netd does not answer.
const MAX_GRACE: Duration = Duration::from_secs(2);

static IS_PRESSED: AtomicBool = AtomicBool::new(false);
static PRESS: Notify = Notify::const_new();
static OPEN_GRACES: AtomicUsize = AtomicUsize::new(0);

/// Keeps Ctrl-C from killing the process.
pub(crate) fn catch() {
    static INSTALLED: Once = Once::new();

    INSTALLED.call_once(|| {
        // If this fails, the signal still ends netctl, only without a message.
        if let Ok(mut interrupts) = signal(SignalKind::interrupt()) {
            tokio::spawn(async move {
                interrupts.recv().await;
                IS_PRESSED.store(true, Ordering::SeqCst);
                PRESS.notify_waiters();
            });
        }
    });
}

/// Whether the user has pressed Ctrl-C at any time since [`catch`].
pub(crate) fn is_pressed() -> bool {
    IS_PRESSED.load(Ordering::SeqCst)
}

pub(crate) async fn until_pressed() {
    let press = PRESS.notified();
    if !is_pressed() {
        press.await;
    }
}

/// Delays the cancellation while it exists. It is for code that only reads, and then explains where the command stands.
pub(crate) struct Grace(());

impl Grace {
    pub(crate) fn begin() -> Grace {
        OPEN_GRACES.fetch_add(1, Ordering::SeqCst);
        Grace(())
    }
}

impl Drop for Grace {
    fn drop(&mut self) {
        OPEN_GRACES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Runs `work`. After Ctrl-C, drops it as soon as it is suspended outside a [`Grace`].
///
/// Of nested calls the innermost fails first, so that its caller can add hints to the error.
pub(crate) async fn cancel_on_ctrl_c<T>(work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let cancellation = async {
        until_pressed().await;
        // This needs no waker: a grace ends only while `work` is polled, and this is polled right afterwards.
        let graces_ended = poll_fn(|_| match OPEN_GRACES.load(Ordering::SeqCst) {
            0 => Poll::Ready(()),
            _ => Poll::Pending,
        });
        tokio::time::timeout(MAX_GRACE, graces_ended).await
    };

    tokio::select! {
        biased;
        result = work => result,
        _ = cancellation => Err(interrupted_error()),
    }
}

/// Fails after Ctrl-C.
pub(crate) fn check() -> Result<(), ApiError> {
    if is_pressed() { Err(interrupted_error()) } else { Ok(()) }
}

fn interrupted_error() -> ApiError {
    let message = "interrupted; the changes that netd has already received still take effect";
    ApiError::new(Code::NotConverged, message, "netctl status")
}
