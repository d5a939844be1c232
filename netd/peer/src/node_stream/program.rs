//! The last step of a stream to a program's socket.

use model::{ApiError, Code, Name, api::CallerRole};
use netd_agent::runner_socket;
use netd_lifecycle::ClusterMember;
use serde_json::json;
use tokio::{io::AsyncWriteExt, net::UnixStream};

use super::StreamRequest;

/// Connects, and names the caller in a first line of JSON.
pub(super) async fn connect(c: &ClusterMember, name: &Name, request: &StreamRequest) -> Result<UnixStream, ApiError> {
    // Only netd-run makes `operate` equal to root on this node.
    if !request.caller.may(CallerRole::Administer) && runner_socket::connect(&c.config, None).await.is_err() {
        let message = format!(
            "{} runs no netd-run, so this stream needs the role administer",
            c.hostname
        );
        return Err(ApiError::new(Code::Forbidden, message, "the same as root on a manager").because("role"));
    }
    let path = c.config.node.run_dir.join(format!("streams/{name}.sock"));
    let mut caller = json!(request.caller);
    caller["node"] = json!(request.from);
    let connect = async {
        let mut stream = UnixStream::connect(&path).await?;
        stream.write_all(format!("{caller}\n").as_bytes()).await?;
        std::io::Result::Ok(stream)
    };
    connect.await.map_err(|e| {
        let message = format!("no program listens on {} of {}: {e}", path.display(), c.hostname);
        ApiError::new(Code::Unavailable, message, "start it on that node").because("no_socket")
    })
}
