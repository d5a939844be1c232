//! The addresses that the policy of a node without netd still trusts.

use anyhow::{Result, ensure};
use lab::Host;

use super::{
    scene::{Client, LIMIT, PEER, expect},
    strict::run_all,
};

#[test]
fn a_full_network_reuses_no_trusted_address() {
    tests::in_cluster("trusted", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        // Three VIPs and two endpoints leave one of the six addresses.
        let (db, web) = connect_web_to_db(n1, n2, "10.77.0.0/29")?;
        Client::attach(n1, "plain")?;

        // The address is released, and asked for again, before any verdict on n2.
        n2.kill_netd()?;
        run_all(n1, &["endpoint rm web-n1"])?;
        let refusal = format!("{:?}", Client::attach(n1, "cron").err());
        ensure!(refusal.contains("until netd runs on n2"), "{refusal}");

        n2.start_netd()?;
        let netns = n1.make_netns("heir")?;
        lab::eventually("the address to be free", LIMIT, || {
            let added = n1.netctl(&format!(
                "endpoint add heir --network app --service cron --netns {netns}"
            ))?;
            Ok(added.success())
        })?;
        let addresses = n1.sh_in(Some(&netns), "ip -4 address")?.ok()?.stdout;
        ensure!(addresses.contains(&format!("{}/", web.at.v4)), "{addresses}");
        expect(n1, Some(&netns), &[("tcp", db.at.v4.to_string(), 80, "dropped")])
    });
}

#[test]
fn a_block_keeps_a_trusted_address_beyond_its_quarantine_and_a_restart() {
    tests::in_cluster("withheld", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        let (db, web) = connect_web_to_db(n1, n2, "10.77.0.0/16")?;

        n2.kill_netd()?;
        run_all(n1, &["endpoint rm web-n1", "policy rm -d web db:80"])?;
        let file = n1.folder().join("state/endpoints.json");
        lab::eventually("the verdict", LIMIT, || {
            Ok(std::fs::read_to_string(&file)?.contains("withheld"))
        })?;

        // This ends the quarantine, in place of a minute's wait.
        n1.stop_netd()?;
        let mut table: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        table["resting"] = serde_json::json!([]);
        std::fs::write(&file, table.to_string())?;
        n1.start_netd()?;

        let cron = Client::attach(n1, "cron")?;
        ensure!(cron.at.v4 != web.at.v4, "cron has the address of web");
        cron.expect(&[("tcp", db.at.v4.to_string(), 80, "dropped")])
    });
}

/// Returns `db` on n2, and its only allowed client on n1.
fn connect_web_to_db<'a>(n1: &'a Host, n2: &'a Host, subnet: &str) -> Result<(Client<'a>, Client<'a>)> {
    run_all(
        n1,
        &[
            &format!("network create app --subnet {subnet} --policy-in enforce"),
            "service create db --network app --replicas 0",
            "service create web --network app --replicas 0",
            "service create cron --network app --replicas 0",
            "policy allow web db:80",
        ],
    )?;
    let db = Client::attach(n2, "db")?;
    n2.serve_in_netns(&db.at.netns, "db", &["python3", "-S", PEER, "serve"])?;
    let web = Client::attach(n1, "web")?;
    web.expect(&[("tcp", db.at.v4.to_string(), 80, "passes")])?;
    Ok((db, web))
}
