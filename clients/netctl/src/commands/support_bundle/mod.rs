//! `netctl support-bundle`: packs this node's state and logs into one archive for a bug report.
//!
//! `sources` collects the parts, and `redact` removes secrets from them before anything is written.

pub(crate) mod redact;
mod sources;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use clap::Args;
use flate2::{Compression, write::GzEncoder};
use model::{ApiError, Code};
use netd_util::{clock::unix_ms, shell::Word};

use crate::{CommandResult, context::Context, output, progress::Progress, timestamps};

/// Lists the parts that could not be read, with the reasons.
const MISSING: &str = "missing.txt";

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  netctl support-bundle\n  netctl support-bundle /tmp/n2.tar.gz\n\n\
    The archive has no keys, tokens, secrets, configs or output of tasks. It hides the values of\n\
    environment variables, arguments and labels. It does show names and addresses."
)]
pub(crate) struct BundleArgs {
    /// File to create; default: netd-support-TIME.tar.gz.
    file: Option<PathBuf>,
}

pub(crate) async fn run(cx: &Context, args: BundleArgs) -> CommandResult {
    let now = unix_ms();
    let time: String = timestamps::rfc3339(now)
        .replace(['-', ':'], "")
        .chars()
        .take("YYYYMMDDThhmmss".len())
        .collect();
    let directory = format!("netd-support-{time}");
    let path = args.file.unwrap_or_else(|| format!("{directory}.tar.gz").into());
    let name = path.display().to_string();
    let write_error = |e: io::Error| {
        let hint = format!("netctl support-bundle /var/tmp/{}.tar.gz", Word(&directory));
        ApiError::new(Code::Conflict, format!("cannot write {name}: {e}"), hint)
    };
    if path.exists() {
        return Err(write_error(io::Error::other("it exists already")));
    }

    let mut files = BTreeMap::new();
    let mut missing = Vec::new();
    for (part, content) in sources::read_all(&cx.client, &mut Progress::new(cx.out)).await {
        match content {
            Ok(text) => drop(files.insert(part, text)),
            Err(why) => missing.push(format!("{part}: {why}\n")),
        }
    }
    let parts: Vec<&str> = files.keys().copied().collect();
    files.insert(MISSING, missing.concat());
    redact::redact_files(&mut files);

    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    if let Err(e) = write_archive(file.map_err(write_error)?, &directory, now / 1000, &files) {
        // The first error is the one to report.
        let _ = fs::remove_file(&path);
        return Err(write_error(e));
    }

    let mut sentence = format!("{name} has {}", output::counted(parts.len() as u64, "part"));
    if !missing.is_empty() {
        sentence += &format!("; its {MISSING} names {} that could not be read", missing.len());
    }
    sentence += "\nit shows names and addresses: read it before you pass it on";
    cx.out
        .print_result(&sentence, &name, &serde_json::json!({ "file": name, "parts": parts }))
}

fn write_archive(file: File, directory: &str, time: u64, files: &BTreeMap<&str, String>) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(time);
        archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}
