//! Packs and unpacks a volume's directory with GNU tar, for a move to another node.
//!
//! The archive travels in [frames](archive_frame), each a big-endian length and that many bytes. An empty frame
//! is a heartbeat. The length [`END`] is followed by a line of JSON with the directory's digest, or an error.

use std::{os::fd::AsFd, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use model::api::{
    MAX_RUNNER_LINE, RunnerAnswer,
    archive_frame::{self, END, SILENCE},
};
use nix::fcntl::{FcntlArg, fcntl};
use rustix::io::Errno;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink},
    process::{Child, Command},
    time::timeout,
};

use super::digest;

/// Size of a frame's length field.
const HEADER_BYTES: usize = size_of::<u32>();
/// Most bytes of tar's error output to report.
const MAX_TAR_MESSAGE: u64 = 1000;
/// How often a side with nothing to send shows that it is alive.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(5);
/// How long [`discard`] waits for the end of the input.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const PIPE_BYTES: i32 = 1 << 20;

fn tar_command() -> Command {
    let mut tar = Command::new("tar");
    tar.env_remove("TAR_OPTIONS")
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    tar
}

/// Returns a tar command with the options that packing and unpacking share.
///
/// Access control lists travel as extended attributes. `--acls` would translate their ids through the hosts' names.
fn tar_in(folder: &Path) -> Command {
    let mut tar = tar_command();
    tar.current_dir(folder)
        .args([
            "--file=-",
            "--record-size=256K",
            "--numeric-owner",
            "--xattrs",
            "--xattrs-include=*",
        ])
        .args(digest::HOST_ATTRIBUTES.map(|name| format!("--xattrs-exclude={name}")))
        .args(["--warning=no-file-ignored", "--warning=no-timestamp"]);
    tar
}

pub(super) async fn check_tar() -> anyhow::Result<()> {
    let version = tar_command().arg("--version").output().await;
    ensure!(
        version.is_ok_and(|version| version.stdout.starts_with(b"tar (GNU tar)")),
        "GNU tar is missing; install the package tar"
    );
    Ok(())
}

/// Waits for tar to exit. Any error output counts as a failure, because tar merely warns when it loses an
/// attribute or meets an absolute path.
async fn wait_for_tar(mut tar: Child) -> anyhow::Result<()> {
    let mut first_line = Vec::new();
    let stderr = tar.stderr.take().context("tar has no error output")?;
    tokio::io::BufReader::new(stderr.take(MAX_TAR_MESSAGE))
        .read_until(b'\n', &mut first_line)
        .await?;
    if !first_line.is_empty() {
        tar.kill().await?;
        bail!("{}", String::from_utf8_lossy(&first_line).trim());
    }

    let status = tar.wait().await?;
    ensure!(status.success(), "tar ended with {status}");
    Ok(())
}

/// Enlarges a pipe to tar, to save context switches. A failure is ignored, since the default size works too.
fn enlarge_pipe(pipe: impl AsFd) {
    let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
}

/// Writes `folder` as frames, and returns its digest. The caller writes [`END`], which it can do after a failure
/// of tar too, since only whole frames are written.
pub(super) async fn pack(folder: &Path, out: &mut (impl AsyncWrite + Unpin)) -> anyhow::Result<String> {
    let mut tar = tar_in(folder)
        .args(["--create", "--format=posix", "--sparse", "."])
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start tar")?;
    let mut archive = tar.stdout.take().context("tar has no output")?;
    enlarge_pipe(&archive);

    let mut work = std::pin::pin!(async { tokio::try_join!(wait_for_tar(tar), digest::compute(folder)) });
    let mut frame = vec![0; HEADER_BYTES + archive_frame::MAX];
    let mut at_eof = false;
    let mut digest = None;
    loop {
        if at_eof && let Some(digest) = digest {
            return Ok(digest);
        }

        // Unless tar has output, an empty frame goes out.
        let mut length = 0;
        tokio::select! {
            biased;
            done = &mut work, if digest.is_none() => digest = Some(done?.1),
            read = archive.read(&mut frame[HEADER_BYTES..]), if !at_eof => {
                length = read?;
                at_eof = length == 0;
            }
            () = tokio::time::sleep(HEARTBEAT) => {}
        }

        frame[..HEADER_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        out.write_all(&frame[..HEADER_BYTES + length]).await?;
    }
}

/// Fills an empty folder, and returns the digest that the sender names.
///
/// tar writes nothing outside of it: it refuses `..`, and makes links that lead out only after all files.
pub(super) async fn unpack(folder: &Path, frames: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<String> {
    remove_inherited_acls(folder)?;
    let mut tar = tar_in(folder)
        .args(["--extract", "--same-owner", "--same-permissions"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .context("cannot start tar")?;
    let mut archive = tar.stdin.take().context("tar has no input")?;
    enlarge_pipe(&archive);

    let feed = async move {
        let mut buffer = vec![0; archive_frame::MAX];
        loop {
            let frame = timeout(SILENCE, read_frame(frames, &mut buffer))
                .await
                .context("the source has fallen silent")?;
            match frame.context("the copy broke off")? {
                // If tar has exited early, its message or the digest reports the failure.
                Frame::Bytes(length) => _ = archive.write_all(&buffer[..length]).await,
                Frame::End(RunnerAnswer::Ok(digest)) => return Ok(digest),
                Frame::End(RunnerAnswer::Error(e)) => bail!("the source has failed: {}", e.message),
            }
        }
    };
    Ok(tokio::try_join!(feed, wait_for_tar(tar))?.0)
}

/// A new folder inherits the default access control list of its parent, and would pass it on to every unpacked file.
fn remove_inherited_acls(folder: &Path) -> anyhow::Result<()> {
    for name in ["system.posix_acl_default", "system.posix_acl_access"] {
        match rustix::fs::removexattr(folder, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(e) => return Err(e).with_context(|| format!("cannot remove {name} from {}", folder.display())),
        }
    }
    Ok(())
}

pub(crate) enum Frame {
    /// This many bytes of the archive are in the caller's buffer.
    Bytes(usize),
    /// The sender's digest, or its error.
    End(RunnerAnswer<String>),
}

pub(crate) async fn read_frame(frames: &mut (impl AsyncBufRead + Unpin), buffer: &mut [u8]) -> anyhow::Result<Frame> {
    let length = frames.read_u32().await?;
    if length == END {
        let mut line = Vec::new();
        frames.take(MAX_RUNNER_LINE as u64).read_until(b'\n', &mut line).await?;
        return Ok(Frame::End(serde_json::from_slice(&line)?));
    }
    let frame = buffer
        .get_mut(..length as usize)
        .with_context(|| format!("a frame has {length} bytes"))?;
    Ok(Frame::Bytes(frames.read_exact(frame).await?))
}

/// Reads and drops the remaining input, for a limited time. Closing a socket with unread bytes could lose the
/// last response.
pub(super) async fn discard(frames: &mut (impl AsyncBufRead + Unpin)) {
    let _ = timeout(DISCARD_TIMEOUT, copy(frames, &mut sink())).await;
}
