//! No prune takes a row from PostgreSQL or Redis, whoever has created their volumes, and whether or not netd-run runs.

use anyhow::{Context, Result, ensure};
use lab::{Engine, Host, Lab, eventually};
use tests::{
    docker_api::{docker, form_cluster},
    managers::SETTLED,
    stores::{Client, Store},
};

/// The kinds of services, each with the first digit of its published port.
const NAMED: (&str, u16) = ("named", 1);
/// Docker creates the volume of this kind, and netd begins to keep it later.
const LATE: (&str, u16) = ("late", 2);

/// Makes the volume `$1` one without netd's option, as an older release has left it.
const DROP_OPTION: &str = "cd /run/docker-data/volumes; mv $1/_data ../aside
    docker volume rm $1; docker volume create $1; mv -T ../aside $1/_data";

pub(super) fn story(lab: &Lab, engine: Engine) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.install_docker(engine)?;
    form_cluster(lab)?;

    let mut clients = Vec::new();
    for store in Store::ALL {
        store.import_image(n1, "lab:1", store.name(), &["VOLUME /data"])?;
        n1.netctl(&format!("image push {}", store.name()))?.ok()?;
        for kind in [NAMED, LATE] {
            let port = create(n1, store, kind)?;
            clients.push(Client::start(lab.client()?, store, &[n1.at(port)])?);
        }
    }
    let check = |after: &str| clients.iter().try_for_each(|client| client.check(after));
    check("the start")?;

    for store in Store::ALL {
        let name = store.name();
        docker(
            n1,
            &format!("service update -d --no-resolve-image --label-add netd.volumes=stay late-{name}"),
        )?
        .ok()?;
    }
    let mounts = "inspect -f {{.HostConfig.Mounts}} netd-keep-volumes";
    eventually("the holder to have both volumes", SETTLED, || {
        Ok(n1.docker(mounts)?.ok()?.stdout.matches("/volumes/").count() == 2)
    })?;
    let listed = n1.netctl("volume ls -o json")?.ok()?.stdout;
    ensure!(!listed.contains("netd-keep"), "{listed}");

    n1.kill_runner()?;
    n1.script("docker kill $(docker ps -qf label=netd.task)", &[])?;
    prune(n1, engine)?;
    n1.start_runner()?;
    check("a prune without netd-run")?;

    stop_stores(n1, "node drain --detach n1")?;
    prune(n1, engine)?;
    n1.netctl("node activate n1")?.ok()?;
    check("a prune of a drained node")?;

    stop_stores(
        n1,
        "service scale -d late-postgres=0 late-redis=0 named-postgres=0 named-redis=0",
    )?;
    n1.netctl("service rm named-redis")?.ok()?;
    n1.kill_runner()?;
    n1.script(DROP_OPTION, &["named-redis"])?;
    n1.start_runner()?;
    eventually("the recorded volume to get its option", SETTLED, || {
        let options = n1.docker("volume inspect -f {{.Options}} named-redis")?;
        Ok(options.stdout.contains("size"))
    })?;
    prune(n1, engine)?;
    create(n1, Store::Redis, NAMED)?;
    n1.netctl("service scale late-postgres=1 late-redis=1 named-postgres=1")?
        .ok()?;
    check("a prune of removed and idle stores")?;

    stop_stores(n1, "service rm late-postgres late-redis named-postgres named-redis")?;
    n1.netctl("volume rm named-postgres --node n1")?.ok()?;
    n1.script("docker volume rm $(docker volume ls -q)", &[]).map(drop)
}

/// Returns the published port.
fn create(host: &Host, store: Store, (kind, digit): (&str, u16)) -> Result<u16> {
    let name = format!("{kind}-{}", store.name());
    let image = host.netctl("image ls -q")?.ok()?.stdout;
    let image = image.lines().find(|image| image.contains(store.name()));
    let image = image.context("the image is gone")?;
    let port = digit * 10_000 + store.port();
    let data = match kind == NAMED.0 {
        true => format!("--mount src={name},dst=/data"),
        false => "--label netd.volumes=move".to_owned(),
    };

    let flags = format!(
        "-d --no-resolve-image -p {port}:{} --stop-signal INT {data}",
        store.port()
    );
    docker(host, &format!("service create --name {name} {flags} {image}"))?.ok()?;
    Ok(port)
}

/// Runs netctl's `command`, and waits until no container runs, not even the holder. Removes the ended ones.
fn stop_stores(host: &Host, command: &str) -> Result<()> {
    host.netctl(command)?.ok()?;
    eventually("the stores to stop", SETTLED * 2, || {
        let left = host.script("docker ps -q; docker volume ls -qf name=netd-parked", &[])?;
        ensure!(left.stdout.is_empty(), "{}", left.stdout);
        Ok(true)
    })?;
    host.docker("container prune -f")?.ok().map(drop)
}

/// Runs every prune on both sockets, and checks that they still delete a volume that is not netd's.
fn prune(host: &Host, engine: Engine) -> Result<()> {
    host.docker("volume create foreign")?.ok()?;
    for line in ["volume prune -f", "image prune -af", "system prune -af --volumes"] {
        host.docker(line)?.ok()?;
        docker(host, line)?.ok()?;
    }
    if engine == Engine::V28 {
        docker(host, "volume prune -af")?.ok()?;
    }
    ensure!(!host.docker("volume inspect foreign")?.success());
    Ok(())
}
