//! The life of a real PostgreSQL database, with a client that records each committed row.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::containers::crash;
use tests::tasks_of;

use super::scene::{Scene, is_refused_at_once};

const LIMIT: Duration = Duration::from_secs(120);

/// Adds this machine's PostgreSQL to the image `$1`, and pushes it as `$2`.
const BUILD: &str = r#"
home=$(ls -d /usr/lib/postgresql/* | tail -1)
root=$(mktemp -d -p /run); cd $root; chmod 755 .
base=$(docker create $1); docker export $base | tar -x; docker rm $base
cp -rL --parents $home/bin/postgres $home/bin/initdb $home/lib/plpgsql.so $home/lib/dict_snowball.so /usr/share/postgresql /usr/share/zoneinfo/UTC .
ldd $home/bin/postgres $home/bin/initdb | grep -o '[[:space:]]/[^ ]*' | sort -u | xargs cp --parents -t .
mkdir -m 700 data; chown 1000:1000 data
cat >start <<END
test -e /data/PG_VERSION || { $home/bin/initdb -D /data && echo 'host all all all trust' >>/data/pg_hba.conf; }
exec $home/bin/postgres -D /data -h '*' -k /tmp -c jit=off
END
tar -c . | docker import -c 'USER app' -c 'CMD ["/bin/sh", "/start"]' - $2
docker push $2; rm -r $root
"#;
const PROJECT: &str = r#"
name: shop
services:
  db:
    image: IMAGE
    restart: always
    stop_signal: SIGINT
    environment: {RELEASE: "${RELEASE:-1}"}
    ports: ["5432:5432"]
    volumes: ["data:/data"]
volumes:
  data:
"#;
const PSQL: &str = r#"psql=$(ls /usr/lib/postgresql/*/bin/psql | tail -1); sql() { timeout 5 $psql -qtA "host=$1 user=app dbname=postgres connect_timeout=2" -c "$2"; }"#;
/// Goes on with an empty database, as an application does.
const WRITE: &str = r#"
for row in $(seq 100000); do
    sql $1 "create table if not exists rows (id int); insert into rows values ($row)" 2>/dev/null && echo $row >>$2
    sleep 0.05
done"#;

struct Client<'a> {
    host: &'a Host,
    servers: String,
    record: String,
}

impl<'a> Client<'a> {
    fn start(lab: &'a Lab) -> Result<Client<'a>> {
        let host = lab.client()?;
        let servers = Vec::from_iter(lab.nodes().iter().map(|node| node.v4().to_string())).join(",");
        let record = host.folder().join("committed").display().to_string();
        fs::write(&record, "")?;
        host.keep(host.spawn(
            "writer",
            &["sh", "-c", &format!("{PSQL}{WRITE}"), "sh", &servers, &record],
        )?)?;
        Ok(Client { host, servers, record })
    }

    fn committed(&self) -> Result<BTreeSet<String>> {
        Ok(fs::read_to_string(&self.record)?.lines().map(str::to_owned).collect())
    }

    /// New rows are committed, and no earlier one is missing.
    fn check(&self, after: &str) -> Result<()> {
        let before = self.committed()?.len();
        eventually(&format!("commits after {after}"), LIMIT, || {
            Ok(self.committed()?.len() > before + 10)
        })?;
        let mut missing = self.committed()?;
        let count = missing.len();
        let stored = self
            .host
            .script(&format!("{PSQL}; sql $1 'select id from rows'"), &[&self.servers])?;
        stored.stdout.lines().for_each(|row| _ = missing.remove(row));
        println!("after {after}: {count} rows committed, {} missing", missing.len());
        ensure!(missing.is_empty(), "rows are missing after {after}: {missing:?}");
        Ok(())
    }
}

#[test]
#[ignore = "lane docker"]
fn no_committed_row_is_lost() {
    tests::in_lab("database-life", 3, story);
}

fn story(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    let (n1, n3) = (scene.manager, lab.host("n3")?);
    n3.netctl("cluster leave")?.ok()?;
    let image = scene.image.replace("idle", "postgres");
    n1.script(BUILD, &[&scene.image, &image])?;
    scene.write("compose.yaml", &PROJECT.replace("IMAGE", &image))?;
    scene.shell("docker compose up -d")?.ok()?;
    let client = Client::start(lab)?;
    client.check("compose up")?;

    is_refused_at_once(&scene.deploy("")?, "docker compose")?;
    let refused = n1.netctl("volume move shop_data n2")?;
    ensure!(refused.stderr.contains("which netd does not run"), "{refused:?}");
    let refused = n1.netctl(&format!("service create two --image {image} --with-registry-auth --volumes stay --mount type=volume,source=shop_data,target=/data"))?;
    ensure!(refused.stderr.contains("writes to the volume"), "{refused:?}");
    // The steps of docs/compose.md, "Moving from Compose".
    scene.deploy("--dry-run --share-data")?.ok()?;
    scene
        .shell("docker update --restart no $(docker compose ps -aq)")?
        .ok()?;
    scene.shell("docker compose stop")?.ok()?;
    scene.deploy("")?.ok()?;
    scene.shell("docker compose down")?.ok()?;
    client.check("the deployment")?;
    scene.write(".env", "RELEASE=2")?;
    scene.deploy("")?.ok()?;
    client.check("a change")?;
    n3.join(n1, &n1.join_token()?)?.ok()?;
    n1.sees_ready(3, LIMIT)?;
    scene.deploy("")?.ok()?;
    client.check("a new node")?;

    // This backup has the database on n1, where the source of the move stays.
    let backup = format!("{0}/backup --key-file {0}/key", n1.folder().display());
    fs::write(n1.folder().join("key"), "a passphrase of no worth")?;
    n1.netctl(&format!("cluster backup {backup}"))?.ok()?;
    scene
        .shell("netctl node drain n1 n2 --move-volumes && netctl node activate n1 n2")?
        .ok()?;
    runs_on(n1, "n3")?;
    client.check("a drain with a move")?;

    reboot_with_the_data_last(lab).context("the reboot")?;
    client.check("a staggered reboot")?;
    scene.shell("netctl stack rm shop")?.ok()?;
    scene.deploy("")?.ok()?;
    client.check("stack rm and a deployment")?;

    n1.kill_netd()?;
    fs::remove_dir_all(n1.folder().join("state"))?;
    n1.start_netd()?;
    scene
        .shell(&format!("netctl cluster restore {backup} --advertise-addr {}", n1.v4()))?
        .ok()?;
    // Only confined workers know of the move, so the operator must confirm it.
    let way_out = "netctl volume use shop_data n3";
    eventually("the question for the newest copy", LIMIT, || {
        Ok(n1.netctl("service ps shop_db")?.ok()?.stderr.contains(way_out))
    })?;
    scene.shell(way_out)?.ok()?;
    runs_on(n1, "n3")?;
    client.check("a restore")
}

fn runs_on(manager: &Host, node: &str) -> Result<()> {
    let tasks = tasks_of(manager, "shop_db")?;
    ensure!(
        tasks
            .iter()
            .filter(|task| task.desired)
            .map(|task| &task.hostname)
            .eq([node]),
        "{tasks:?}"
    );
    Ok(())
}

fn reboot_with_the_data_last(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(crash)?;
    for node in lab.nodes() {
        if node.name() == "n3" {
            eventually("the database to wait for n3", LIMIT, || {
                Ok(lab
                    .host("n1")?
                    .netctl("service ps shop_db")?
                    .stderr
                    .contains("waits for n3"))
            })?;
        }
        node.start_docker()?;
        node.power_on()?;
    }
    Ok(())
}
