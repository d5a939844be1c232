//! Connects a stream that has reached its destination node to a program on that node.
//!
//! A program offers itself by listening on `streams/NAME.sock` in netd's run directory.

use model::{ApiError, Code, Name, api::CallerRole};
use netd_agent::runner_socket;
use netd_lifecycle::ClusterMember;
use serde_json::json;
use tokio::{io::AsyncWriteExt, net::UnixStream};

use super::StreamRequest;

/// Connects to the program `name`, and sends it one line of JSON that identifies the caller.
pub(super) async fn connect(
    member: &ClusterMember,
    name: &Name,
    request: &StreamRequest,
) -> Result<UnixStream, ApiError> {
    // Where netd-run starts tasks, the role `operate` already amounts to root. On any other node, a stream must
    // not give that role such power.
    if !request.caller.may(CallerRole::Administer) && runner_socket::connect(&member.config, None).await.is_err() {
        let message = format!(
            "{} runs no netd-run, so this stream needs the role administer",
            member.hostname
        );
        return Err(ApiError::new(Code::Forbidden, message, "the same as root on a manager").because("role"));
    }

    let path = member.config.node.run_dir.join(format!("streams/{name}.sock"));
    let mut caller = json!(request.caller);
    caller["node"] = json!(request.from);

    let connect = async {
        let mut stream = UnixStream::connect(&path).await?;
        stream.write_all(format!("{caller}\n").as_bytes()).await?;
        std::io::Result::Ok(stream)
    };
    connect.await.map_err(|e| {
        let message = format!("no program listens on {} of {}: {e}", path.display(), member.hostname);
        ApiError::new(Code::Unavailable, message, "start it on that node").because("no_socket")
    })
}
