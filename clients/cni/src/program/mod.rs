//! Runs one call of the plug-in: reads its input, asks netd, and prints the result or the error as JSON.
//!
//! The program speaks CNI if `CNI_COMMAND` is set, and netavark's protocol otherwise.

mod daemon;
mod host_interface;

use std::{
    env,
    io::{self, Read, Write},
    process::ExitCode,
};

use crate::{
    cni::{self, Call, ErrorCode, Failure},
    input::parse_json,
    netavark::{self, Container, Network},
};
use clap::Parser;
use model::{ApiError, Code, Name, hint};
use serde_json::{Value, json};

use self::daemon::{Daemon, with_retries};

/// Large enough to map all 65,535 ports of both protocols.
const MAX_INPUT_BYTES: u64 = 16 << 20;

/// Connects the containers of Podman, containerd and Nomad to netd's networks
///
/// The runtime starts this program. With CNI_COMMAND set, it speaks CNI 0.3 to 1.1. The commands are those of netavark.
/// See /usr/share/doc/netd/docs/reference/cni.md.
#[derive(Parser)]
#[command(name = "netd-cni", version)]
enum Cli {
    /// Check and complete a network's configuration
    Create,
    /// Attach a container
    Setup {
        /// Path of its network namespace
        netns: String,
    },
    /// Detach a container
    Teardown {
        /// Path of its network namespace, which may be gone
        netns: Option<String>,
    },
    /// Print the versions of the plug-in and of its protocol
    Info,
}

/// Runs the program with the arguments and the environment of this process.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> ExitCode {
    let response = if env::var_os("CNI_COMMAND").is_some_and(|command| !command.is_empty()) {
        let input = read_input();
        let config = input.clone().unwrap_or_default();
        serve_cni(input).await.map_err(|failure| failure.to_json(&config))
    } else if env::args_os().len() == 1 {
        // Nomad runs each plug-in like this, and takes the first word that is a version.
        let version = env!("CARGO_PKG_VERSION");
        let protocols = cni::VERSIONS.join(", ");
        let _ = writeln!(
            io::stderr(),
            "CNI netd-cni plugin v{version}\nCNI protocol versions supported: {protocols}"
        );
        Ok(Value::Null)
    } else {
        netd_support::startup::man::write_if_requested::<Cli>("8");
        serve_netavark(Cli::parse())
            .await
            .map_err(|error| json!({"error": hint::inline(&error.message, &error.hint)}))
    };

    // Both protocols expect errors on standard output too.
    let (Ok(output) | Err(output)) = &response;
    let printed = output.is_null() || writeln!(io::stdout(), "{output}").is_ok();
    if printed && response.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn read_input() -> Result<Value, ApiError> {
    let mut bytes = Vec::new();
    let read = io::stdin().take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes);
    read.map_err(|error| ApiError::new(Code::Invalid, format!("cannot read standard input: {error}"), ""))?;
    if bytes.len() as u64 > MAX_INPUT_BYTES {
        let message = format!("the configuration has more than {} MiB", MAX_INPUT_BYTES >> 20);
        return Err(ApiError::new(Code::Invalid, message, "fewer port mappings"));
    }
    parse_json(if bytes.trim_ascii().is_empty() { b"{}" } else { &bytes })
}

/// Executes a CNI call. A null result means that nothing is printed.
async fn serve_cni(input: Result<Value, ApiError>) -> Result<Value, Failure> {
    let config = input.map_err(|error| Failure(ErrorCode::Undecodable, error))?;
    let environment = env::vars_os().map(|(key, value)| (key.display().to_string(), value.display().to_string()));
    let netd = Daemon::at(config["socket"].as_str());

    match cni::parse(&environment.collect(), &config)? {
        Call::Version => {
            return Ok(json!({"cniVersion": cni::version_of(&config), "supportedVersions": cni::VERSIONS}));
        }
        Call::Add(id, request) => {
            let view = netd.attach(&id, &request).await?;
            return Ok(cni::result(&config, &view, host_interface::find(&id)));
        }
        Call::Del(id) => netd.detach(&id).await?,
        Call::Check(id) => cni::check(&config, &netd.attachment(&id).await?)?,
        Call::Gc {
            owner,
            valid: Some(valid),
        } => netd.detach_others(&owner, &valid).await?,
        Call::Gc { valid: None, .. } => {}
        Call::Status(network) => check_ready(&netd, &network).await?,
    }
    Ok(Value::Null)
}

/// Implements STATUS: fails unless the network exists and has a free address.
async fn check_ready(netd: &Daemon, name: &Name) -> Result<(), Failure> {
    let network = netd.network(name).await.map_err(|error| match error.code {
        // Running containers resolve no foreign names meanwhile.
        Code::Unreachable => Failure(ErrorCode::Limited, error),
        _ => Failure(ErrorCode::NotAvailable, error),
    })?;

    if network
        .addresses
        .is_some_and(|addresses| addresses.used >= addresses.capacity)
    {
        let full = ApiError::new(
            Code::Conflict,
            format!("network {name} has no free address"),
            format!("netctl network inspect {name}"),
        );
        return Err(Failure(ErrorCode::NotAvailable, full));
    }
    Ok(())
}

async fn serve_netavark(command: Cli) -> Result<Value, ApiError> {
    match command {
        Cli::Info => Ok(json!({"version": env!("CARGO_PKG_VERSION"), "api_version": netavark::API_VERSION})),
        Cli::Create => {
            let input = read_input()?;
            let network = Network::parse(&input)?;
            let netd = Daemon::at(network.socket());
            let name = network.name_in_netd()?;
            let view = with_retries(|| netd.network(&name)).await?;
            netavark::created(input, &view.name, &view.network)
        }
        Cli::Setup { netns } => {
            let container = Container::parse(&read_input()?)?;
            let netd = Daemon::at(container.network.socket());
            let view = netd.attach(&container.endpoint()?, &container.request(&netns)?).await?;
            Ok(netavark::status(&view))
        }
        Cli::Teardown { .. } => {
            let container = Container::parse(&read_input()?)?;
            Daemon::at(container.network.socket())
                .detach(&container.endpoint()?)
                .await?;
            Ok(Value::Null)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn generated_reference_is_current() {
        let text = manual_blocks::describe_program(super::Cli::command());
        manual_blocks::check("commands.md", "netd-cni", &text);
    }
}
