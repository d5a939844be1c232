//! Deploys sequences of files as both clients do, and checks what stays unconfirmed.

use serde_json::json;

use super::*;

type Stack = BTreeMap<Name, Service>;

/// Parses `NAME IMAGE SOURCE..., ...`.
fn parse_file(text: &str) -> Vec<(Name, ServiceSpec)> {
    let services = text.split(',').map(|service| {
        let words = Vec::from_iter(service.split_whitespace());
        let mounts = words[2..].iter().zip(0..).map(|(source, number)| {
            let kind = if source.starts_with('/') { "bind" } else { "volume" };
            json!({"type": kind, "source": source, "target": format!("/mnt/{number}"), "labels": {"stack": "shop"}})
        });
        let spec = json!({"run": {"image": words[1], "mounts": Vec::from_iter(mounts)}});
        (words[0].parse().unwrap(), serde_json::from_value(spec).unwrap())
    });
    services.collect()
}

fn write_service(stack: &mut Stack, deployment: &Deployment, name: &Name, mut spec: ServiceSpec) {
    let stored = stack.get(name).map(|service| service.spec.clone());
    spec.annotations = stored.clone().unwrap_or_default().annotations;
    deployment.annotate(name, &mut spec, stored.as_ref());

    let service = stack.entry(name.clone()).or_default();
    service.previous = stored.map(Box::new);
    service.spec = spec;
}

fn deploy_as_netctl(stack: &mut Stack, file: Vec<(Name, ServiceSpec)>) {
    let deployment = Deployment {
        in_file: file.iter().cloned().collect(),
        siblings: stack.clone(),
        ..Deployment::default()
    };
    for (name, spec) in file {
        write_service(stack, &deployment, &name, spec);
    }
}

fn deploy_as_docker(stack: &mut Stack, file: Vec<(Name, ServiceSpec)>) {
    let mut deployment = Deployment::default();
    for (name, spec) in file {
        deployment.siblings = stack.clone();
        write_service(stack, &deployment, &name, spec.clone());

        for earlier in deployment.in_file.keys() {
            confirm(&mut stack.get_mut(earlier).unwrap().spec, &name, &spec);
        }
        deployment.in_file.insert(name, spec);
    }
}

fn deploy_as_docker_in_reverse(stack: &mut Stack, mut file: Vec<(Name, ServiceSpec)>) {
    file.reverse();
    deploy_as_docker(stack, file);
}

/// Returns the service `new` after `files`, on which all clients and orders must agree. Each repeats the last file.
fn deploy_all(files: &[&str]) -> ServiceSpec {
    let clients = [deploy_as_netctl, deploy_as_docker, deploy_as_docker_in_reverse];
    let mut results = Vec::new();
    for deploy in clients {
        let mut stack = Stack::new();
        for (number, file) in (1..).zip(files.iter().chain(files.last())) {
            deploy(&mut stack, parse_file(file));
            if number >= files.len() {
                results.push(stack[&"new".parse::<Name>().unwrap()].spec.clone());
            }
        }
    }
    results.dedup();
    assert_eq!(results.len(), 1, "{files:?}: {results:#?}");
    results.remove(0)
}

#[test]
fn only_a_file_with_both_services_confirms_a_source() {
    // The files, the unconfirmed sources of `new` and `db`, and whether `db` has left the file.
    let cases: &[(&[&str], &str, bool)] = &[
        (&["db pg a", "new other a"], "a", true),
        (&["db pg /a", "new other /link"], "/a /link", true),
        (&["db pg a", "new other b"], "", true),
        (&["db pg a", "db pg a, new sidecar a"], "", false),
        (&["db pg a", "new sidecar a", "db pg a, new sidecar a"], "", false),
        // A major upgrade, also beside a directory that both keep.
        (&["db pg a", "db pg b, new pg a"], "a", false),
        (&["db pg /a /dumps", "db pg /b /dumps, new pg /a /dumps"], "/a", false),
        // A task of `new` may still wait with its first specification.
        (&["db pg a", "new other a", "db pg a, new other b"], "a", false),
        // Services that share already are not separated, but twins have never shared.
        (&["db pg a, new sidecar a", "new sidecar:2 a"], "", false),
        (&["db pg /a, new sidecar /a", "new sidecar /a /b"], "", true),
        (&["db pg a, new pg a", "new other a"], "a", true),
        // A kept volume.
        (&["db pg", "new other db_9ztnk37i_1"], "db_9ztnk37i_1", true),
        (&["db pg", "db pg b, new pg db_9ztnk37i_1"], "db_9ztnk37i_1", false),
        (&["db pg", "db pg, new sidecar db_9ztnk37i_1"], "", false),
    ];
    for (files, sources, has_left_file) in cases {
        let handover = read(&deploy_all(files)).into_values().next().unwrap_or_default();
        let unconfirmed = Vec::from_iter(&handover.ours | &handover.theirs).join(" ");
        assert_eq!(unconfirmed, *sources, "{files:?}");
        assert_eq!(handover.has_left_file, *has_left_file, "{files:?}");
    }
}

#[test]
fn a_service_replaces_only_one_that_it_begins_to_resemble() {
    let cases: &[(&[&str], usize)] = &[
        (&["db pg:16 a, web nginx a", "new pg:17 a"], 1),
        (&["db pg a", "new pg a", "db pg a, new pg a"], 0),
        (&["db pg", "new pg db_9ztnk37i_{{.Task.Slot}}"], 1),
        (&["db pg", "new pg db_data"], 0),
        (&["db pg a, new pg:16 a", "new pg:17 a"], 0),
        (&["db pg a, new mysql a", "new pg a"], 1),
        (&["db pg /a, new pg /restored", "new pg /a"], 1),
        (&["db shop a cache, new shop a", "new shop a cache"], 0),
    ];
    for (files, replaced) in cases {
        assert_eq!(
            Relation::Replaces.read(&deploy_all(files)).len(),
            *replaced,
            "{files:?}"
        );
    }
}

#[test]
fn a_permission_names_the_possible_rivals_and_lasts() {
    let mut stack = Stack::new();
    deploy_as_netctl(&mut stack, parse_file("db pg a, web nginx b"));
    let with_flag = Deployment {
        siblings: stack.clone(),
        may_share: parse_file("db pg a, web nginx b, twin other a, stranger nginx a")
            .into_iter()
            .collect(),
        ..Deployment::default()
    };

    let (name, spec) = parse_file("new other a").remove(0);
    write_service(&mut stack, &with_flag, &name, spec);
    deploy_as_docker(&mut stack, parse_file("new other a"));
    assert_eq!(
        stack[&name].spec.annotations[Relation::SharesWith.annotation()],
        "db,twin"
    );
}

#[test]
fn twins_without_common_files_part_without_a_handover() {
    for (file, has_handover) in [
        ("db pg, new pg", false),
        ("db pg a, new pg b", false),
        ("db pg a, new pg a", true),
    ] {
        let mut stack = Stack::new();
        deploy_as_docker(&mut stack, parse_file(file));

        let (name, mut spec) = parse_file(file).remove(1);
        spec.env.insert("RELEASE".into(), "2".into());
        deploy_as_docker(&mut stack, vec![(name.clone(), spec)]);
        assert_eq!(!read(&stack[&name].spec).is_empty(), has_handover, "{file}");
    }
}
