//! `netctl service publish` and `unpublish`.
//!
//! The last argument is a single port, a range of ports, or `https://NAME`. A single port has routes of its
//! own in the API, a range is sent as an update of the service, and [`https_routes`] handles names.

use std::{collections::BTreeSet, net::IpAddr};

use clap::Args;
use model::{
    ApiError, Code, Device, Name, PortRange, PortSpec, Proto, PublishAddress, PublishMode,
    api::{NodeView, Publish, PublishAnswer, ServiceView},
    spec::PortList,
};
use netd_util::shell::{Word, quote_words};

use super::{https_routes, list_flags::PortChange, route_flags::RouteFlags, update};
use crate::{
    CommandResult,
    context::{Context, WaitArgs},
    progress::Progress,
    shell_words,
    wait::{self, ServiceProgress},
};

#[derive(Debug, Args)]
pub(crate) struct Ports {
    /// Service name; may be omitted if only one service fits the port.
    service: Option<String>,
    /// Port, e.g. 80, 80:8080 (node port:task port), 53/udp, auto:80 (a free port in 30000-32767), 192.0.2.1:80,
    /// 10000-30000/udp, eth0:80 or published=80,target=8080,mode=host. Or https://NAME[/PATH][=PORT], for a public name
    /// with a certificate.
    port: Option<String>,
    /// Where the port is open: on every node, balanced over all tasks (ingress), or only on nodes with a task, reaching
    /// that task (host).
    #[arg(long, value_name = "ingress|host")]
    mode: Option<PublishMode>,
    /// Publish only on this node address; the port stays free on other addresses.
    #[arg(long, value_name = "IP", conflicts_with = "interface")]
    address: Option<IpAddr>,
    /// Publish only on the addresses of this network interface.
    #[arg(long, value_name = "NAME")]
    interface: Option<Device>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// The arguments of `publish`, which has the options of routes too.
#[derive(Debug, Args)]
pub(crate) struct PublishArgs {
    #[command(flatten)]
    ports: Ports,
    #[command(flatten)]
    route: RouteFlags,
}

impl Ports {
    /// Returns the port or URL. If the service is omitted, clap puts this argument into the field `service`.
    fn port_argument(&self) -> Option<&str> {
        self.port.as_deref().or(self.service.as_deref())
    }

    /// Returns the service's name, if there are two arguments.
    fn service_argument(&self) -> Option<&str> {
        self.port.as_ref().and(self.service.as_deref())
    }

    /// Returns the service and the URL, or `None` if the argument is a port. Fails if a flag does not suit it.
    ///
    /// `typed` are the words of the command line, which a hint repeats.
    fn https_target(&self, typed: &[String]) -> Result<Option<(Option<&str>, &str)>, ApiError> {
        let misplaced_flag = |message| ApiError::new(Code::Invalid, message, "leave the flag out");
        let has_port_flags = self.mode.is_some() || self.address.is_some() || self.interface.is_some();
        match self.port_argument().filter(|word| word.contains("://")) {
            Some(_) if has_port_flags => Err(misplaced_flag("--mode, --address and --interface apply only to ports")),
            Some(url) => Ok(Some((self.service_argument(), url))),
            None => self.refuse_bare_name(typed).map(|()| None),
        }
    }

    /// Fails if the port argument is a host name, for which the user has left out `https://`.
    fn refuse_bare_name(&self, typed: &[String]) -> CommandResult {
        let Some(word) = self.port_argument() else {
            return Ok(());
        };
        // `eth0.5:80` and `192.0.2.1:80` do not parse as routes, and a service's name has no dot.
        match model::https::parse_route(word) {
            Ok((key, _)) if key.name.contains('.') && word.parse::<PortList>().is_err() => {
                // The hint repeats the typed command, so that it keeps the verb and options such as a password.
                let mut words = typed.to_vec();
                if let Some(name) = words.iter_mut().find(|candidate| *candidate == word) {
                    name.insert_str(0, "https://");
                }
                Err(ApiError::new(
                    Code::Invalid,
                    format!("{word:?} is not a port, and a public name begins with https://"),
                    format!("netctl {}", quote_words(&words)),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns the port argument, unless it is a single port or a lone service name, which [`parse_port`] handles.
    fn range_argument(&self) -> Option<&str> {
        let word = self.port_argument()?;
        if as_service_name(word).is_some() || word.parse::<PortSpec>().is_ok() {
            return None;
        }
        Some(word)
    }

    /// Builds the request for a single port.
    fn request(&self) -> Result<Publish, ApiError> {
        let (service, port) = match (&self.service, &self.port) {
            (Some(port), None) => (None, parse_port(port)?),
            (Some(service), Some(port)) => (Some(service.parse()?), parse_port(port)?),
            (None, _) => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "no port was given",
                    "netctl service publish 80",
                ));
            }
        };
        Ok(Publish {
            service,
            port: self.apply_flags(port)?,
        })
    }

    /// Applies the flags to `port`.
    fn apply_flags(&self, mut port: PortSpec) -> Result<PortSpec, ApiError> {
        let on = match (self.address, self.interface) {
            (Some(ip), _) => PublishAddress::address(ip)?,
            (None, Some(device)) => PublishAddress::Device(device),
            (None, None) => PublishAddress::All,
        };
        if on != PublishAddress::All && port.on != PublishAddress::All && port.on != on {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{port} and the flag name different addresses"),
                "give the address only once",
            ));
        }

        if on != PublishAddress::All {
            port.on = on;
        }
        port.mode = self.mode.unwrap_or(port.mode);
        Ok(port)
    }
}

/// Reads `word` as a service's name. One that starts with a digit is taken for a port or a range instead.
fn as_service_name(word: &str) -> Option<Name> {
    if word.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    word.parse().ok()
}

/// Parses a port. If it looks like a service's name instead, the hint adds the missing port.
fn parse_port(port: &str) -> Result<PortSpec, ApiError> {
    port.parse().map_err(|e| match as_service_name(port) {
        Some(name) => ApiError::new(
            Code::Invalid,
            format!("{port:?} is not a port"),
            format!("netctl service publish {name} 80"),
        ),
        None => ApiError::from(e),
    })
}

/// Changes the range of ports in `word` as `service update` does, all at once.
async fn change_range(cx: &Context, ports: &Ports, word: &str, change: PortChange) -> CommandResult {
    let mut list: PortList = word.parse()?;
    for port in &mut list.ports {
        *port = ports.apply_flags(*port)?;
    }
    for range in &mut list.ranges {
        *range = PortRange {
            last: range.last,
            ..PortRange::of(&ports.apply_flags(range.port(range.first))?)
        };
    }

    let service = match ports.service_argument() {
        Some(name) => name.parse()?,
        None => find_service_for_range(cx, word, &list, &change).await?,
    };
    update::change_ports(cx, &service, list, change, &ports.wait).await
}

/// The service that listens within a range to add, or publishes one to remove. Failing that, the only service.
async fn find_service_for_range(
    cx: &Context,
    word: &str,
    list: &PortList,
    change: &PortChange,
) -> Result<Name, ApiError> {
    let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    let targets: BTreeSet<_> = list.expanded().map(|port| (port.proto, port.target)).collect();
    let fits = |view: &&ServiceView| match change {
        PortChange::Add => view
            .backends
            .iter()
            .flat_map(|backend| &backend.listening)
            .any(|port| targets.contains(port)),
        PortChange::Remove => PortList::of(&view.service.spec)
            .places()
            .any(|own| list.places().any(|place| own.meets(&place))),
    };

    let fitting = Vec::from_iter(services.iter().filter(fits));
    if let [only] = fitting.as_slice() {
        return Ok(only.name.clone());
    }
    if let [only] = services.as_slice() {
        return Ok(only.name.clone());
    }
    let message = format!(
        "{} services fit the range {word}, so it needs the service's name",
        fitting.len()
    );
    Err(ApiError::new(Code::Invalid, message, "netctl service ls"))
}

pub(super) async fn publish(cx: &Context, PublishArgs { ports, route }: PublishArgs) -> CommandResult {
    if let Some((service, url)) = ports.https_target(&shell_words::typed_arguments())? {
        return https_routes::publish(cx, service, url, &route, &ports.wait).await;
    }
    if route != RouteFlags::default() {
        return Err(ApiError::new(
            Code::Invalid,
            "--certificate and the other options of routes apply only to https://NAME",
            "leave the flag out",
        ));
    }
    if let Some(range) = ports.range_argument() {
        return change_range(cx, &ports, range, PortChange::Add).await;
    }

    let answer: PublishAnswer = cx.client.post("/v1/publish", &ports.request()?).await?;
    crate::commands::datapath::warn_of_bypassed_rules(cx, std::slice::from_ref(&answer.service)).await;
    super::udp_replies::warn_of_lost_replies(cx, &answer.service).await;
    if ports.wait.detach {
        let sentence = format!(
            "{} -> {}; not waiting for the nodes (revision {})",
            port_label(answer.port),
            target_label(&answer),
            answer.revision
        );
        return cx.out.print_result(&sentence, answer.service.as_str(), &answer);
    }

    wait::until_service_guarded(cx, &ports.wait, answer.revision, &answer.service).await?;
    let mut progress = Progress::new(cx.out);
    let nodes = wait::until_applied(cx, &ports.wait, answer.revision, &mut progress).await?;
    let ready = wait::service_ready(
        cx,
        &ports.wait,
        &answer.service,
        wait::Required::AtLeastOne,
        &mut progress,
    )
    .await?;
    // The suggested command is optional: omit it if the nodes cannot be listed.
    let all_nodes: Vec<NodeView> = cx.client.get("/v1/nodes").await.unwrap_or_default();
    drop(progress);

    let task_hosts = match answer.port.mode {
        PublishMode::Ingress => Vec::new(),
        PublishMode::Host => hosts_with_tasks(cx, &answer.service).await?,
    };
    let sentence = describe_published(&answer, nodes.have, &ready, &all_nodes, &task_hosts);
    cx.out.print_result(&sentence, answer.service.as_str(), &answer)
}

pub(super) async fn unpublish(cx: &Context, ports: Ports) -> CommandResult {
    if let Some((service, url)) = ports.https_target(&shell_words::typed_arguments())? {
        return https_routes::unpublish(cx, service, url, &ports.wait).await;
    }
    if let Some(range) = ports.range_argument() {
        return change_range(cx, &ports, range, PortChange::Remove).await;
    }

    // The header makes the request fail if the port is not published: a person wants to know of a typing error.
    let client = cx.client.with_header("if-match", "*");
    let answer: PublishAnswer = client.post("/v1/unpublish", &ports.request()?).await?;
    wait::until_service_guarded(cx, &ports.wait, answer.revision, &answer.service).await?;
    let sentence = format!("{} no longer leads to {}", port_label(answer.port), answer.service);
    cx.out.print_result(&sentence, answer.service.as_str(), &answer)
}

/// Formats a service's automatically allocated ports: `, :31004 -> 80`.
pub(super) async fn describe_automatic_ports(cx: &Context, service: &Name) -> Result<String, ApiError> {
    let view: ServiceView = cx.client.get(&format!("/v1/services/{service}")).await?;
    let autos = view.service.ports.values().filter(|port| port.auto);
    Ok(autos
        .map(|port| format!(", {} -> {}", port_label(port.spec), port.spec.target))
        .collect())
}

/// Host names of the nodes that have a task, without repetition.
async fn hosts_with_tasks(cx: &Context, service: &Name) -> Result<Vec<String>, ApiError> {
    let view: ServiceView = cx.client.get(&format!("/v1/services/{service}")).await?;
    let in_use = view.backends.into_iter().filter(|backend| backend.in_use);
    let names: BTreeSet<String> = in_use.map(|backend| backend.hostname).collect();
    Ok(names.into_iter().collect())
}

/// Formats the published side of a port: `:80`, `:53/udp`, `192.0.2.1:80` or `eth0:80`.
pub(super) fn port_label(port: PortSpec) -> String {
    let on = match port.on {
        PublishAddress::Address(IpAddr::V6(address)) => format!("[{address}]"),
        on => on.to_string(),
    };
    match port.proto {
        Proto::Tcp => format!("{on}:{}", port.published),
        Proto::Udp | Proto::Sctp => format!("{on}:{}/{}", port.published, port.proto),
    }
}

/// Formats the service's side: `web`, or `web:8080` if the numbers differ.
fn target_label(answer: &PublishAnswer) -> String {
    if answer.port.published == answer.port.target {
        answer.service.to_string()
    } else {
        format!("{}:{}", answer.service, answer.port.target)
    }
}

/// Says where a port is open and where it leads, with a command to try it. `nodes` have applied the change.
fn describe_published(
    answer: &PublishAnswer,
    nodes: usize,
    ready: &ServiceProgress,
    all_nodes: &[NodeView],
    task_hosts: &[String],
) -> String {
    let port = answer.port;
    let on = match (port.mode, port.on) {
        (PublishMode::Host, _) if task_hosts.is_empty() => "on no node yet".to_owned(),
        (PublishMode::Host, _) => format!("on {}", task_hosts.join(", ")),
        (PublishMode::Ingress, PublishAddress::All) => format!("on {nodes} node{}", if nodes == 1 { "" } else { "s" }),
        (PublishMode::Ingress, PublishAddress::Address(_)) => "where a node has it".to_owned(),
        (PublishMode::Ingress, PublishAddress::Device(device)) => format!("on the nodes that have {device}"),
    };

    let mut text = format!(
        "{} {on} -> {} ({}/{} healthy)",
        port_label(port),
        target_label(answer),
        ready.ready,
        ready.wanted
    );
    if port.mode == PublishMode::Host {
        text.push_str("\neach node forwards to its own task; an update stops a task before it starts the next one");
    }

    if let Some(addr) = test_address(port, all_nodes, task_hosts) {
        text.push_str(&format!("\ntry: {}", test_command(&addr, port)));
    }
    text
}

/// Returns an address at which the port is open, if one is known.
fn test_address(port: PortSpec, nodes: &[NodeView], task_hosts: &[String]) -> Option<String> {
    match port.on {
        PublishAddress::Address(address) => Some(address.to_string()),
        // The list of nodes does not have the addresses of their interfaces.
        PublishAddress::Device(_) => None,
        PublishAddress::All => {
            let node = nodes.iter().find(|node| match port.mode {
                PublishMode::Host => task_hosts.contains(&node.hostname),
                PublishMode::Ingress => node.me,
            })?;
            node.addr.clone()
        }
    }
}

/// A command that tries a published port.
fn test_command(addr: &str, port: PortSpec) -> String {
    match port.proto {
        Proto::Udp => format!("nc -u {addr} {}", port.published, addr = Word(addr)),
        Proto::Sctp => format!("ncat --sctp {addr} {}", port.published, addr = Word(addr)),
        Proto::Tcp => match addr.parse::<IpAddr>() {
            Ok(IpAddr::V6(address)) => format!("curl 'http://[{address}]:{}/'", port.published),
            _ => format!("curl http://{addr}:{}/", port.published, addr = Word(addr)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    fn ports(words: &[&str]) -> Result<Publish, ApiError> {
        let wait = WaitArgs {
            detach: false,
            timeout: std::time::Duration::ZERO,
        };
        let word = |n: usize| words.get(n).map(|w| (*w).to_owned());
        Ports {
            service: word(0),
            port: word(1),
            mode: None,
            address: None,
            interface: None,
            wait,
        }
        .request()
    }

    #[test]
    fn the_literal_command_and_its_kin() {
        let p = ports(&["80"]).unwrap();
        assert_eq!((p.service, p.port.to_string()), (None, "80/tcp".to_owned()));
        let p = ports(&["web", "80:8080/tcp"]).unwrap();
        assert_eq!(p.service.unwrap().as_str(), "web");
        assert_eq!((p.port.published, p.port.target), (80, 8080));
        let e = ports(&["web"]).unwrap_err();
        assert_eq!(e.hint, "netctl service publish web 80");
        assert_eq!(ports(&[]).unwrap_err().code.exit(), 2);
        for bad in ["0", "65536", "80:", "80/dccp", "", "-1"] {
            assert_eq!(ports(&[bad]).unwrap_err().code.exit(), 2, "{bad}");
        }
        assert_eq!(ports(&["w+b", "80"]).unwrap_err().code.exit(), 2);
    }

    #[test]
    fn a_host_name_is_answered_with_its_url() {
        for (word, hint) in [
            ("shop.test", Some("netctl service publish web https://shop.test")),
            (
                "shop.test/api=80",
                Some("netctl service publish web https://shop.test/api=80"),
            ),
            ("eth0.5:443", None),
            ("192.0.2.1:443", None),
            ("53/udp", None),
        ] {
            let ports = Ports {
                service: Some("web".into()),
                port: Some(word.into()),
                mode: None,
                address: None,
                interface: None,
                wait: WaitArgs {
                    detach: false,
                    timeout: std::time::Duration::ZERO,
                },
            };
            let typed = ["service", "publish", "web", word].map(str::to_owned);
            assert_eq!(
                ports.https_target(&typed).err().map(|e| e.hint).as_deref(),
                hint,
                "{word}"
            );
        }
    }

    #[test]
    fn flags_and_syntax_say_the_same() {
        let mut p = Ports {
            service: Some("web".into()),
            port: Some("80:8080".into()),
            mode: Some(PublishMode::Host),
            address: Some("2001:db8::1".parse().unwrap()),
            interface: None,
            wait: WaitArgs {
                detach: false,
                timeout: std::time::Duration::ZERO,
            },
        };
        assert_eq!(
            p.request().unwrap().port.to_string(),
            "[2001:db8::1]:80:8080/tcp,mode=host"
        );
        p.port = Some("192.0.2.1:80".into());
        assert!(p.request().is_err(), "two addresses");
        p.address = Some("::1".parse().unwrap());
        assert!(p.request().unwrap_err().message.contains("127.0.0.1"));
    }

    #[test]
    fn it_ends_with_a_line_to_try() {
        let ready = ServiceProgress {
            job: false,
            done: true,
            ready: 2,
            wanted: 2,
            lag: Vec::new(),
            hopeless: false,
        };
        let mut answer = PublishAnswer {
            revision: 42,
            service: "web".parse().unwrap(),
            port: "80".parse().unwrap(),
        };
        let nodes = fixture::nodes();
        assert_eq!(
            describe_published(&answer, 3, &ready, &nodes, &[]),
            ":80 on 3 nodes -> web (2/2 healthy)\ntry: curl http://198.18.0.1:80/"
        );
        answer.port = "53:5353/udp".parse().unwrap();
        assert_eq!(
            describe_published(&answer, 1, &ready, &nodes, &[]),
            ":53/udp on 1 node -> web:5353 (2/2 healthy)\ntry: nc -u 198.18.0.1 53"
        );
        answer.port = "31004:80".parse().unwrap();
        let text = describe_published(&answer, 3, &ready, &nodes, &[]);
        assert!(text.starts_with(":31004 on 3 nodes -> web:80 (2/2 healthy)"), "{text}");
        answer.port = "192.0.2.1:80".parse().unwrap();
        assert_eq!(
            describe_published(&answer, 3, &ready, &nodes, &[]),
            "192.0.2.1:80 where a node has it -> web (2/2 healthy)\ntry: curl http://192.0.2.1:80/"
        );
        answer.port = "80,mode=host".parse().unwrap();
        let text = describe_published(&answer, 3, &ready, &nodes, &["beta".to_owned()]);
        assert!(
            text.starts_with(":80 on beta -> web (2/2 healthy)\neach node") && text.contains("http://198.18.0.2:80/"),
            "{text}"
        );
        assert_eq!(
            test_command("fd00::1", "80".parse().unwrap()),
            "curl 'http://[fd00::1]:80/'"
        );
        assert!(!describe_published(&answer, 1, &ready, &[], &[]).contains("try"));
    }
}
