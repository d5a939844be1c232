//! `netctl ui`: serves the read-only web page of [`crate::ui`], until it is interrupted.
//!
//! A browser needs a token. By default netctl listens on loopback, and prints links that each work once.
//! With `--token-file`, one lasting token is valid, and any address may be used.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use model::{ApiError, Code};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::net::TcpListener;

use crate::{
    CommandResult,
    context::Context,
    output::{self, Format},
    ui::Access,
};

const EXAMPLES: &str = "\
Examples:
  netctl ui
  netctl ui --socket ssh://root@manager1
  netctl ui --listen 198.51.100.1:7780 --token-file /etc/netd/ui-token";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UiArgs {
    /// Address to serve on; port 0 takes a free one. Any address but loopback needs --token-file.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// File with a lasting token, in place of one-time links. The token has 24 to 512 characters, and the file must not
    /// be open to all users. After a change, restart the command, which signs out every tab.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// DNS name that browsers may use, besides localhost and IP addresses; may be repeated. Other names get the status
    /// 421, as a guard against DNS rebinding.
    #[arg(long, value_name = "NAME", value_parser = parse_host_name)]
    host: Vec<String>,
}

pub(crate) async fn run(cx: &Context, args: UiArgs) -> CommandResult {
    let Some(file) = &args.token_file else {
        return serve_with_one_time_links(cx, args).await;
    };

    let access = Access::from_file(file, args.host)?;
    let (listener, url) = listen(args.listen).await?;
    if !args.listen.ip().is_loopback() {
        output::stderr("warning: the token and the page travel unencrypted; use a trusted network or a TLS proxy\n");
    }

    print_url(cx, &url)?;
    // The server never returns.
    match crate::ui::serve(listener, cx.quiet_client(), access).await {}
}

/// Serves the page, and prints a new link whenever a browser has used the last one.
async fn serve_with_one_time_links(cx: &Context, args: UiArgs) -> CommandResult {
    if !args.listen.ip().is_loopback() {
        let message = format!("other hosts can reach {}, so the page needs a token file", args.listen);
        return Err(ApiError::new(Code::Invalid, message, "--token-file /etc/netd/ui-token"));
    }

    // Report a wrong socket or a missing role here, not in the browser.
    cx.client.get::<IgnoredAny>("/v1/healthz").await?;
    let (access, mut tokens) = Access::one_time(args.host)?;
    let (listener, url) = listen(args.listen).await?;
    let mut server = std::pin::pin!(crate::ui::serve(listener, cx.quiet_client(), access));

    output::stderr("Open this link; it works once. Ctrl-C ends the page.\n");
    loop {
        print_url(cx, &format!("{url}#token={}", *tokens.borrow_and_update()))?;
        tokio::select! {
            never = &mut server => match never {},
            _ = tokens.changed() => output::stderr("A browser has used that link. For another tab:\n"),
        }
    }
}

/// Binds `address`, and returns the listener with its URL, which has the actual port.
async fn listen(address: SocketAddr) -> Result<(TcpListener, String), ApiError> {
    let failed = |e| {
        ApiError::new(
            Code::Conflict,
            format!("cannot listen on {address}: {e}"),
            "--listen 127.0.0.1:0",
        )
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let url = format!("http://{}/", listener.local_addr().map_err(failed)?);
    Ok((listener, url))
}

fn print_url(cx: &Context, url: &str) -> CommandResult {
    match cx.out.format {
        Format::Json => output::stdout(&output::json_line(&json!({ "url": url }))?),
        _ => output::stdout(&format!("{url}\n")),
    }
}

fn parse_host_name(text: &str) -> Result<String, &'static str> {
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
        Ok(text.to_owned())
    } else {
        Err("give a name without scheme and port, such as netd.example.com")
    }
}
