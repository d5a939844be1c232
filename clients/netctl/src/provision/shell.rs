//! Runs commands on a host through one long-lived `sh`, which reads them from its standard input.
//!
//! This way a host needs only one login and one sudo, the user's login shell parses only the word `sh`, and no secret
//! appears in a process list.
//!
//! After each command the shell prints a *reply*: a random marker and the exit status. It prints the marker and `input`
//! when it is ready for a password or a file. Such data must not be sent earlier, because `sh` reads ahead.

use std::{
    hash::{BuildHasher, RandomState},
    process::Stdio,
    time::Duration,
};

use model::{ApiError, Code};
use netd_client::Target;
use netd_util::shell::{quote_for_script, quote_words};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, copy_buf},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use crate::provision::{destination::Destination, user::User};

/// Long enough for a person who answers ssh's questions, and for apt's wait for its lock.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The limit for one command's output. The largest expected output is the status of a cluster.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
/// An error quotes this many of the last lines.
const QUOTED_LINES: usize = 12;
const UPLOAD_CHUNK_BYTES: usize = 64 << 10;
/// Overrides settings that are meant for interactive logins, and ends a connection that is dead for 90 s.
const SSH_OPTIONS: [&str; 3] = [
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "ServerAliveInterval=30",
];
/// Sets up a predictable environment. sudo's `secure_path` lacks /usr/local/bin on RHEL, and a profile may point
/// netctl at another host.
const PRELUDE: &str = "exec 2>&1; cd /; umask 022; unset NETD_SOCKET; \
    export LC_ALL=C PATH=\"$PATH:/usr/local/bin:/usr/sbin:/sbin:/opt/netd/bin\"";

#[derive(PartialEq)]
enum Reply {
    Exited(u8),
    WantsInput,
}

pub(crate) struct Shell {
    pub(crate) name: String,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    _process: Child,
    /// Separates replies from other output, such as that of a login script.
    marker: String,
}

impl Shell {
    /// Logs in to `destination`. ssh keeps the terminal and standard error for its questions and messages.
    pub(crate) async fn over_ssh(destination: &Destination, options: &[String]) -> Result<Shell, ApiError> {
        let mut ssh = Command::new("ssh");
        // The first value of an option wins.
        for option in options.iter().map(String::as_str).chain(SSH_OPTIONS) {
            ssh.args(["-o", option]);
        }
        ssh.arg("-T").args(destination.ssh_arguments()).arg("sh");

        let mut shell = Shell::spawn(destination.to_string(), &mut ssh)
            .map_err(|e| ApiError::new(e.code, e.message, "install the OpenSSH client"))?;
        shell.execute(PRELUDE).await.map_err(|e| {
            let arguments = quote_words(destination.ssh_arguments());
            let hint = format!("make `ssh {arguments} true` work; it also asks about an unknown host key");
            ApiError::new(e.code, format!("ssh cannot log in: {}", e.message), hint)
        })?;
        Ok(shell)
    }

    pub(crate) async fn local(name: &str) -> Result<Shell, ApiError> {
        let mut shell = Shell::spawn(name.into(), &mut Command::new("sh"))?;
        shell.execute(PRELUDE).await?;
        Ok(shell)
    }

    /// Opens a shell on the host of the netd at `target`, which gets `local_name` if it is this host.
    ///
    /// Returns `None` for another socket than the default one, because that may lead to any host.
    pub(crate) async fn on_host_of(target: &Target, local_name: &str) -> Result<Option<Shell>, ApiError> {
        match target {
            Target::Ssh(ssh) if ssh.path.is_none() => Shell::over_ssh(&Destination(ssh.clone()), &[]).await.map(Some),
            local if *local == Target::default() => Shell::local(local_name).await.map(Some),
            _ => Ok(None),
        }
    }

    /// Starts the process. It needs no kill: it ends when its input closes, after the current command.
    fn spawn(name: String, command: &mut Command) -> Result<Shell, ApiError> {
        let program = command.as_std().get_program().display().to_string();
        let failed = |reason: String| ApiError::new(Code::Unsupported, format!("cannot start {program}: {reason}"), "");
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.map_err(|e| failed(e.to_string()))?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (input, output) = pipes.ok_or_else(|| failed("it has no pipes".into()))?;

        Ok(Shell {
            marker: format!("netd-{:016x}", RandomState::new().hash_one(&name)),
            name,
            input,
            output: BufReader::new(output),
            _process: process,
        })
    }

    /// Replaces the shell with a root shell through sudo, unless it already runs as root.
    pub(crate) async fn become_root(&mut self, user: &mut dyn User) -> Result<(), ApiError> {
        if self.run("id -u", &[]).await? == "0" {
            return Ok(());
        }

        // sudo's password prompt is set to the reply that asks for input.
        let marker = &self.marker;
        let sudo = format!("exec sudo -S -p '{marker} input\n' sh -c 'echo {marker} 0; exec sh'");
        self.send(&sudo).await;
        let refused = |e: ApiError| {
            let hint = "log in as root, or as a user whom sudo allows all commands, without requiretty";
            ApiError::new(Code::Forbidden, format!("sudo failed: {}", e.message), hint)
        };

        let mut is_retry = false;
        while self.read_reply().await.map_err(refused)?.0 == Reply::WantsInput {
            let password = user.sudo_password(&self.name, is_retry)?;
            // Send only the first line: the shell would run a second one as a command.
            self.send(password.lines().next().unwrap_or_default()).await;
            is_retry = true;
        }
        self.execute(PRELUDE).await.map(drop)
    }

    /// Runs a script with `arguments` as `$1` and so on, up to its first failure. Returns its stdout and stderr
    /// together.
    pub(crate) async fn run(&mut self, script: &str, arguments: &[&str]) -> Result<String, ApiError> {
        let arguments = Vec::from_iter(arguments.iter().map(|argument| quote_for_script(argument))).join(" ");
        let command = format!("(set -e; set -- {arguments}\n{script}\n) </dev/null");
        self.execute(&command).await
    }

    /// Stores `size` bytes in the file `$upload`, which the shell removes at its end.
    pub(crate) async fn upload(&mut self, content: impl AsyncRead + Unpin, size: u64) -> Result<(), ApiError> {
        self.execute(
            r#"folder=$(mktemp -d /var/tmp/netd.XXXXXX) && upload=$folder/netd &&
            trap 'rm -rf "$folder"' EXIT && trap exit HUP PIPE TERM"#,
        )
        .await?;

        // After a failure the shell must end, or it would run the rest of the file.
        let marker = &self.marker;
        let receive = format!("echo {marker} input; head -c {size} >\"$upload\" || exit; echo {marker} 0");
        self.send(&receive).await;
        self.read_reply().await?;

        let mut content = BufReader::with_capacity(UPLOAD_CHUNK_BYTES, content.take(size));
        let reason = match copy_buf(&mut content, &mut self.input).await {
            Ok(sent) if sent < size => format!("it ends after {sent} of {size} bytes"),
            Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => e.to_string(),
            // A broken pipe means that the shell has ended. `read_reply` reports that with its last output.
            _ => return self.read_reply().await.map(drop),
        };
        Err(failure(&format!("cannot read the file: {reason}"), ""))
    }

    async fn execute(&mut self, command: &str) -> Result<String, ApiError> {
        self.send(&format!("{command}; echo {} $?", self.marker)).await;
        match self.read_reply().await? {
            (Reply::Exited(0), output) => Ok(output),
            (Reply::Exited(status), output) => Err(failure(&format!("exit status {status}"), &output)),
            (Reply::WantsInput, output) => Err(failure("the host asks for input", &output)),
        }
    }

    async fn send(&mut self, line: &str) {
        // If the shell has ended, `read_reply` reports that with its last output.
        let _ = self.input.write_all(format!("{line}\n").as_bytes()).await;
    }

    /// Reads up to the next reply, and returns it with the output before it.
    async fn read_reply(&mut self) -> Result<(Reply, String), ApiError> {
        let mut limited = (&mut self.output).take(MAX_OUTPUT_BYTES);
        let mut output = String::new();
        loop {
            let mut line = Vec::new();
            match timeout(REPLY_TIMEOUT, limited.read_until(b'\n', &mut line)).await {
                Ok(Ok(1..)) => {}
                Ok(_) if limited.limit() == 0 => return Err(failure("the host prints without end", "")),
                Ok(_) => return Err(failure("the connection ended", &output)),
                Err(_) => return Err(failure(&format!("no answer in {REPLY_TIMEOUT:?}"), &output)),
            }

            // Remove control characters, because the text reaches the user's terminal.
            let line = String::from_utf8_lossy(&line).replace(char::is_control, " ");
            if let Some((before, reply)) = split_reply(&line, &self.marker) {
                return Ok((reply, (output + before).trim().to_owned()));
            }
            output.extend([line.trim_end(), "\n"]);
        }
    }
}

fn split_reply<'a>(line: &'a str, marker: &str) -> Option<(&'a str, Reply)> {
    let (before, word) = line.split_once(marker)?;
    match word.trim() {
        "input" => Some((before, Reply::WantsInput)),
        status => Some((before, Reply::Exited(status.parse().ok()?))),
    }
}

/// Builds an error from `what` and the last lines of `output`.
fn failure(what: &str, output: &str) -> ApiError {
    let mut lines = Vec::from_iter(output.lines().filter(|line| !line.is_empty()).rev().take(QUOTED_LINES));
    lines.push(what);
    lines.reverse();
    ApiError::new(Code::Unavailable, lines.join("\n    "), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn values_and_files_stay_data() {
        let mut shell = Shell::local("here").await.unwrap();
        for value in ["a b", "it's", "$(echo x) `echo y` \\", "a\n) exit", "-n", ""] {
            assert_eq!(shell.run(r#"printf %s "$1""#, &[value]).await.unwrap(), value);
        }
        let file = b"exit\n\0\xff".repeat(50_000);
        shell.upload(&file[..], 350_000).await.unwrap();
        assert_eq!(shell.run(r#"wc -c <"$upload""#, &[]).await.unwrap(), "350000");
    }

    #[tokio::test]
    async fn a_script_ends_at_its_first_failure_and_the_shell_goes_on() {
        let mut shell = Shell::local("here").await.unwrap();
        let failed = shell.run("cat; echo why >&2; false; echo more", &[]).await;
        assert_eq!(failed.unwrap_err().message, "exit status 1\n    why");
        assert_eq!(shell.run("echo next", &[]).await.unwrap(), "next");
    }
}
