//! `netctl cluster backup`, `restore` and `init --force-new`.
//!
//! netd encrypts and decrypts a backup; netctl only reads the secret and the file, and sends both as
//! Base64. After a restore or a forced recovery, this node is the cluster's only manager.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use clap::Args;
use model::{
    ApiError, Code,
    api::{AloneAnswer, Backup, BackupAnswer, BackupView, Restore},
    text,
};
use netd_client::Client;
use serde::de::DeserializeOwned;

use super::recovery;
use crate::{
    CommandResult,
    context::{Context, parse_duration},
    input,
    output::stderr,
    progress::Progress,
};

/// Variable that holds the passphrase.
const PASSPHRASE_ENV: &str = "NETD_BACKUP_PASSPHRASE";
/// Maximum size of a key file, in bytes.
const MAX_KEY_BYTES: usize = 64 << 10;
/// In Base64, this fills the 256 MiB that netd accepts in a request to restore.
const MAX_BACKUP_BYTES: u64 = 192 << 20;

/// The key or passphrase that encrypts a backup.
#[derive(Debug, Clone, Args)]
pub(crate) struct Secret {
    /// File whose content is the encryption key, e.g. 32 random bytes.
    #[arg(long, value_name = "FILE", conflicts_with = "passphrase_file")]
    key_file: Option<PathBuf>,
    /// File whose first line is the passphrase, or - for standard input; default: the variable NETD_BACKUP_PASSPHRASE.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct BackupArgs {
    /// Backup file to create; it must not exist.
    file: PathBuf,
    #[command(flatten)]
    secret: Secret,
    /// How long to wait for netd.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// File that netctl cluster backup wrote.
    file: PathBuf,
    #[command(flatten)]
    secret: Secret,
    /// Address at which other nodes reach this one; required if the host has several.
    #[arg(long, value_name = "IP[:PORT]")]
    advertise_addr: Option<String>,
    /// Restore even if a manager of that cluster still answers. Two clusters then claim the same nodes.
    #[arg(long)]
    force: bool,
    /// Show the backup's age and content, and change nothing. This works on any node.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for netd.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

fn file_error(action: &str, path: &Path, e: &io::Error) -> ApiError {
    ApiError::new(
        Code::Invalid,
        format!("cannot {action} {}: {e}", path.display()),
        "another path",
    )
}

/// What to do with a key file of more than [`MAX_KEY_BYTES`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum LongKey {
    /// It is probably the wrong file, or a device such as /dev/urandom, which never gives the same key again.
    Refuse,
    /// An existing backup may be sealed with the start of such a file.
    Truncate,
}

fn read_key(path: &Path, long_key: LongKey) -> Result<Vec<u8>, ApiError> {
    let mut key = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_KEY_BYTES as u64 + 1).read_to_end(&mut key))
        .map_err(|e| file_error("read", path, &e))?;

    if key.len() > MAX_KEY_BYTES && long_key == LongKey::Refuse {
        return Err(ApiError::new(
            Code::Invalid,
            format!(
                "the key file {} is larger than {} KiB",
                path.display(),
                MAX_KEY_BYTES >> 10
            ),
            "make a key with: head -c 32 /dev/urandom > NEW-FILE",
        ));
    }
    key.truncate(MAX_KEY_BYTES);
    Ok(key)
}

/// The secrets that the user's key file or passphrase stands for, in Base64.
struct Candidates {
    /// The secret that seals new backups.
    current: String,
    /// The secret from the undecoded passphrase, if it differs. An existing backup may be sealed with that, so that a
    /// byte order mark, for example, is part of its secret.
    former: Option<String>,
    /// Whether the passphrase has zero bytes, as it does in UTF-16 without a byte order mark.
    has_zero_bytes: bool,
}

impl Candidates {
    fn only(current: String) -> Candidates {
        Candidates {
            current,
            former: None,
            has_zero_bytes: false,
        }
    }

    /// Takes the first line of `bytes` as the passphrase.
    fn from_passphrase(bytes: &[u8]) -> Result<Candidates, ApiError> {
        let decoded = text::decode(bytes).map(|decoded| encode_first_line(&decoded));
        let undecoded = str::from_utf8(bytes).ok().map(encode_first_line);

        match (decoded, undecoded) {
            (Ok(current), undecoded) => {
                let former = undecoded.filter(|undecoded| *undecoded != current);
                Ok(Candidates {
                    former,
                    ..Candidates::only(current)
                })
            }
            // Valid UTF-8 fails to decode only for its zero bytes. The secret of an existing backup may have some.
            (Err(_), Some(undecoded)) => Ok(Candidates {
                has_zero_bytes: true,
                ..Candidates::only(undecoded)
            }),
            (Err(why), None) => Err(ApiError::new(
                Code::Invalid,
                format!("cannot read the passphrase: {why}"),
                "save it as UTF-8, or give a binary key with --key-file",
            )),
        }
    }
}

fn encode_first_line(text: &str) -> String {
    BASE64.encode(text.lines().next().unwrap_or_default())
}

impl Secret {
    fn read(&self, long_key: LongKey) -> Result<Candidates, ApiError> {
        if let Some(path) = &self.key_file {
            return Ok(Candidates::only(BASE64.encode(read_key(path, long_key)?)));
        }

        let bytes = match &self.passphrase_file {
            Some(path) if path.as_os_str() == "-" => {
                input::read_through_first_line(io::stdin()).map_err(|e| file_error("read", path, &e))?
            }
            Some(path) => File::open(path)
                .and_then(input::read_through_first_line)
                .map_err(|e| file_error("read", path, &e))?,
            None => std::env::var(PASSPHRASE_ENV).map(String::into_bytes).map_err(|_| {
                ApiError::new(
                    Code::Invalid,
                    "a backup holds the cluster's keys, so it needs a passphrase or a key file",
                    format!("--key-file FILE, --passphrase-file FILE, or {PASSPHRASE_ENV}"),
                )
            })?,
        };
        Candidates::from_passphrase(&bytes)
    }
}

pub(crate) async fn backup(cx: &Context, args: BackupArgs) -> CommandResult {
    if args.file.exists() {
        return Err(ApiError::new(
            Code::Invalid,
            format!("{} already exists", args.file.display()),
            "choose another name: a backup is never overwritten",
        ));
    }

    let candidates = args.secret.read(LongKey::Refuse)?;
    if candidates.has_zero_bytes {
        stderr(
            "warning: the passphrase has zero bytes, so typing it will not open this backup. \
             Keep its file unchanged, and use a new file in UTF-8 for later backups\n",
        );
    }

    let secret = candidates.current;
    let mut progress = Progress::new(cx.out);
    progress.set_status("sealing a backup");
    let client = cx.client.clone().with_timeout(args.timeout);
    let answer: BackupAnswer = client.post("/v1/cluster/backup", &Backup { secret }).await?;

    let bytes = decode_base64(&answer.file)?;
    write_atomically(&args.file, &bytes).map_err(|e| file_error("write", &args.file, &e))?;

    let sentence = format!(
        "wrote {} bytes of cluster {}, as of entry {}, to {}\nrestoring it needs its passphrase or key file: store that elsewhere",
        bytes.len(),
        answer.cluster,
        answer.index,
        args.file.display()
    );
    let summary = serde_json::json!({ "cluster": answer.cluster, "index": answer.index, "octets": bytes.len() });
    cx.out
        .print_result(&sentence, &args.file.display().to_string(), &summary)
}

fn decode_base64(text: &str) -> Result<Vec<u8>, ApiError> {
    BASE64
        .decode(text)
        .map_err(|e| ApiError::new(Code::Internal, format!("netd's answer is not valid base64: {e}"), ""))
}

/// Writes the file atomically, readable only by its owner.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    fs::rename(&temporary, path)?;
    // The rename survives a crash only once the directory is synced.
    let dir = path.parent().filter(|p| !p.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

pub(crate) async fn restore(cx: &Context, args: RestoreArgs) -> CommandResult {
    let file = input::read_file(&args.file, MAX_BACKUP_BYTES).map_err(|e| file_error("read", &args.file, &e))?;
    let Candidates { current, former, .. } = args.secret.read(LongKey::Truncate)?;
    let body = Restore {
        secret: current,
        file: BASE64.encode(file),
        advertise_addr: args.advertise_addr,
        force: args.force,
    };

    let client = cx.client.clone().with_timeout(args.timeout);
    if args.dry_run {
        let view: BackupView = post_restore(&client, "/v1/cluster/restore/preview", body, former).await?;
        return cx
            .out
            .print_result(&recovery::describe_backup(&view), &view.cluster, &view);
    }

    let mut progress = Progress::new(cx.out);
    progress.set_status("restoring");
    let answer: AloneAnswer = post_restore(&client, "/v1/cluster/restore", body, former).await?;
    recovery::await_survivors(cx, args.timeout, &mut progress).await;
    print_sole_manager(cx, &answer)
}

/// Posts a request to restore or preview, and repeats it with `former_secret` if the secret is wrong. That is safe,
/// since netd opens a backup before it changes anything.
async fn post_restore<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    body: Restore,
    former_secret: Option<String>,
) -> Result<T, ApiError> {
    match (client.post(path, &body).await, former_secret) {
        (Err(refusal), Some(secret)) if refusal.reason == "wrong_secret" => {
            client.post(path, &Restore { secret, ..body }).await
        }
        (result, _) => result,
    }
}

/// Recovers a cluster that has lost its quorum, from the state of this manager.
pub(crate) async fn force_new(cx: &Context, timeout: Duration) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    progress.set_status("looking for a majority");
    let client = cx.client.clone().with_timeout(timeout);
    let empty_body = serde_json::json!({});
    let answer: AloneAnswer = client.post("/v1/cluster/recover", &empty_body).await?;
    print_sole_manager(cx, &answer)
}

fn print_sole_manager(cx: &Context, answer: &AloneAnswer) -> CommandResult {
    let mut sentence = format!(
        "cluster {} continues with {} as its only manager, from revision {}; its nodes reconnect automatically",
        answer.cluster, answer.node, answer.revision
    );
    if !answer.former.is_empty() {
        sentence.push_str(&format!(
            "\nformer managers are workers now: {}\nto promote them again: netctl node promote NODE\n\
             if one is lost for good: netctl node rm NODE",
            answer.former.join(", ")
        ));
    }
    if let Some(format) = &answer.raised_from {
        sentence.push_str(&format!(
            "\nthe backup had the format of {format}, and the cluster now has that of {}, which older nodes cannot read",
            model::format::PREVIOUS
        ));
    }
    cx.out.print_result(&sentence, &answer.node.to_string(), answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_key_opens_an_old_backup_but_seals_no_new_one() {
        let path = std::env::temp_dir().join(format!("netctl-backup-key-{}", std::process::id()));
        for (length, seals) in [(MAX_KEY_BYTES, true), (MAX_KEY_BYTES + 1, false)] {
            fs::write(&path, vec![7; length]).unwrap();
            assert_eq!(read_key(&path, LongKey::Refuse).is_ok(), seals);
            assert_eq!(read_key(&path, LongKey::Truncate).unwrap(), vec![7; MAX_KEY_BYTES]);
        }
        fs::remove_file(path).unwrap();
    }

    fn read_passphrase(saved: &[u8]) -> Candidates {
        Candidates::from_passphrase(&input::read_through_first_line(saved).unwrap()).unwrap()
    }

    #[test]
    fn a_passphrase_reads_the_same_however_it_was_saved() {
        // In UTF-16, one byte of U+4E0A equals a line feed.
        let passphrase = "correct \u{4e0a} horse";
        let windows = format!("\u{feff}{passphrase}\r\nsecond line\r\n");
        for saved in [
            format!("{passphrase}\n").into_bytes(),
            format!("{passphrase}\r").into_bytes(),
            windows.as_bytes().to_vec(),
            Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes)),
            Vec::from_iter(windows.encode_utf16().flat_map(u16::to_be_bytes)),
        ] {
            let secret = read_passphrase(&saved).current;
            assert_eq!(secret, BASE64.encode(passphrase), "{saved:?}");
        }
    }

    #[test]
    fn an_undecoded_passphrase_still_opens_an_old_backup() {
        assert_eq!(read_passphrase(b"horse\r\n").former, None);
        for line in ["\u{feff}horse", "horse\r"] {
            assert_eq!(read_passphrase(line.as_bytes()).former, Some(BASE64.encode(line)));
        }

        let without_byte_order_mark = read_passphrase(b"h\0o\0");
        assert_eq!(without_byte_order_mark.current, BASE64.encode("h\0o\0"));
        assert!(without_byte_order_mark.has_zero_bytes);
        assert!(!read_passphrase(b"horse").has_zero_bytes);
    }
}
