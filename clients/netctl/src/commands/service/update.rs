//! `netctl service update`, `restart` and `rollback`.
//!
//! An update reads the service, edits its spec here, and sends the whole spec back. netd then replaces the
//! tasks in batches, if the change requires that. This is the *rollout* that the commands wait for.

use clap::Args;
use model::{
    ApiError, Name, ServiceSpec,
    api::{ChangeAnswer, Preview, Replace, ServiceView},
    spec::PortList,
};

use super::{
    dry_run,
    flags::{FileListFlags, SpecFlags},
    guard_changes::{SpecChange, print_warnings},
    list_flags::{self, ListFlags, PortChange},
    push_flags::PushFlags,
    registry::RegistryFlags,
    run_lists::RunListFlags,
};
use crate::{
    CommandResult,
    commands::batch,
    context::{Context, WaitArgs},
    output::stderr,
    progress::Progress,
    wait::{self, Required, RolloutTarget},
};

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Service name.
    name: Name,
    #[command(flatten)]
    flags: SpecFlags,
    #[command(flatten)]
    files: FileListFlags,
    #[command(flatten)]
    registry: RegistryFlags,
    #[command(flatten)]
    push: PushFlags,
    #[command(flatten)]
    parts: ListFlags,
    #[command(flatten)]
    run_parts: RunListFlags,
    /// Replace the tasks even if their settings are unchanged.
    #[arg(long)]
    force: bool,
    /// Show where the tasks would run, without changing anything.
    #[arg(long, help_heading = "Previewing and waiting")]
    dry_run: bool,
    #[command(flatten, next_help_heading = "Previewing and waiting")]
    wait: WaitArgs,
    /// New command and arguments for the tasks; default: the current command.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Returns the new spec, and notes on values that the flags replaced implicitly.
fn apply_flags(args: &Update, mut spec: ServiceSpec) -> Result<(ServiceSpec, Vec<String>), ApiError> {
    let before = spec.clone();
    args.flags.apply(&mut spec)?;
    let notes = list_flags::notes_on_replaced_items(&before, &spec);
    args.files.apply(&args.name, &mut spec)?;
    args.parts.apply(&args.name, &mut spec)?;
    args.run_parts.apply(&args.name, &mut spec)?;

    // Some options of mounts are stored apart, by target. Drop those of each removed or changed mount.
    let dropped = before
        .run()
        .mounts
        .iter()
        .filter(|old| !spec.run().mounts.contains(old));
    for mount in Vec::from_iter(dropped) {
        spec.bind_options.remove(&mount.target);
        spec.tmpfs_owners.remove(&mount.target);
    }

    if !args.command.is_empty() {
        spec.command.clone_from(&args.command);
    }
    Ok((spec, notes))
}

pub(super) async fn update(cx: &Context, args: Update) -> CommandResult {
    let path = format!("/v1/services/{}", args.name);
    let view: ServiceView = cx.client.get(&path).await?;
    let (mut spec, notes) = apply_flags(&args, view.service.spec.clone())?;
    // The leader applies these labels too, but the notes and waits below must see their effect.
    netd_deployments::guards::labels::apply_narrowing_labels(&mut spec, &view.service.spec)?;
    args.push.apply(cx, &args.name, &mut spec, args.dry_run).await?;
    if !spec.has_tasks() && (args.force || args.flags.asks_for_tasks()) {
        return Err(ApiError::without_tasks(
            &args.name,
            "restart them or change their number",
        ));
    }

    let protection_notes = super::guard_notes::notes_for_change(&view.service.spec, &spec);
    for note in notes.iter().chain(&args.flags.warnings()).chain(&protection_notes) {
        stderr(&format!("note: {note}\n"));
    }
    crate::commands::collisions::warn_of_fixed_addresses(cx, &spec).await;
    if args.dry_run {
        dry_run::check_secrets_of_routes(cx, &view.service.spec, &spec).await?;
        return dry_run::print_preview(cx, &args.name, &Preview::Spec(Box::new(spec))).await;
    }

    if args.force {
        force_restart(&mut spec, view.service.changed);
    }
    args.registry.store_credentials(cx, &mut spec).await?;
    let answer = replace_spec(cx, &view, &spec, args.registry.query(), &args.wait).await?;

    args.registry.compare_image(cx, &args.name, &spec).await;
    let sentence = format!("service {} updated", args.name);
    let required = Required::for_replicas(view.service.spec.replicas, spec.replicas);
    let expected = ExpectedRollout {
        target: RolloutTarget::Update,
        required,
        stops_tasks: wait::stops_tasks(&view.service.spec, &spec),
    };
    wait_for_rollout(cx, &args.wait, &args.name, &answer, &sentence, expected).await
}

/// Publishes or unpublishes several ports in one update.
pub(super) async fn change_ports(
    cx: &Context,
    name: &Name,
    ports: PortList,
    change: PortChange,
    wait: &WaitArgs,
) -> CommandResult {
    let path = format!("/v1/services/{name}");
    let view: ServiceView = cx.client.get(&path).await?;
    let mut spec = view.service.spec.clone();
    change.flags(ports).apply(name, &mut spec)?;

    let answer = replace_spec(cx, &view, &spec, "", wait).await?;
    let sentence = format!("service {name} updated");
    let expected = ExpectedRollout {
        target: RolloutTarget::Update,
        required: Required::AtLeastOne,
        stops_tasks: wait::stops_tasks(&view.service.spec, &spec),
    };
    wait_for_rollout(cx, wait, name, &answer, &sentence, expected).await
}

/// Stores `spec`, and waits until its guards hold. `query` is empty or begins with `?`.
async fn replace_spec(
    cx: &Context,
    view: &ServiceView,
    spec: &ServiceSpec,
    query: &str,
    wait: &WaitArgs,
) -> Result<ChangeAnswer, ApiError> {
    let name = &view.name;
    let before = &view.service.spec;
    let body = Replace::new(&view.service, spec.clone());
    let answer = cx
        .client
        .post(&format!("/v1/services/{name}/update{query}"), &body)
        .await?;
    let answer = print_warnings(answer);

    let change = SpecChange {
        name,
        before,
        after: spec,
        revision: answer.revision,
    };
    change.wait_until_enforced(cx, wait).await?;
    Ok(answer)
}

/// Forces replacement of the tasks by making the spec differ from that at `revision`.
fn force_restart(spec: &mut ServiceSpec, revision: u64) {
    spec.env.insert(ServiceSpec::RESTART.to_owned(), revision.to_string());
}

#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// Service names.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<Name>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Sends all requests before waiting, so that the services restart concurrently.
pub(super) async fn restart(cx: &Context, args: Restart) -> CommandResult {
    let changes = batch::change_each(&args.names, async |name| {
        let path = format!("/v1/services/{name}");
        let view: ServiceView = cx.client.get(&path).await?;
        let mut spec = view.service.spec.clone();
        if !spec.has_tasks() {
            return Err(ApiError::without_tasks(name, "restart them"));
        }
        force_restart(&mut spec, view.service.changed);
        let answer: ChangeAnswer = cx
            .client
            .post(&format!("{path}/update"), &Replace::new(&view.service, spec))
            .await?;
        Ok(answer)
    })
    .await?;

    for (name, answer) in args.names.iter().zip(&changes) {
        let sentence = format!("service {name} restarted");
        let expected = ExpectedRollout {
            target: RolloutTarget::Update,
            required: Required::AtLeastOne,
            stops_tasks: true,
        };
        wait_for_rollout(cx, &args.wait, name, answer, &sentence, expected).await?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// Service name.
    name: Name,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn rollback(cx: &Context, args: Rollback) -> CommandResult {
    let name = &args.name;
    let view: ServiceView = cx.client.get(&format!("/v1/services/{name}")).await?;
    let answer = cx
        .client
        .post(&format!("/v1/services/{name}/rollback"), &serde_json::json!({}))
        .await?;
    let answer = print_warnings(answer);

    let current = &view.service.spec;
    let previous = view.service.previous.as_deref().unwrap_or(current);
    note_removed_routes(current, previous);

    let change = SpecChange {
        name,
        before: current,
        after: previous,
        revision: answer.revision,
    };
    change.wait_until_enforced(cx, &args.wait).await?;
    let sentence = format!("service {} rolled back", args.name);
    let expected = ExpectedRollout {
        target: RolloutTarget::Rollback,
        required: Required::AtLeastOne,
        stops_tasks: wait::stops_tasks(current, previous) && !is_update_unstarted(&view, previous),
    };
    wait_for_rollout(cx, &args.wait, &args.name, &answer, &sentence, expected).await
}

/// Points out that a rollback also removes the routes that the last change has added.
fn note_removed_routes(current: &ServiceSpec, previous: &ServiceSpec) {
    let previous_routes = model::https::routes_of(previous);
    for key in model::https::routes_of(current).keys() {
        if !previous_routes.contains_key(key) {
            stderr(&format!(
                "note: the last change added https://{key}, so this rollback removes it\n"
            ));
        }
    }
}

/// Whether all tasks still run `previous`, because the update from it has reached none.
fn is_update_unstarted(view: &ServiceView, previous: &ServiceSpec) -> bool {
    let mut pending = view.service.rollout.iter().flat_map(|rollout| &rollout.pending);
    pending.any(|group| group.slots.len() >= view.wanted && !group.spec.replaces(previous))
}

/// What a command has asked of a service's tasks.
struct ExpectedRollout {
    target: RolloutTarget,
    required: Required,
    stops_tasks: bool,
}

/// Waits until the rollout has ended and the tasks are stable, then prints `summary`.
async fn wait_for_rollout(
    cx: &Context,
    wait: &WaitArgs,
    name: &Name,
    changed: &ChangeAnswer,
    summary: &str,
    expected: ExpectedRollout,
) -> CommandResult {
    crate::commands::datapath::warn_of_bypassed_rules(cx, std::slice::from_ref(name)).await;
    super::udp_replies::warn_of_lost_replies(cx, name).await;
    if !wait.detach {
        wait::rolled_out(cx, wait, name, expected.target, &mut Progress::new(cx.out)).await?;
        if expected.stops_tasks {
            wait::warn_of_stale_nodes(cx).await;
        }
    }
    super::wait_and_report(cx, wait, name, changed, summary, expected.required).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        update: Update,
    }

    fn apply(text: &str) -> Result<ServiceSpec, String> {
        let line = Line::try_parse_from(["x"].into_iter().chain(text.split_whitespace())).map_err(|e| e.to_string())?;
        let spec = ServiceSpec {
            networks: vec!["app".parse().unwrap()],
            replicas: 3,
            command: vec!["old".into()],
            env: [("A".to_owned(), "1".to_owned())].into(),
            publish: vec!["80:8080".parse().unwrap()],
            allow_from: ["192.0.2.0/24".parse().unwrap()].into(),
            timeouts: model::spec::Timeouts {
                tcp_s: Some(60),
                udp_s: Some(7),
                tcp_fin_s: None,
            },
            ..ServiceSpec::default()
        };
        apply_flags(&line.update, spec)
            .map(|(spec, _)| spec)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn what_is_not_named_stays() {
        let s = apply("web --env-add B=2 --update-parallelism 2").unwrap();
        assert_eq!((s.env["A"].as_str(), s.env["B"].as_str()), ("1", "2"));
        assert_eq!((s.replicas, s.command[0].as_str(), s.update.parallelism), (3, "old", 2));
        assert_eq!(s.publish[0].to_string(), "80:8080/tcp");
    }

    #[test]
    fn a_port_is_published_beside_the_others() {
        let shown = |text: &str| {
            let ports: Vec<String> = apply(text).unwrap().publish.iter().map(ToString::to_string).collect();
            ports.join(" ")
        };
        for (flags, ports) in [
            ("-p 8101:80", "80:8080/tcp 8101:80/tcp"),
            ("-p 80:9090", "80:9090/tcp"),
            ("-p 80:8080", "80:8080/tcp"),
            ("-p 80/udp", "80:8080/tcp 80/udp"),
            ("-p= -p 81", "81/tcp"),
            ("--publish-add 81-82", "80:8080/tcp 81/tcp 82/tcp"),
        ] {
            assert_eq!(shown(&format!("web {flags}")), ports, "{flags}");
        }
    }

    #[test]
    fn what_a_flag_replaces_is_named() {
        let line = Line::try_parse_from(["x", "web", "--network", "db", "-p", "80:1", "--publish-rm", "80:1"]).unwrap();
        let spec = ServiceSpec {
            networks: vec!["app".parse().unwrap()],
            publish: vec!["80:8080".parse().unwrap()],
            ..ServiceSpec::default()
        };
        let (spec, gone) = apply_flags(&line.update, spec).unwrap();
        assert!(spec.publish.is_empty());
        assert_eq!(gone.len(), 2, "{gone:?}");
        assert!(
            gone[0].contains("80:8080/tcp") && gone[1].contains("replaced app"),
            "{gone:?}"
        );
    }

    #[test]
    fn lists_by_parts() {
        let s = apply(
            "web --env-rm A --publish-rm 80 --publish-add 81:8080 --network-add db --network-rm app --label-add x=y \
             --constraint-add node.id==@2 --spread-add zone --near-add db --allow-from-rm 192.0.2.0/24 -- new -v",
        )
        .unwrap();
        assert!(s.env.is_empty() && s.allow_from.is_empty());
        let p = &s.placement;
        assert_eq!(
            (p.constraints[0].as_str(), p.spread[0].as_str()),
            ("node.id==n2", "node.labels.zone")
        );
        assert_eq!(p.near[0].as_str(), "db");
        assert_eq!(s.publish[0].to_string(), "81:8080/tcp");
        assert_eq!(s.networks[0].as_str(), "db");
        assert_eq!((s.labels["x"].as_str(), s.command.join(" ").as_str()), ("y", "new -v"));
    }

    #[test]
    fn each_run_list_can_be_emptied_again() {
        for (flag, value, key) in [
            ("group", "adm", "adm"),
            ("mount", "dst=/a", "/a/"),
            ("ulimit", "core=0", "core"),
            ("sysctl", "net.a=1", "net.a"),
            ("host", "db:::1", "db"),
            ("host", "db:::1", "db:::1"),
            ("dns", "::1", "::1"),
            ("dns-search", "a", "a"),
            ("dns-option", "rotate", "rotate"),
        ] {
            let run = |flags: String| apply(&format!("web {flags}")).map(|spec| spec.run);
            let added = run(format!("--{flag}-add {value}")).unwrap().unwrap();
            assert_eq!(run(format!("--{flag} {value}")), Ok(Some(added)));
            assert_eq!(run(format!("--{flag} {value} --{flag}-rm {key}")), Ok(None));
            assert!(run(format!("--{flag}-rm {key}")).unwrap_err().contains("has no"));
        }
    }

    #[test]
    fn rules_of_both_ways() {
        let s = apply(
            "web --update-order start-first --update-delay 2s --update-monitor 500ms --update-max-failure-ratio 0.2 \
             --update-failure-action rollback --rollback-parallelism 0 --rollback-order start-first",
        )
        .unwrap();
        let u = &s.update;
        assert_eq!((u.delay_ms, u.monitor_ms, u.max_failure_permille), (2000, 500, 200));
        assert_eq!(format!("{:?} {:?}", u.order, u.failure_action), "StartFirst Rollback");
        assert_eq!(
            (s.rollback.parallelism, format!("{:?}", s.rollback.order)),
            (0, "StartFirst".into())
        );
    }

    #[test]
    fn an_entry_point_is_split_like_a_shells_line() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            flags: super::super::flags::SpecFlags,
        }
        let split_words = |entrypoint: &str| {
            let mut spec = ServiceSpec::default();
            let line = <Line as clap::Parser>::parse_from(["x", "--image", "app", "--entrypoint", entrypoint]);
            line.flags.apply(&mut spec).ok()?;
            spec.run().entrypoint.clone()
        };

        assert_eq!(
            split_words(r#" sh -c 'a "b"' c\ d """#).unwrap(),
            ["sh", "-c", "a \"b\"", "c d", ""]
        );
        assert_eq!(split_words(""), Some(Vec::new()));
        assert_eq!(split_words("a 'b"), None);
    }

    #[test]
    fn policies_are_set_and_unset() {
        let flags = "--move-order stop-first --unplaced stop --restart-scope slot --restart-backoff constant";
        assert_eq!(
            serde_json::to_string(&apply(&format!("web {flags}")).unwrap().policies()).unwrap(),
            r#"{"behaviour":"netd","move_order":"stop-first","unplaced":"stop","restart_scope":"slot","restart_backoff":"constant"}"#
        );
        assert_eq!(apply("web --move-order default").unwrap().move_order, None);
        let fields = |line| {
            let named = model::fields::FieldSet::json(&apply(line).unwrap());
            serde_json::from_str::<serde_json::Value>(named.as_deref().unwrap_or("{}")).unwrap()
        };
        assert_eq!(
            fields("web --volumes stay --stop-when-cut-off 30s --slow-start"),
            serde_json::json!({"volumes": "stay", "stop_when_cut_off_ms": 30_000, "slow_start": true})
        );
        assert_eq!(
            apply("web --stop-when-cut-off never").unwrap().stop_when_cut_off_ms,
            None
        );
    }

    #[test]
    fn traffic_by_parts() {
        let s = apply("web --idle-timeout tcp=usual,tcp-fin=9s").unwrap();
        let t = s.timeouts;
        assert_eq!((t.tcp_s, t.tcp_fin_s, t.udp_s), (None, Some(9), Some(7)));
        assert_eq!(s.allow_from.len(), 1);
        assert!(apply("web --allow-from all").unwrap().allow_from.is_empty());
        let s = apply("web --allow-from 198.51.100.0/24").unwrap();
        assert_eq!(
            s.allow_from.first().unwrap().to_string(),
            "198.51.100.0/24",
            "in place of the others"
        );
    }

    #[test]
    fn slips_are_told() {
        for (line, word) in [
            ("web --env-rm B", "it has: A"),
            ("web --publish-rm 81", "80:8080"),
            ("web --network-rm db", "app"),
            ("web --label-rm x", "none"),
            ("web --update-order both", "stop-first"),
            ("web --rollback-failure-action rollback", "pause"),
            ("web --update-max-failure-ratio 7", "0.0 to 1.0"),
        ] {
            let e = apply(line).unwrap_err();
            assert!(e.contains(word), "{line}: {e}");
        }
    }
}
