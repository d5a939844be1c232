//! A project with a database and a site on three managers. Each host dies in turn, and a hotfix begins at once.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, Tool, eventually};
use model::{ServiceSpec, api::ServiceInfo};
use tests::containers::{crash, in_task};
use tests::docker_api::{self, docker};
use tests::https::{import_caddy, self_signed};
use tests::managers::all_reached;
use tests::stores::{Client, Store};
use tests::tasks_of;

use super::scene::{FOLDER, says};

const LIMIT: Duration = Duration::from_secs(300);

/// `web` has a replica on each host, so one of them always waits for the dead host. `worker` has no placement, so
/// netctl binds it to the database's host, and must free it when that dies.
const PROJECT: &str = r#"
name: shop
x-quick: &quick
  update_config: {monitor: 500ms}
  rollback_config: {monitor: 500ms}
x-app: &app
  image: REGISTRY/app:1
  command: [sh, -c, "echo $$RELEASE >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
  environment: {RELEASE: "$RELEASE"}
  restart: always
  stop_signal: SIGKILL
services:
  db:
    image: REGISTRY/postgres:${POSTGRES:-1}
    restart: always
    stop_signal: SIGINT
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    healthcheck: {test: test -e /data/postmaster.pid, interval: 3s, start_period: 60s}
  web:
    <<: *app
    depends_on: {db: {condition: service_healthy, restart: true}}
    deploy:
      <<: *quick
      replicas: 3
      placement: {max_replicas_per_node: 1}
      labels: {netd.https: shop.test=8080, netd.https.certificate: site}
  worker:
    <<: *app
    depends_on: [db]
    pre_start: [{command: ["true"]}]
    deploy: {<<: *quick, replicas: 3}
  agent:
    <<: *app
    deploy: {<<: *quick, mode: global}
volumes:
  data:
"#;

#[test]
#[ignore = "lane docker"]
fn a_hotfix_and_its_rollback_succeed_with_each_host_dead() {
    tests::in_lab("compose-dead-hosts", 3, |lab| {
        let registry = set_up(lab)?;
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        deploy(n1, "good")?;
        let addresses = Vec::from_iter(lab.nodes().iter().map(|node| node.at(5432)));
        let client = Client::start(lab.client()?, Store::Postgres, &addresses)?;
        client.check("the first deployment")?;

        // n1 has the database.
        for (victim, leader, operator) in [(n2, n2, n3), (n3, n2, n1), (n1, n1, n2)] {
            netctl(operator, &format!("cluster transfer {}", leader.name()))?;
            let database = spec_of(operator, "shop_db")?;
            crash(victim)?;

            if victim.name() == "n3" {
                // The leader asks all nodes about a new subnet, and has not noticed the death yet.
                netctl(operator, "network create late")?;
            }
            hotfix_and_roll_back(lab, operator, victim).with_context(|| format!("without {}", victim.name()))?;
            if victim.name() == "n1" {
                the_waiting_database_is_left_alone(operator, &registry)?;
                other_commands_succeed(operator)?;
            }
            ensure!(spec_of(operator, "shop_db")? == database, "the database was changed");

            victim.start_docker()?;
            victim.power_on()?;
            victim.start_docker_driver()?;
            victim.start_docker_api()?;
            operator.sees_ready(3, LIMIT)?;
            all_reached(operator, 3)?;
            eventually("a clean status", LIMIT, || {
                operator.netctl("status")?.ok().map(|_| true)
            })?;
            client.check(&format!("the return of {}", victim.name()))?;
        }

        crash(n1)?;
        says(&netctl(n3, "stack rm shop")?, &["shop_db.1 may still run on n1"])
    });
}

#[test]
#[ignore = "lane docker"]
fn a_release_is_undone_after_the_death_of_its_home() {
    tests::in_lab("compose-dead-home", 3, |lab| {
        let registry = set_up(lab)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        deploy(n1, "good")?;
        n1.script(
            "docker tag $1/postgres:1 $1/postgres:2; docker push $1/postgres:2",
            &[&registry],
        )?;
        n1.script("printf 'RELEASE=bad\\nPOSTGRES=2' >$1/.env", &[FOLDER])?;
        netctl(n1, "stack deploy --spec compose --with-registry-auth")?;
        netctl(n2, "cluster transfer n2")?;
        crash(n1)?;

        let rollback = ["netctl", "stack", "rollback", "shop", "--timeout", "1h"];
        let output = n2.spawn("rollback", &rollback)?.wait(LIMIT)?;
        println!("{}", output.all());
        ensure!(output.code == 3, "{output:?}");
        says(
            &output,
            &[
                "shop_worker runs apart",
                "shop_db is rolled back, but none of its tasks can run without n1",
            ],
        )?;
        runs_release(lab, n2, "good")?;
        ensure!(spec_of(n2, "shop_db")?.labels[ServiceSpec::HOME_LABEL] == "n1");

        says(
            &netctl(n2, "stack rollback shop")?,
            &["rolled back already", "shop_db lacks 1 of 1 tasks"],
        )?;

        // The dead node may have the volume of a new sibling, which a hotfix does not need.
        let cache = "{services: {cache: {image: 'lab:1', volumes: ['cache:/data']}}, volumes: {cache: {}}}";
        n2.script(r#"echo "$1" >$2/compose.override.yaml"#, &[cache, FOLDER])?;
        ensure!(deploy(n2, "hotfix").is_err(), "the whole file is deployed");
        let hotfix = netctl(
            n2,
            "stack deploy --spec compose --with-registry-auth --only web --only worker --only agent",
        )?;
        let whole_stack = ["shop_db lacks 1 of 1 tasks until n1 is back", "(7/9 healthy)"];
        says(&hotfix, &whole_stack)?;
        runs_release(lab, n2, "hotfix")?;
        says(&netctl(n2, "stack rollback shop")?, &whole_stack)
    });
}

/// Forms the cluster, and gives each host the project. Returns the registry's address.
fn set_up(lab: &Lab) -> Result<String> {
    docker_api::form_cluster(lab)?;
    let n1 = lab.host("n1")?;
    let registry = lab.client()?.start_registry()?;
    let project = PROJECT.replace("REGISTRY", &registry);
    for node in lab.nodes() {
        node.docker_login(&registry)?;
        import_caddy(node)?;
        let install =
            r#"ln -sf $1 $DOCKER_CONFIG/cli-plugins/docker-compose; mkdir $2; printf %s "$3" >$2/compose.yaml"#;
        node.script(install, &[&Tool::Compose.find()?, FOLDER, &project])?;
        netctl(n1, &format!("node promote {}", node.name()))?;
    }

    let app = format!("{registry}/app:1");
    let postgres = format!("{registry}/postgres:1");
    n1.import_image(&app, &[], &[])?;
    Store::Postgres.import_image(n1, &app, &postgres, &[])?;
    n1.script("docker push $1; docker push $2", &[&app, &postgres])?;

    let site = self_signed(n1, "site", "DNS:shop.test")?;
    n1.script("cat $1.pem $1.key | netctl secret create site -", &[&site])?;
    Ok(registry)
}

fn hotfix_and_roll_back(lab: &Lab, operator: &Host, victim: &Host) -> Result<()> {
    let warning = format!("shop_web lacks 1 of 3 tasks until {} is back", victim.name());
    says(&deploy(operator, "hotfix")?, &[&warning, "shop_db is unchanged"])?;
    runs_release(lab, operator, "hotfix")?;

    netctl(operator, "stack rollback shop")?;
    runs_release(lab, operator, "good")
}

fn the_waiting_database_is_left_alone(operator: &Host, registry: &str) -> Result<()> {
    let move_tag = "docker tag lab:1 $1/postgres:1; docker push $1/postgres:1";
    operator.script(move_tag, &[registry])?;
    let lines = [
        "shop_db is unchanged",
        "shop_web is unchanged",
        "shop_db lacks 1 of 1 tasks until n1 is back",
    ];
    says(&deploy(operator, "good")?, &lines)
}

fn other_commands_succeed(operator: &Host) -> Result<()> {
    netctl(operator, "service scale shop_worker=2")?;
    netctl(operator, "service update shop_web --env-add A=1")?;
    netctl(operator, "service rollback shop_web")?;
    docker(operator, "service update --env-add A=1 shop_agent")?.ok()?;
    docker(operator, "service scale shop_worker=3")?.ok()?;

    operator.import_image("fix:1", &[], &["ENV FIX=1"])?;
    netctl(
        operator,
        "service create fix --image fix:1 --push --replicas 2 --publish 8081:80 --stop-signal KILL -- httpd -f",
    )?;
    netctl(operator, "service rm fix")?;

    // A further replica does need the dead host.
    netctl(operator, "service scale shop_web=2")?;
    let scaled = operator.netctl("service scale shop_web=3 --timeout 5s")?;
    ensure!(!scaled.success(), "{scaled:?}");
    says(&scaled, &["2 of 3 is ready"])
}

/// Checks the site, and each task of the application.
fn runs_release(lab: &Lab, operator: &Host, release: &str) -> Result<()> {
    let request = format!("curl -ksS --resolve shop.test:443:{} https://shop.test/", operator.v4());
    let page = lab.client()?.sh(&request)?.ok()?.stdout;
    ensure!(page.trim() == release, "the site shows {page:?}");

    for (service, count) in [("shop_web", 2), ("shop_worker", 3), ("shop_agent", 2)] {
        let mut found = Vec::new();
        for task in tasks_of(operator, service)?.iter().filter(|task| task.desired) {
            found.push(in_task(operator, &task.id.to_string(), "echo $RELEASE")?);
        }
        ensure!(found == vec![release; count], "{service} runs {found:?}");
    }
    Ok(())
}

fn spec_of(host: &Host, service: &str) -> Result<ServiceSpec> {
    let info: ServiceInfo = host.netctl(&format!("service inspect {service} -o json"))?.json()?;
    Ok(info.service.spec)
}

fn deploy(host: &Host, release: &str) -> Result<Output> {
    host.script("echo RELEASE=$1 >$2/.env", &[release, FOLDER])?;
    netctl(host, "stack deploy --spec compose --with-registry-auth")
}

/// Runs netctl in the project's folder. It may take long, and must succeed.
fn netctl(host: &Host, line: &str) -> Result<Output> {
    let started = Instant::now();
    let script = format!("cd {FOLDER}; netctl {line}");
    let output = host.spawn("netctl", &["sh", "-c", &script])?.wait(LIMIT)?;
    println!(
        "{}# netctl {line} ({:.0?})\n{}",
        host.name(),
        started.elapsed(),
        output.all()
    );
    output.ok()
}
