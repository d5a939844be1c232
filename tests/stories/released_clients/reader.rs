//! A user's program that prints netd's answers as the types of its release decode them.
//!
//! It is no module of the stories. xtask appends a release's `routes!`, and compiles it with that release's client.

use std::process::ExitCode;

use netd_client::model::ApiError;
#[allow(unused_imports, reason = "release 0.2 has no answer in this module")]
use netd_client::model::api::worker_access::*;
use netd_client::model::api::*;
use netd_client::{Client, DEFAULT_SOCKET, WatchEvent};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

type Outcome = Result<(), ApiError>;

struct Request<'a> {
    client: Client,
    path: &'a str,
    /// Whether a watch continues after its snapshot.
    follow: bool,
}

/// Defines the routes of a release. `private_model` names the crate of the answers that its `netd-model` lacks.
macro_rules! routes {
    ($(private_model: $private_model:ident;)? $($route:literal => $function:expr,)+) => {
        const ROUTES: &[&str] = &[$($route),+];

        async fn read(route: &str, request: Request<'_>) -> Outcome {
            $(use $private_model::api::*;)?
            {
                // Where both crates have a type, this inner import wins, since users' programs have only that one.
                use netd_client::model::api::*;
                match route {
                    $($route => $function(request).await,)+
                    _ => panic!("this release has no route {route}"),
                }
            }
        }
    };
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    if let Err(error) = runtime.expect("starting tokio").block_on(run(&arguments)) {
        eprintln!("{:?}: {}", error.code, error.message);
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run(arguments: &[&str]) -> Outcome {
    match *arguments {
        ["routes"] => {
            println!("{}", ROUTES.join("\n"));
            Ok(())
        }
        [verb @ ("read" | "follow"), route, path] => {
            let request = Request {
                client: Client::new(DEFAULT_SOCKET),
                path,
                follow: verb == "follow",
            };
            read(route, request).await
        }
        ["label", service, value] => label(&Client::new(DEFAULT_SOCKET), service, value).await,
        _ => panic!("usage: routes | read ROUTE PATH | follow ROUTE PATH | label SERVICE VALUE"),
    }
}

fn print(answer: impl Serialize) -> Value {
    let value = json!(answer);
    println!("{value}");
    value
}

async fn get<T: DeserializeOwned + Serialize>(request: Request<'_>) -> Outcome {
    print(request.client.get::<T>(request.path).await?);
    Ok(())
}

async fn post<T: DeserializeOwned + Serialize>(request: Request<'_>) -> Outcome {
    let body = if request.path.ends_with("/preview") {
        json!({"replicas": 1})
    } else {
        json!({})
    };
    print(request.client.post::<T>(request.path, &body).await?);
    Ok(())
}

async fn watch<T: DeserializeOwned + Serialize>(request: Request<'_>) -> Outcome {
    let mut watch = request.client.watch::<T>(request.path, |_| None);
    loop {
        match watch.next().await {
            WatchEvent::Up => {}
            WatchEvent::Down(error) => return Err(error),
            WatchEvent::Item(line) => {
                // The lines of `/v1/watch` have no type, and the first is the whole snapshot.
                let ends_snapshot = print(line).get("type").is_none_or(|kind| kind == "synced");
                if ends_snapshot && !request.follow {
                    return Ok(());
                }
            }
        }
    }
}

async fn watch_resource(request: Request<'_>) -> Outcome {
    match request.path.rsplit_once("resource=") {
        Some((_, "nodes")) => watch::<NodesUpdate>(request).await,
        Some((_, "endpoints")) => watch::<EndpointsUpdate>(request).await,
        _ => watch::<Assignments>(request).await,
    }
}

/// Sets the label `writer` by replacing the whole specification.
async fn label(client: &Client, service: &str, value: &str) -> Outcome {
    let path = format!("/v1/services/{service}");
    let view: ServiceView = client.get(&path).await?;
    let mut spec = view.service.spec.clone();
    spec.labels.insert("writer".to_owned(), value.to_owned());
    let replace = Replace::new(&view.service, spec);
    print(client.post::<ChangeAnswer>(&format!("{path}/update"), &replace).await?);
    Ok(())
}
