//! The socket on which netd sends requests to this runner.
//!
//! Each connection carries one [`RunnerRequest`] as a line of JSON, and gets a line in response. Some requests,
//! such as exec and transfers, then go on with a stream of their own.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::{
    ApiError, Code, EndpointId,
    api::{DeclaredVolumes, Done, MAX_RUNNER_LINE, RunnerRequest, runner_socket},
    spec::ServiceSpec,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::Semaphore,
    time::{sleep, timeout},
};

use crate::{
    check::TaskChecker, container, data, exec, images, listener_handover, record::RecordStore, reply::reply,
    secret_files::SecretFiles,
};

/// More than netd opens. Further connections wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The HTTPS proxy's bundle is the largest secret. It has up to 250 certificates, and 500 routes with 100 users each.
const MAX_SECRET_BYTES: usize = 64 << 20;

/// Listens beside `netd_socket` until the task is dropped.
pub(crate) async fn serve(netd_socket: PathBuf, checker: TaskChecker, store: RecordStore, secrets: SecretFiles) {
    let path = runner_socket(
        netd_socket.parent().unwrap_or(&netd_socket),
        ServiceSpec::DEFAULT_RUNNER,
    );
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));

    loop {
        let accept_all = async {
            let listener = listen(&path)?;
            while let Ok(permit) = permits.clone().acquire_owned().await {
                let (stream, _) = listener.accept().await?;
                let connection =
                    serve_connection(BufReader::new(stream), checker.clone(), store.clone(), secrets.clone());
                netd_support::sync::spawn(async move {
                    if let Err(e) = connection.await {
                        tracing::debug!("a request of netd ended: {e}");
                    }
                    drop(permit);
                });
            }
            io::Result::Ok(())
        };
        if let Err(e) = accept_all.await {
            tracing::warn!(
                "cannot listen on {}, so netd cannot ask this runner: {e}",
                path.display()
            );
        }
        sleep(LISTEN_RETRY_DELAY).await;
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    }

    // If the previous run's socket cannot be removed, `bind` fails.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn serve_connection(
    mut stream: BufReader<UnixStream>,
    checker: TaskChecker,
    store: RecordStore,
    secrets: SecretFiles,
) -> io::Result<()> {
    let mut line = Vec::new();
    let mut limited = (&mut stream).take(MAX_RUNNER_LINE as u64);
    timeout(REQUEST_TIMEOUT, limited.read_until(b'\n', &mut line)).await??;
    let request = match serde_json::from_slice(&line) {
        Ok(request) => request,
        Err(e) => return reply::<()>(&mut stream, Err(unknown_request(e))).await,
    };

    match request {
        RunnerRequest::Check(task) => reply(&mut stream, Ok(checker.check(*task).await)).await,
        RunnerRequest::Data { search } => {
            let found = data::find(&checker.engine, &checker.processes, store, search).await;
            reply(&mut stream, found).await
        }
        RunnerRequest::FileWaits { task } => {
            let files = data::TaskFiles {
                engine: &checker.engine,
                process_volumes: &checker.processes.volume_folder(),
                task: &task,
            };
            let waits = files.list_waits().await.map_err(|e| {
                let message = format!("netd-run cannot examine the files of {}: {e:#}", task.id);
                ApiError::new(Code::Unavailable, message, "netctl doctor")
            });
            reply(&mut stream, waits).await
        }
        RunnerRequest::DeclaredVolumes { question } => {
            let targets = container::declared_volumes(checker.engine.docker(), &question).await;
            reply(&mut stream, targets.map(|targets| DeclaredVolumes { targets })).await
        }
        RunnerRequest::EngineSettings => {
            reply(&mut stream, container::read_settings(checker.engine.docker()).await).await
        }
        RunnerRequest::Volume {
            name,
            of_docker,
            action,
        } => {
            let volume = data::Volume {
                name,
                is_docker_volume: of_docker,
                volume_folder: checker.processes.volume_folder(),
                engine: checker.engine,
                records: store,
            };
            Box::pin(volume.serve(action, stream)).await
        }
        RunnerRequest::KeepUnnamedVolumes { tasks } => {
            let kept = data::keep::keep_unnamed_volumes(&checker.engine, checker.processes, store, tasks).await;
            reply(&mut stream, kept).await
        }
        RunnerRequest::Images => reply(&mut stream, images::list(&checker.engine).await).await,
        RunnerRequest::SendImage { name } => Box::pin(images::send(&checker.engine, &name, stream)).await,
        RunnerRequest::ReceiveImage { name } => Box::pin(images::receive(&checker.engine, &name, stream)).await,
        RunnerRequest::RewriteSecret { task, path, bytes } => {
            rewrite_secret(stream, &secrets, &task, &path, bytes).await
        }
        RunnerRequest::HandOverListeners { task } => listener_handover::serve(stream, &store, &task).await,
        RunnerRequest::Exec { task, exec } => match exec::start(&store, checker.engine.docker(), &task, exec).await {
            Ok(session) => {
                let replied = reply(&mut stream, Ok(Done {})).await;
                // If the client is gone already, this ends the command.
                session.serve(stream).await;
                replied
            }
            Err(e) => reply::<Done>(&mut stream, Err(e)).await,
        },
    }
}

/// Acknowledges the request, reads `length` bytes, and writes them to the task's secret at `path`.
async fn rewrite_secret(
    mut stream: BufReader<UnixStream>,
    secrets: &SecretFiles,
    task: &EndpointId,
    path: &str,
    length: usize,
) -> io::Result<()> {
    reply(&mut stream, Ok(Done {})).await?;
    if length > MAX_SECRET_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let mut content = vec![0; length];
    timeout(REQUEST_TIMEOUT, stream.read_exact(&mut content)).await??;

    let result = secrets
        .rewrite(task, path, &content)
        .map(|()| Done {})
        .map_err(|e| ApiError::new(Code::Unavailable, format!("cannot write {path} of {task}: {e}"), ""));
    reply(&mut stream, result).await
}

fn unknown_request(why: impl std::fmt::Display) -> ApiError {
    let message = format!("netd-run does not understand the request: {why}");
    ApiError::new(Code::Unsupported, message, "upgrade netd-run on that node")
}
