//! A running `ssh`, whose error output explains a failure.

use std::{
    collections::VecDeque,
    io,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    io::AsyncReadExt,
    process::{Child, ChildStderr, Command},
    task::JoinHandle,
    time::timeout,
};

/// Bytes of `ssh`'s error output that are kept for the error message. The end is kept.
const MAX_STDERR_BYTES: usize = 2048;

#[derive(Debug)]
pub(super) struct SshProcess {
    pub(super) child: Child,
    stderr_tail: Arc<Mutex<VecDeque<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl SshProcess {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let stderr_tail: Arc<Mutex<VecDeque<u8>>> = Arc::default();
        let reader = child
            .stderr
            .take()
            .map(|stderr| tokio::spawn(collect_stderr(stderr, stderr_tail.clone())));
        Ok(SshProcess {
            child,
            stderr_tail,
            reader,
        })
    }

    /// Waits for an `ssh` whose connection is closed, and which is therefore about to end. Gives up if it hangs.
    pub(super) async fn wait_for_end(&mut self) {
        let _ = timeout(Duration::from_secs(2), self.child.wait()).await;
    }

    /// Error output of `ssh`, once it has ended. Empty if `ssh` reported none.
    pub(super) async fn stderr_tail(&mut self) -> String {
        self.wait_for_end().await;
        if let Some(reader) = self.reader.take() {
            let _ = timeout(Duration::from_secs(1), reader).await;
        }

        let output: Vec<u8> = match self.stderr_tail.lock() {
            Ok(buffer) => buffer.iter().copied().collect(),
            Err(_) => Vec::new(),
        };
        String::from_utf8_lossy(&output).trim().to_owned()
    }
}

impl Drop for SshProcess {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
    }
}

/// Keeps the last [`MAX_STDERR_BYTES`] of `stderr` in `tail`, since `ssh` prints the reason for a failure last.
async fn collect_stderr(mut stderr: ChildStderr, tail: Arc<Mutex<VecDeque<u8>>>) {
    let mut buffer = [0; 512];
    while let Ok(length @ 1..) = stderr.read(&mut buffer).await {
        if let Ok(mut tail) = tail.lock() {
            tail.extend(buffer.iter().take(length));
            let excess = tail.len().saturating_sub(MAX_STDERR_BYTES);
            tail.drain(..excess);
        }
    }
}
