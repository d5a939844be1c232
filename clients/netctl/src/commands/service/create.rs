//! `netctl service create`: builds a spec from the flags, stores it, and waits until its tasks are stable.
//!
//! A service without an image or command has no tasks. Its backends are then endpoints that someone else
//! attaches.

use clap::Args;
use model::{ApiError, Code, Name, PortSpec, ServiceSpec, api::Preview};
use netd_util::shell::quote_words;

use super::{dry_run, flags::SpecFlags, publish, push_flags::PushFlags, registry::RegistryFlags, wait_and_report};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    output::stderr,
    shell_words,
};

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Service name; must be a DNS label. Tasks find the service by this name.
    name: Name,
    #[command(flatten)]
    flags: SpecFlags,
    #[command(flatten)]
    registry: RegistryFlags,
    #[command(flatten)]
    push: PushFlags,
    /// Show where the tasks would run, without creating the service.
    #[arg(long, help_heading = "Previewing and waiting")]
    dry_run: bool,
    #[command(flatten, next_help_heading = "Previewing and waiting")]
    wait: WaitArgs,
    /// Command and arguments that each task runs; default: the image's. Without either, attach endpoints manually or
    /// from an orchestrator.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Applies the command and the flags to the default spec.
pub(crate) fn build_spec(args: &Create) -> Result<ServiceSpec, ApiError> {
    let mut spec = ServiceSpec {
        command: args.command.clone(),
        ..ServiceSpec::default()
    };
    args.flags.apply(&mut spec)?;
    Ok(spec)
}

/// The error for tasks requested without a command. The user may have typed the program in place of the name.
fn no_command_error(name: &Name, typed: &[String]) -> ApiError {
    let mut words: Vec<String> = typed.iter().filter(|word| *word != "--").cloned().collect();
    words.extend(["--".to_owned(), name.to_string()]);
    ApiError::new(
        Code::Invalid,
        format!("no command was given for the tasks of service {name}; put it after --"),
        format!(
            "netctl {}\nleave --replicas out if endpoints are attached by hand or by an orchestrator",
            quote_words(&words)
        ),
    )
}

/// The note shown for a service without a command.
fn no_command_note(name: &Name) -> String {
    format!(
        "{name} has no command, so netd starts no tasks; attach endpoints with netctl endpoint add --pid PID --network NETWORK --service {name}, or set \
         a command: netctl service update {name} -- COMMAND\n"
    )
}

pub(super) async fn run(cx: &Context, args: Create) -> CommandResult {
    let mut spec = build_spec(&args)?;
    // The leader applies these labels too, but the notes and waits below must see their effect.
    netd_deployments::guards::labels::apply_narrowing_labels(&mut spec, &ServiceSpec::default())?;
    args.push.apply(cx, &args.name, &mut spec, args.dry_run).await?;
    if !spec.has_tasks() && args.flags.asks_for_tasks() {
        return Err(no_command_error(&args.name, &shell_words::typed_arguments()));
    }

    let protection_notes = super::guard_notes::notes_for_change(&ServiceSpec::default(), &spec);
    for note in args.flags.warnings().iter().chain(&protection_notes) {
        stderr(&format!("note: {note}\n"));
    }
    crate::commands::collisions::warn_of_fixed_addresses(cx, &spec).await;
    if args.dry_run {
        dry_run::check_secrets_of_routes(cx, &ServiceSpec::default(), &spec).await?;
        return dry_run::print_preview(cx, &args.name, &Preview::Spec(Box::new(spec))).await;
    }

    args.registry.store_credentials(cx, &mut spec).await?;
    let path = format!("/v1/services/{}{}", args.name, args.registry.query());
    // The header makes the request fail if the service exists.
    let answer = cx.client.with_header("if-none-match", "*").put(&path, &spec).await?;
    let changed = super::guard_changes::print_warnings(answer);

    args.registry.compare_image(cx, &args.name, &spec).await;
    let automatic_ports = if spec.publish.iter().any(PortSpec::is_auto) {
        publish::describe_automatic_ports(cx, &args.name).await?
    } else {
        String::new()
    };
    if !spec.has_tasks() {
        stderr(&format!("note: {}", no_command_note(&args.name)));
    }
    let sentence = format!("service {} created{automatic_ports}", args.name);
    crate::commands::datapath::warn_of_bypassed_rules(cx, std::slice::from_ref(&args.name)).await;
    super::udp_replies::warn_of_lost_replies(cx, &args.name).await;
    crate::wait::until_service_guarded(cx, &args.wait, changed.revision, &args.name).await?;
    wait_and_report(
        cx,
        &args.wait,
        &args.name,
        &changed,
        &sentence,
        crate::wait::Required::All,
    )
    .await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        create: Create,
    }

    fn parse(text: &str) -> Result<ServiceSpec, String> {
        let line = Line::try_parse_from(["x"].into_iter().chain(text.split_whitespace())).map_err(|e| e.to_string())?;
        build_spec(&line.create).map_err(|e| e.to_string())
    }

    #[test]
    fn a_full_line() {
        let s = parse(
            "web --network app --network db --replicas 3 --publish 80:8080 --publish 53/udp --env A=1 --env B=x=y --stop-grace 2s --drain-timeout 1500ms -- srv --port 8080",
        )
        .unwrap();
        assert_eq!(s.networks.len(), 2);
        assert_eq!(s.replicas, 3);
        assert_eq!(s.command, ["srv", "--port", "8080"]);
        assert_eq!(s.env["B"], "x=y");
        assert_eq!(s.publish[1].to_string(), "53/udp");
        assert_eq!((s.stop_grace_ms, s.drain_timeout_ms), (2000, 1500));
    }

    #[test]
    fn ports_in_all_their_forms() {
        let s = parse(
            "web --publish published=80,target=8080,protocol=tcp,mode=host --publish [2001:db8::1]:80 --publish auto:9 --endpoint-mode dnsrr --lb wlc",
        )
        .unwrap();
        let ports: Vec<String> = s.publish.iter().map(PortSpec::to_string).collect();
        assert_eq!(ports, ["80:8080/tcp,mode=host", "[2001:db8::1]:80/tcp", "auto:9/tcp"]);
        assert_eq!(s.endpoint_mode, model::spec::EndpointMode::Dnsrr);
        assert_eq!(s.lb, model::spec::Lb::Wlc);
    }

    #[test]
    fn what_becomes_of_traffic() {
        let s = parse("web --source-ip masquerade --allow-from 192.0.2.0/24,2001:db8::/32 --allow-from 198.51.100.7 --idle-timeout tcp=15m,tcp-fin=30s --idle-timeout udp=10s").unwrap();
        assert_eq!(s.source_ip, model::spec::SourceIp::Masquerade);
        let from: Vec<String> = s.allow_from.iter().map(|n| n.to_string()).collect();
        assert_eq!(from, ["192.0.2.0/24", "198.51.100.7/32", "2001:db8::/32"]);
        let t = s.timeouts;
        assert_eq!((t.tcp_s, t.tcp_fin_s, t.udp_s), (Some(900), Some(30), Some(10)));
    }

    #[test]
    fn names_before_tasks_are_ready() {
        for (line, early) in [
            ("es --names-before-ready --replicas 3", true),
            ("es --names-before-ready -- es", true),
            ("es --names-before-ready=false", false),
        ] {
            assert_eq!(parse(line).unwrap().names_before_ready, early, "{line}");
        }
    }

    #[test]
    fn defaults_are_the_models() {
        assert_eq!(parse("web").unwrap(), ServiceSpec::default());
    }

    #[test]
    fn tasks_need_a_command() {
        let typed: Vec<String> = ["service", "create", "--replicas", "3", "-p", "8080:80", "nginx"]
            .map(str::to_owned)
            .to_vec();
        let hint = no_command_error(&"nginx".parse().unwrap(), &typed).hint;
        let command = hint.lines().next().unwrap();
        assert_eq!(command, "netctl service create --replicas 3 -p 8080:80 nginx -- nginx");
        let asks = |text: &str| {
            let line = Line::try_parse_from(["x"].into_iter().chain(text.split_whitespace())).unwrap();
            line.create.flags.asks_for_tasks()
        };
        assert!(asks("web --replicas 3") && asks("web --global"));
        assert!(!asks("web") && !asks("web --replicas 0") && !asks("web -p 80"));
    }

    #[test]
    fn values_that_surprise_are_told() {
        let surprises = |size| {
            let line = Line::try_parse_from(["x", "web", "--reserve-memory", size]).unwrap();
            line.create.flags.warnings()
        };
        assert!(surprises("512")[0].contains("512 bytes"));
        assert!(surprises("512M").is_empty() && surprises("0").is_empty());
    }

    #[test]
    fn slips_are_told() {
        for (line, word) in [
            ("we.b", "hyphens"),
            ("web --publish 0", "65535"),
            ("web --publish 80/dccp", "tcp nor udp nor sctp"),
            ("web --env A", "NAME=VALUE"),
            ("web --env A=1 --env A=2", "twice"),
            ("web --replicas 1000001", "1000001"),
            ("web --stop-grace soon", "not a time"),
            ("web srv", "unexpected argument"),
            ("web --source-ip direct", "reverse path"),
            ("web --source-ip snat", "neither preserve nor masquerade"),
            ("web --allow-from 192.0.2.1/24", "192.0.2.0/24"),
            ("web --allow-from here", "neither a network nor an address"),
            ("web --allow-from all --allow-from ::/0", "cannot be combined"),
            ("web --idle-timeout 15m", "KIND=TIME"),
            ("web --idle-timeout sctp=15m", "tcp-fin"),
            ("web --idle-timeout udp=500ms", "whole seconds"),
            ("web --idle-timeout tcp=0s", "between 1 s"),
            ("web --idle-timeout tcp=1m,tcp=2m", "twice"),
        ] {
            let e = parse(line).unwrap_err();
            assert!(e.contains(word), "{line}: {e}");
        }
    }
}
