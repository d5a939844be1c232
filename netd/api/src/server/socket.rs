//! Binds the API's Unix socket and serves its connections.
//!
//! The peer credentials of a connection determine the caller's role. Each role has its own limit of
//! connections.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    os::{fd::AsFd, unix::fs::PermissionsExt},
    path::Path,
    time::{Duration, Instant},
};

use axum::Router;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use model::api::CallerRole;
use netd_peer::{Caller, user_name};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::{UnixListener, UnixStream},
};
use tower::ServiceExt;

use crate::pipeline::limits::{Admission, Pool};

/// How long a connection lasts that was accepted only to be refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time for a request's head to arrive.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client may go on sending after its last answer.
const LINGER: Duration = Duration::from_secs(1);

/// How long a killed daemon may keep its socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Binds the socket, replacing a stale socket file. Fails if another daemon answers on it.
///
/// A file has only one group, so with `for_groups` every user may connect, and [`serve`] tells them apart.
pub async fn listen(path: &Path, for_groups: bool) -> std::io::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }

    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match UnixStream::connect(path).await {
            Err(e) if e.kind() == ErrorKind::NotFound => break,
            Err(e) if e.kind() == ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
                break;
            }
            // A killed daemon keeps its socket until its last thread leaves the kernel. If it closes the socket just
            // now, the connection is reset.
            _ if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(50)).await,
            Ok(_) => {
                return Err(std::io::Error::other(format!(
                    "another netd answers on {}; hint: use another node.run_dir for a second one: systemctl status netd",
                    path.display()
                )));
            }
            Err(e) => return Err(e),
        }
    }

    let listener = UnixListener::bind(path)?;
    let mode = if for_groups { 0o666 } else { 0o600 };
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Serves until the task is dropped. `roles` has the role of each gid.
pub async fn serve(listener: UnixListener, router: Router, roles: BTreeMap<u32, CallerRole>) {
    let mut pools = BTreeMap::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(e) => {
                // For example, out of descriptors. A later accept may succeed.
                tracing::warn!("the socket cannot accept: {e}");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        let mut caller = Caller::on_socket(&stream, &roles).unwrap_or_else(|e| {
            tracing::warn!("cannot read the credentials of a caller, who therefore has no role: {e}");
            Caller::default()
        });
        let pool = pools.entry((caller.is_root(), caller.role));
        let Some((admission, permit)) = pool.or_insert_with(|| Pool::for_caller(&caller)).admit() else {
            continue;
        };

        let router = router.clone();
        netd_support::sync::spawn(async move {
            caller.user = user_name(caller.uid).await;
            serve_connection(stream, router, caller, admission).await;
            drop(permit);
        });
    }
}

/// Serves HTTP/1.1 on one connection, and attaches `caller` and `admission` to each of its requests.
async fn serve_connection(stream: UnixStream, router: Router, caller: Caller, admission: Admission) {
    let refused = matches!(admission, Admission::Refused);
    let service = router.map_request(move |mut req: hyper::Request<hyper::body::Incoming>| {
        req.extensions_mut().insert(caller.clone());
        req.extensions_mut().insert(admission.clone());
        req
    });

    let mut client_closed = std::pin::pin!(peer_gone(&stream));
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .keep_alive(!refused)
        // A client may shut down its write side before the response: `printf ... | socat`.
        .half_close(true)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
        .with_upgrades();

    tokio::select! {
        served = served => match served {
            // `client_closed` holds the socket open. A refusal may precede its request's body, whose sender would
            // else see a broken pipe instead of the answer.
            Ok(()) if !refused => drop(tokio::time::timeout(LINGER, client_closed).await),
            Ok(()) => {}
            Err(e) => tracing::debug!("a connection on the socket ended: {e}"),
        },
        () = &mut client_closed => {}
        () = tokio::time::sleep(REFUSAL_TIMEOUT), if refused => {}
    }
}

/// Completes when the client closes its socket. With half-close enabled, hyper misses that during a request, so a watch
/// would hold its connection slot until the next change.
#[expect(
    deprecated,
    reason = "its replacement is unsafe and requires what OwnedFd already guarantees: the descriptor stays open"
)]
fn peer_gone(stream: &UnixStream) -> impl Future<Output = ()> + use<> {
    // Nobody sends urgent data on a Unix socket, so this interest reports only EPOLLHUP: both directions closed.
    let duplicate = stream.as_fd().try_clone_to_owned();
    let polled = duplicate.and_then(|fd| AsyncFd::with_interest(fd, Interest::PRIORITY));
    async move {
        match polled {
            Ok(fd) => drop(fd.ready(Interest::PRIORITY).await),
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        sync::Semaphore,
    };

    use super::*;

    /// Serves one slow route and one that never answers. The semaphore tracks the running handlers.
    async fn served() -> (std::path::PathBuf, Arc<Semaphore>) {
        static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        let next = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("netd-serve-{}-{next}", std::process::id()));
        let running = Arc::new(Semaphore::new(0));
        let count = running.clone();
        let slow = || async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            "answer"
        };
        let never = move || {
            let count = count.clone();
            async move {
                struct Ends(Arc<Semaphore>);
                impl Drop for Ends {
                    fn drop(&mut self) {
                        self.0.add_permits(1);
                    }
                }
                let _ends = Ends(count);
                std::future::pending::<()>().await
            }
        };
        let router = Router::new()
            .route("/slow", axum::routing::get(slow))
            .route("/never", axum::routing::get(never));
        let listener = listen(&path, false).await.unwrap();
        tokio::spawn(serve(listener, router, BTreeMap::new()));
        (path, running)
    }

    #[tokio::test]
    async fn a_client_that_ends_its_side_is_answered() {
        let (path, _) = served().await;
        let mut client = UnixStream::connect(&path).await.unwrap();
        client
            .write_all(b"GET /slow HTTP/1.1\r\nHost: netd\r\n\r\n")
            .await
            .unwrap();
        client.shutdown().await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(answer.ends_with("answer"), "{answer:?}");
    }

    #[tokio::test]
    async fn a_body_may_follow_its_refusal() {
        let (path, _) = served().await;
        let mut client = UnixStream::connect(&path).await.unwrap();
        std::fs::remove_file(&path).unwrap();
        client
            .write_all(b"PUT /slow HTTP/1.1\r\nHost: netd\r\nContent-Length: 2\r\n\r\n")
            .await
            .unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 405"), "{answer:?}");
        client.write_all(b"{}").await.unwrap();
    }

    #[tokio::test]
    async fn a_client_that_is_gone_keeps_no_place() {
        let (path, ended) = served().await;
        let mut client = UnixStream::connect(&path).await.unwrap();
        client
            .write_all(b"GET /never HTTP/1.1\r\nHost: netd\r\n\r\n")
            .await
            .unwrap();
        // The client disconnects while its request is being handled.
        tokio::time::sleep(Duration::from_millis(50)).await;
        drop(client);
        let ended = tokio::time::timeout(Duration::from_secs(5), ended.acquire()).await;
        std::fs::remove_file(&path).unwrap();
        ended.expect("the handler went on").unwrap().forget();
    }

    #[tokio::test]
    async fn the_socket_of_a_dying_daemon_is_taken_over_whenever_it_lets_go() {
        let dir = std::env::temp_dir().join(format!("netd-listen-{}", std::process::id()));
        let path = dir.join("netd.sock");
        std::fs::create_dir_all(&dir).unwrap();
        for n in 0..40 {
            let _ = std::fs::remove_file(&path);
            let dying = std::os::unix::net::UnixListener::bind(&path).unwrap();
            // Close before, during or after the probe.
            let end = std::thread::spawn(move || {
                let until = Instant::now() + Duration::from_micros(n * 5);
                while Instant::now() < until {}
                drop(dying);
            });
            let taken = listen(&path, false).await;
            end.join().unwrap();
            assert!(taken.is_ok(), "after {} us: {taken:?}", n * 5);
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
