//! Lists the cluster's services, then prints each change, also over restarts of netd.
//!
//!     cargo run -p netd-client --example follow_services [SOCKET]

use netd_client::model::ApiError;
use netd_client::model::api::{ServiceInfo, WatchLine};
use netd_client::{Client, DEFAULT_SOCKET, WatchEvent};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), ApiError> {
    let netd = Client::to(std::env::args().nth(1).as_deref().unwrap_or(DEFAULT_SOCKET).parse()?);
    let services = netd.list::<ServiceInfo>("/v1/services").await?;
    for service in services.items {
        println!("{}", service.name);
    }
    let mut watch = netd.watch("/v1/watch/services", WatchLine::<ServiceInfo>::resume);
    if let Some(position) = services.position {
        watch = watch.resume_from(position);
    }
    loop {
        match watch.next().await {
            WatchEvent::Item(line) => println!("{:?} {}", line.kind, line.key.unwrap_or_default()),
            WatchEvent::Down(error) => eprintln!("{error}"),
            WatchEvent::Up => {}
        }
    }
}
