//! Verbs that take several names, of which one fails.

use serde_json::{Value, json};

use super::{Netd, error};

fn upgraded_netd() -> Netd {
    let netd = Netd::new();
    let upgrade = json!({"release": "0.6.0", "format": "0.6", "finished": true, "waits_for": []});
    netd.on("GET /v1/cluster/upgrade", &[(200, upgrade)]);
    netd
}

fn accepted() -> (u16, Value) {
    (200, json!({"revision": 7, "message": "accepted"}))
}

#[test]
fn rm_goes_on_after_an_unknown_name_and_returns_to_one_that_was_in_use() {
    for (verb, request) in [
        ("service rm -d", "DELETE /v1/services/NAME"),
        ("network rm -d", "DELETE /v1/networks/NAME"),
        ("volume rm --node beta", "POST /v1/volumes/NAME/remove"),
    ] {
        let netd = upgraded_netd();
        let in_use = (409, error("conflict", "it is in use", ""));
        netd.on(&request.replace("NAME", "used"), &[in_use.clone(), accepted()]);
        netd.on(&request.replace("NAME", "kept"), &[in_use]);
        netd.on(&request.replace("NAME", "user"), &[accepted()]);

        let outcome = netd.run(&format!("{verb} -q used nope kept user"));
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (1, "user\nused\n"),
            "{verb}: {}",
            outcome.err
        );
        assert!(outcome.err.contains("nope"), "{}", outcome.err);
        assert_eq!(outcome.err.matches("in use").count(), 1, "{}", outcome.err);
    }
}

#[test]
fn rm_of_nodes_and_files_stops_at_a_refusal_and_names_what_it_has_removed() {
    for (verb, request) in [
        ("secret rm", "DELETE /v1/secrets/NAME"),
        ("config rm", "DELETE /v1/configs/NAME"),
        ("node rm -d", "DELETE /v1/nodes/NAME?force=false"),
    ] {
        let netd = Netd::new();
        netd.on(&request.replace("NAME", "first"), &[accepted()]);
        netd.on(
            &request.replace("NAME", "used"),
            &[(409, error("conflict", "it is in use", ""))],
        );

        let ran = netd.run(&format!("{verb} -q first used last"));
        assert_eq!((ran.code, ran.out.as_str()), (1, "first\n"), "{verb}: {}", ran.err);
        assert!(ran.err.contains("not tried: last"), "{verb}: {}", ran.err);
        assert_eq!(netd.count(&request.replace("NAME", "last")), 0, "{verb}");
    }
}

#[test]
fn rm_does_not_suggest_creating_what_it_misses() {
    let netd = upgraded_netd();
    let missing = error("not_found", "there is no service nope", "netctl service create nope");
    netd.on("DELETE /v1/services/nope", &[(404, missing)]);
    assert_eq!(
        netd.run("service rm nope").err,
        "error: there is no service nope\ntry: netctl service ls\n"
    );
}

#[test]
fn a_node_without_its_flag_removes_no_volume() {
    let netd = upgraded_netd();
    assert_eq!(netd.run("volume rm data beta").code, 2);
    assert_eq!(netd.count("POST /v1/volumes/data/remove"), 0);
}

#[test]
fn a_change_that_stops_halfway_says_how_far_it_has_come() {
    let netd = upgraded_netd();
    netd.on("POST /v1/services/a/scale", &[accepted()]);
    netd.on("POST /v1/nodes/a", &[accepted()]);
    for (line, account) in [
        ("service scale a=1 b=2 c=3", "already accepted: a=1\n  not tried: c=3\n"),
        ("node pause a b c", "already accepted: a\n  not tried: c\n"),
    ] {
        let outcome = netd.run(line);
        assert!(outcome.code == 1 && outcome.err.contains(account), "{}", outcome.err);
    }
}
