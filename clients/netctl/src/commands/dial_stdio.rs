//! `netctl dial-stdio`: the remote end of `--socket ssh://host`.

use model::{ApiError, Code};
use netd_client::Target;
use tokio::{
    io::{AsyncWriteExt, copy, stdin, stdout},
    net::UnixStream,
};

use crate::{Run, context::Context};

pub(crate) async fn run(cx: &Context) -> Run {
    let path = match cx.client.target() {
        Target::Unix(path) => path,
        Target::Ssh(_) => {
            return Err(ApiError::new(
                Code::Invalid,
                "dial-stdio needs a local socket, not ssh://",
                "netctl --socket /run/netd/netd.sock dial-stdio",
            ));
        }
    };
    let failed = |e| {
        ApiError::new(
            Code::Unreachable,
            format!("cannot reach netd on {}: {e}", path.display()),
            "systemctl status netd",
        )
    };
    let stream = UnixStream::connect(path).await.map_err(failed)?;
    let (mut from, mut to) = stream.into_split();
    let up = tokio::spawn(async move {
        // EOF on stdin ends the request; the response may still follow.
        let _ = copy(&mut stdin(), &mut to).await;
        let _ = to.shutdown().await;
    });
    let mut out = stdout();
    let copied = copy(&mut from, &mut out).await;
    up.abort();
    copied.map_err(failed)?;
    out.flush().await.map_err(failed)
}
