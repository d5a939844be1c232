//! `netctl cluster token`, `ca`, `unlock`, `unlock-key` and `renew`: join tokens, certificates and keys.
//!
//! The API calls the state of the cluster's CA and keys its *custody*. With *autolock*, managers encrypt
//! their keys on disk, and need the unlock key after each restart.

use std::{
    io::{self, BufRead, IsTerminal, Read},
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand, ValueEnum};
use model::{
    ApiError, Code,
    api::{
        CaRotate, ClusterRenew, ClusterUnlock, CustodyView, MAX_SECRET_TEXT, RootView, TokenAnswer, TokenRotate,
        UnlockKeyAnswer,
    },
    intent::Role,
    text,
};
use netd_util::shell::Word;
use tokio::time::sleep;

use crate::{
    CommandResult,
    context::{Context, WaitArgs, parse_duration},
    input, output,
    progress::Progress,
};

/// Poll interval during a CA rotation.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_millis(200);
const TOKEN_PREFIX: &str = "NETD1-";
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Token {
    /// Role of the nodes that join with this token.
    #[arg(value_enum)]
    role: TokenRole,
    /// Revoke the current token and print a new one.
    #[arg(long)]
    rotate: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum TokenRole {
    /// Runs tasks.
    Worker,
    /// Also stores the cluster's state and votes in Raft.
    Manager,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Ca {
    /// Show the CA, the gossip keys and the progress of any rotation.
    #[command(after_help = "Example:\n  netctl cluster ca show")]
    Show,
    /// Replace the CA without downtime: nodes trust both CAs, renew their certificates, then drop the old CA.
    #[command(
        after_help = "Example:\n  netctl cluster ca rotate\n  netctl cluster ca rotate --ca-cert root.pem     its key is an external signer's (external-ca)\n\nTokens change with it. A node that is away meanwhile comes back by itself; if it was away for five changes:\n  netctl cluster renew TOKEN ADDR, on that node."
    )]
    Rotate {
        /// Certificate of the new CA; by default the managers generate a CA.
        #[arg(long, value_name = "FILE")]
        ca_cert: Option<PathBuf>,
        /// Private key of that CA; by default an external signer holds it.
        #[arg(long, value_name = "FILE", requires = "ca_cert")]
        ca_key: Option<PathBuf>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// Join token for this node's role, from netctl cluster token; - reads it from standard input.
    token: String,
    /// Address of a manager.
    #[arg(value_name = "IP[:PORT]")]
    addr: String,
    /// How long to wait for the manager.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct UnlockKey {
    /// Generate a new key; the old one stops working on managers that are up.
    #[arg(long)]
    rotate: bool,
}

pub(crate) async fn token(cx: &Context, args: Token) -> CommandResult {
    let (role, word) = match args.role {
        TokenRole::Worker => (Role::Worker, "worker"),
        TokenRole::Manager => (Role::Manager, "manager"),
    };
    let answer: TokenAnswer = if args.rotate {
        cx.client.post("/v1/cluster/token", &TokenRotate { role }).await?
    } else {
        cx.client.get(&format!("/v1/cluster/token?role={word}")).await?
    };

    let notice = if args.rotate {
        "the old token is no longer valid\n"
    } else {
        ""
    };
    let sentence = format!(
        "{notice}to add a {word}, run on it:\n  netctl cluster join {} {}",
        Word(&answer.token),
        Word(&answer.addr)
    );
    cx.out.print_result(&sentence, &answer.token, &answer)
}

pub(crate) async fn ca(cx: &Context, verb: Ca) -> CommandResult {
    match verb {
        Ca::Show => {
            let view: CustodyView = cx.client.get("/v1/cluster/custody").await?;
            cx.out
                .print_result(&describe_custody(&view), &view.ca.signs.fingerprint, &view)
        }
        Ca::Rotate { ca_cert, ca_key, wait } => {
            let ca_key = ca_key.map(read_pem).transpose()?;
            let ca_cert = ca_cert.map(read_pem).transpose()?;
            rotate_ca(cx, &CaRotate { ca_cert, ca_key }, &wait).await
        }
    }
}

/// Starts a CA rotation, and follows its phases until all nodes have new certificates.
async fn rotate_ca(cx: &Context, request: &CaRotate, wait: &WaitArgs) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    let mut view: CustodyView = cx.client.post("/v1/cluster/ca/rotate", request).await?;

    let started = Instant::now();
    while !wait.detach
        && let Some(phase) = &view.ca.phase
    {
        let nodes: Vec<String> = view.ca.waits_for.iter().map(ToString::to_string).collect();
        let phase = describe_phase(phase);
        if started.elapsed() >= wait.timeout {
            let message = format!(
                "the CA rotation is still running: {phase}; waiting for {}",
                nodes.join(", ")
            );
            return Err(ApiError::new(Code::NotConverged, message, "netctl cluster ca show"));
        }

        progress.set_status(&format!("{phase} ({} to go)", nodes.len()));
        sleep(ROTATION_POLL_INTERVAL).await;
        view = cx.client.get("/v1/cluster/custody").await?;
    }
    drop(progress);

    let sentence = match &view.ca.phase {
        None => format!("all nodes have certificates of the CA {}", view.ca.signs.fingerprint),
        Some(_) => "the CA rotation has started; netctl cluster ca show".to_owned(),
    };
    cx.out.print_result(&sentence, &view.ca.signs.fingerprint, &view)
}

fn describe_phase(phase: &str) -> &'static str {
    match phase {
        "trust" => "nodes learn to trust the new CA",
        _ => "nodes renew their certificates",
    }
}

fn read_pem(path: PathBuf) -> Result<String, ApiError> {
    input::read_pem(&path).map_err(|why| {
        ApiError::new(
            Code::Invalid,
            format!("the file {} cannot be read: {why}", path.display()),
            "netctl cluster ca rotate --ca-cert root.pem",
        )
    })
}

fn describe_custody(custody: &CustodyView) -> String {
    let root = |ca: &RootView| {
        if ca.key_here {
            ca.fingerprint.clone()
        } else {
            format!("{} (its key is at an external signer, or was deleted)", ca.fingerprint)
        }
    };
    let mut text = format!("certificates come from  {}\n", root(&custody.ca.signs));
    for other in custody
        .ca
        .trusted
        .iter()
        .filter(|ca| ca.fingerprint != custody.ca.signs.fingerprint)
    {
        text.push_str(&format!("also trusted            {}\n", root(other)));
    }
    if let Some(line) = describe_rotation(custody) {
        text.push_str(&format!("{line}\n"));
    }

    let keys: Vec<String> = custody.gossip.keys.iter().map(ToString::to_string).collect();
    text.push_str(&format!(
        "gossip keys             {} (the first seals), newest {} s old{}\n",
        keys.join(", "),
        custody.gossip.age_s,
        custody
            .gossip
            .phase
            .as_ref()
            .map(|p| format!(", change under way: {p}"))
            .unwrap_or_default()
    ));
    text.push_str(&format!(
        "managers' disks         {}\n",
        if custody.autolock {
            "sealed (autolock)"
        } else {
            "not sealed"
        }
    ));
    text
}

/// The progress of a CA rotation, if one is running.
pub(crate) fn describe_rotation(custody: &CustodyView) -> Option<String> {
    let phase = describe_phase(custody.ca.phase.as_deref()?);
    let nodes: Vec<String> = custody.ca.waits_for.iter().map(ToString::to_string).collect();
    Some(format!(
        "the CA is being changed: {phase}, for {} s, waiting for {}",
        custody.ca.since_s.unwrap_or(0),
        if nodes.is_empty() {
            "nobody".to_owned()
        } else {
            nodes.join(", ")
        }
    ))
}

pub(crate) async fn renew(cx: &Context, args: Renew) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    progress.set_status(&format!("requesting a new certificate from {}", args.addr));
    let (token, addr) = token_and_address(resolve_token(args.token)?, Some(args.addr));
    let body = ClusterRenew {
        token,
        addr: addr.unwrap_or_default(),
    };
    let client = cx.client.clone().with_timeout(args.timeout);
    let answer: serde_json::Value = client.post("/v1/cluster/renew", &body).await?;
    drop(progress);
    cx.out.print_result("this node has a new certificate", "", &answer)
}

pub(crate) async fn unlock(cx: &Context) -> CommandResult {
    let key = read_secret("unlock key: ", "netctl cluster unlock < FILE")?;
    let answer: serde_json::Value = cx
        .client
        .clone()
        .with_timeout(UNLOCK_TIMEOUT)
        .post("/v1/cluster/unlock", &ClusterUnlock { key })
        .await?;
    cx.out.print_result("unlocked", "", &answer)
}

pub(crate) async fn unlock_key(cx: &Context, args: UnlockKey) -> CommandResult {
    let path = "/v1/cluster/unlock-key";
    let answer: UnlockKeyAnswer = if args.rotate {
        cx.client.post(path, &serde_json::json!({})).await?
    } else {
        cx.client.get(path).await?
    };

    let notice = if args.rotate {
        "running managers now use a new key; a stopped manager still needs the key that it had when it stopped\n"
    } else {
        ""
    };
    let sentence = format!(
        "{notice}after a restart, unlock a manager with: netctl cluster unlock\nstore this key away from the managers' disks:\n  {}",
        answer.key
    );
    cx.out.print_result(&sentence, &answer.key, &answer)
}

/// Returns the token argument. For `-`, reads it from standard input, which keeps it out of the process
/// list.
pub(crate) fn resolve_token(text: String) -> Result<String, ApiError> {
    match text.as_str() {
        "-" => read_secret("token: ", "netctl cluster join - ADDR < FILE"),
        _ => Ok(text),
    }
}

/// Accepts token and address in either order. One argument may hold both, as in a pasted `netctl cluster join` command.
pub(crate) fn token_and_address(token: String, addr: Option<String>) -> (String, Option<String>) {
    match addr {
        Some(addr) if contains_token(&addr) && !contains_token(&token) => (addr, Some(token)),
        Some(addr) => (token, Some(addr)),
        None => {
            let addr = address_after_token(&token).map(str::to_owned);
            (token, addr)
        }
    }
}

fn contains_token(text: &str) -> bool {
    text.to_ascii_uppercase().contains(TOKEN_PREFIX)
}

/// Finds the manager's address in a pasted command, which may have quotes and continuation lines.
fn address_after_token(pasted: &str) -> Option<&str> {
    let words = text::unquoted(pasted).split(|c: char| c.is_whitespace() || c == '\\');
    let after_token = words.skip_while(|word| !contains_token(word)).skip(1);
    let after_token: Vec<&str> = after_token.filter(|word| !word.is_empty()).collect();

    // The next word may be the rest of a token that is broken over lines. So prefer a word that looks like an
    // address, and otherwise take the last one for a host name.
    let address = after_token.iter().find(|word| word.contains(['.', ':']));
    address.or(after_token.last()).copied()
}

/// Reads a line from standard input without echo. Command-line arguments would be visible to other users.
pub(crate) fn read_secret(prompt: &str, hint: &str) -> Result<String, ApiError> {
    let read_error = |e: io::Error| ApiError::new(Code::Invalid, format!("cannot read the input: {e}"), hint);
    let stdin = io::stdin();
    let mut bytes = Vec::new();
    let read = if stdin.is_terminal() {
        let _echo_off = EchoGuard::new(&stdin).map_err(read_error)?;
        output::stderr(prompt);
        let read = stdin.lock().read_until(b'\n', &mut bytes);
        output::stderr("\n");
        read
    } else {
        let limit = u64::try_from(MAX_SECRET_TEXT).unwrap_or(u64::MAX);
        stdin.lock().take(limit).read_to_end(&mut bytes)
    };
    read.map_err(read_error)?;

    let text = text::decode(&bytes).map_err(|e| read_error(io::Error::other(e)))?;
    match text.trim() {
        "" => Err(read_error(io::ErrorKind::UnexpectedEof.into())),
        key => Ok(key.to_owned()),
    }
}

/// Disables terminal echo until dropped.
struct EchoGuard {
    before: nix::sys::termios::Termios,
}

impl EchoGuard {
    fn new(stdin: &io::Stdin) -> io::Result<EchoGuard> {
        use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
        let before = tcgetattr(stdin)?;
        let mut quiet = before.clone();
        quiet.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(stdin, SetArg::TCSAFLUSH, &quiet)?;
        Ok(EchoGuard { before })
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        use nix::sys::termios::{SetArg, tcsetattr};
        // When it fails the terminal is gone.
        let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.before);
    }
}

#[cfg(test)]
mod tests {
    use model::{
        NodeId,
        api::{CaView, GossipKeysView},
    };

    use super::*;

    #[test]
    fn a_change_is_shown_with_whom_it_waits_for() {
        let root = |c: &str, key_here| RootView {
            fingerprint: c.repeat(8),
            key_here,
        };
        let mut view = CustodyView {
            ca: CaView {
                signs: root("a1", true),
                trusted: vec![root("a1", true), root("b2", false)],
                phase: Some("trust".into()),
                since_s: Some(7),
                waits_for: vec![NodeId(2), NodeId(3)],
            },
            gossip: GossipKeysView {
                keys: vec![4, 3],
                phase: None,
                age_s: 60,
                waits_for: Vec::new(),
            },
            autolock: true,
            certificates: Default::default(),
        };
        insta::assert_snapshot!(describe_custody(&view));
        view.ca.phase = None;
        view.ca.trusted.pop();
        assert!(
            !describe_custody(&view).contains("being changed"),
            "{}",
            describe_custody(&view)
        );
    }

    #[test]
    fn token_and_address_are_told_apart() {
        const TOKEN: &str = "NETD1-abc-def";
        let meant = (TOKEN.to_owned(), Some("192.0.2.1:2377".to_owned()));
        for (first, second) in [
            (TOKEN, Some("192.0.2.1:2377")),
            ("192.0.2.1:2377", Some(TOKEN)),
            ("netctl cluster join NETD1-abc-def 192.0.2.1:2377", None),
        ] {
            let (token, addr) = token_and_address(first.to_owned(), second.map(str::to_owned));
            assert!(token.contains(&meant.0), "{first}: {token}");
            assert_eq!(addr, meant.1, "{first}");
        }
        assert_eq!(token_and_address(TOKEN.to_owned(), None), (TOKEN.to_owned(), None));
    }
}
