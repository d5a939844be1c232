//! Releases of a stack file: changed configs, `--only`, failures at each step, and `stack rollback`.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output};
use tests::{containers::in_task, docker_api::docker, inspect_service, managers::SETTLED};

use super::cluster;

const FILE: &str = "
x-base: &base
  image: IMAGE:1
  deploy: {update_config: {monitor: 300ms}}
services:
  db:
    <<: *base
    volumes: ['rows:/data']
    ports: ['5000:80']
  web:
    <<: *base
    environment: {WEB: one}
    configs: [page]
  migrate:
    image: IMAGE:1
    entrypoint: [echo, one]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
volumes: {rows: {}}
configs:
  page: {file: page.txt}
";
const NEW_WEB: Edit = ("WEB: one", "WEB: two");
const RENAME: Edit = ("  db:", "  store:");

/// A text of [`FILE`], and its replacement.
type Edit = (&'static str, &'static str);

pub(crate) fn story(lab: &Lab) -> Result<()> {
    let shop = Shop::open(lab)?;
    fails_with(&shop.host.netctl("stack rollback shop")?, "changed no service")?;
    fails_with(&shop.host.netctl("stack rollback absent")?, "there is no stack")?;

    shop.a_release_is_undone().context("a changed config")?;
    shop.only_one_service_is_deployed().context("--only")?;
    shop.a_refusal_stops_nothing().context("checks before --prune")?;
    shop.doubts_about_data_stop_nothing().context("data before --prune")?;
    shop.released_guards_stop_nothing().context("guards before --prune")?;
    shop.the_first_hint_restores().context("a failure after --prune")?;
    shop.ctrl_c_leaves_the_deployment_running().context("Ctrl-C")?;
    shop.dockers_deployment_is_undone().context("docker stack deploy")?;

    docker(shop.host, "stack rm shop")?.ok()?;
    fails_with(&shop.host.netctl("stack rollback shop")?, "there is no stack")?;
    cluster::wait_until_empty(lab)
}

pub(crate) fn pulls(lab: &Lab) -> Result<()> {
    let shop = Shop::open(lab)?;
    shop.a_deployment_waits_for_its_pull().context("a deployment")?;
    shop.a_rollback_pulls_first().context("a rollback")
}

fn fails_with(output: &Output, words: &str) -> Result<()> {
    println!("{}", output.all());
    ensure!(
        !output.success() && output.stderr.contains(words),
        "no failure with {words:?}"
    );
    Ok(())
}

struct Shop<'a> {
    lab: &'a Lab,
    host: &'a Host,
    image: String,
}

impl<'a> Shop<'a> {
    /// Forms the cluster, deploys the file, and writes a row.
    fn open(lab: &'a Lab) -> Result<Self> {
        let shop = Shop {
            lab,
            host: lab.host("n1")?,
            image: cluster::form(lab)?,
        };
        shop.write_page("first")?;
        shop.deploy(&[], "")?.ok()?;
        in_task(shop.host, "shop_db.1", "echo row >/data/rows")?;
        Ok(shop)
    }

    fn write_page(&self, content: &str) -> Result<()> {
        Ok(fs::write(self.lab.folder().join("page.txt"), content)?)
    }

    /// Writes the stack file, and returns the arguments with which either client deploys it.
    fn arguments(&self, edits: &[Edit], flags: &str) -> Result<String> {
        let text = edits
            .iter()
            .fold(FILE.to_owned(), |text, (old, new)| text.replace(old, new));
        let path = self.lab.folder().join("shop.yml");
        fs::write(&path, text.replace("IMAGE", &self.image))?;
        Ok(format!(
            "stack deploy --with-registry-auth -c {} {flags} shop",
            path.display()
        ))
    }

    fn deploy(&self, edits: &[Edit], flags: &str) -> Result<Output> {
        self.host.netctl(&self.arguments(edits, flags)?)
    }

    fn roll_back(&self, flags: &str) -> Result<String> {
        let said = self.host.netctl(&format!("stack rollback shop {flags}"))?.ok()?.all();
        println!("{said}");
        Ok(said)
    }

    fn check_web(&self, expected: &str) -> Result<()> {
        let found = in_task(self.host, "shop_web", "echo $RELEASE $WEB $(cat /page)")?;
        ensure!(found == expected, "web has {found:?}, not {expected:?}");
        Ok(())
    }

    fn revisions_of_siblings(&self) -> Result<[u64; 2]> {
        let [db, job] = ["shop_db", "shop_migrate"].map(|name| inspect_service(self.host, name));
        Ok([db?.service.changed, job?.service.changed])
    }

    fn a_release_is_undone(&self) -> Result<()> {
        let edits = [NEW_WEB, ("echo, one", "echo, two")];
        self.write_page("second")?;
        // The repeat changes nothing, and so is not the deployment to undo.
        for _ in 0..2 {
            self.deploy(&edits, "")?.ok()?;
        }
        self.write_page("first")?;
        fails_with(&docker(self.host, &self.arguments(&edits, "")?)?, "by shop_page.v2")?;

        self.host
            .netctl("service update shop_web --replicas 2 --allow-from 192.0.2.0/24")?
            .ok()?;
        let siblings = self.revisions_of_siblings()?;
        ensure!(
            self.roll_back("--dry-run")?
                .contains("shop_web would be rolled back: env.WEB, run.configs")
        );
        self.check_web("1 two second")?;

        self.roll_back("--detach")?;
        ensure!(self.roll_back("")?.contains("rolled back already (4/4 healthy)"));
        ensure!(self.revisions_of_siblings()? == siblings);
        ensure!(inspect_service(self.host, "shop_web")?.service.spec.allow_from.len() == 1);
        self.check_web("1 one first")
    }

    fn only_one_service_is_deployed(&self) -> Result<()> {
        fails_with(&self.deploy(&[], "--only web --prune")?, "cannot be used with")?;
        fails_with(&self.deploy(&[], "--only wev")?, "name one of db, migrate, web")?;
        fails_with(
            &self.deploy(&[RENAME, ("5000", "5001")], "--only store")?,
            "would leave shop_db writing",
        )?;

        let siblings = self.revisions_of_siblings()?;
        let shares_rows = ("configs: [page]", "configs: [page]\n    volumes: ['rows:/data']");
        self.deploy(&[("IMAGE:1", "IMAGE:2"), shares_rows], "--only web")?
            .ok()?;
        self.check_web("2 one first")?;
        // The rollback drops a volume, for which the tasks would wait.
        self.host.netctl("volume release shop_web /data")?.ok()?;
        self.roll_back("")?;
        ensure!(self.revisions_of_siblings()? == siblings);
        self.check_web("1 one first")
    }

    fn a_refusal_stops_nothing(&self) -> Result<()> {
        let _listener = self.host.spawn("listener", &["python3", "-m", "http.server", "5999"])?;
        cluster::wait_for("the host's program", || {
            self.host.sh("curl -s 127.0.0.1:5999")?.ok().map(drop)
        })?;

        // Without these, a route is refused for its certificate before its password is read.
        let settings = "acme-email=a@a.test acme-directory=https://127.0.0.1:1/none";
        self.host.netctl(&format!("cluster update {settings}"))?.ok()?;

        let before = cluster::generations_and_containers(self.lab)?;
        for (line, words) in [
            ("image: IMAGE:absent", ":absent"),
            ("volumes: ['/run/absent:/data']", "/run/absent"),
            ("ports: ['5999:80']", "5999"),
            ("volumes: ['c:/c']", "give the volume a longer name"),
            (
                "labels: {netd.https: a.test=80, netd.https.password: absent}",
                "existing secret",
            ),
        ] {
            fails_with(
                &self.deploy(&[RENAME, ("environment: {WEB: one}", line)], "--prune")?,
                words,
            )?;
            ensure!(cluster::generations_and_containers(self.lab)? == before, "{line}");
        }

        let overlap = (
            "volumes: {rows: {}}",
            "volumes: {rows: {}}\nnetworks: {default: {name: wide, ipam: {config: [{subnet: 10.0.0.0/8}]}}}",
        );
        fails_with(
            &self.deploy(&[RENAME, overlap], "--prune")?,
            "network wide: the subnet 10.0.0.0/8",
        )?;

        self.push_damaged_image()?;
        let damaged = ("ports: ['5000:80']", "image: IMAGE:damaged");
        let failure = self.deploy(&[RENAME, damaged], "--prune")?;
        fails_with(&failure, "unknown blob")?;
        fails_with(&failure, "has changed no service")?;
        ensure!(cluster::generations_and_containers(self.lab)? == before);
        Ok(())
    }

    fn doubts_about_data_stop_nothing(&self) -> Result<()> {
        let stranger = "run -d --name stranger --network none -v shop_busy:/busy";
        self.host.docker(&format!("{stranger} {}:1", self.image))?.ok()?;

        let before = self.revisions_of_siblings()?;
        let declared = ("{rows: {}}", "{rows: {}, busy: {}, fresh: {}}");
        for (mounts, words) in [
            ("'rows:/data', 'busy:/busy'", "which netd does not run"),
            ("'fresh:/data'", "shop_store could not start"),
        ] {
            for flags in ["--prune --dry-run", "--prune"] {
                fails_with(
                    &self.deploy(&[RENAME, declared, ("'rows:/data'", mounts)], flags)?,
                    words,
                )?;
                ensure!(self.revisions_of_siblings()? == before, "{mounts}");
            }
        }

        self.host
            .script("docker rm -f stranger; docker volume rm shop_busy", &[])?;
        self.a_mistyped_bind_stops_nothing()
    }

    fn a_mistyped_bind_stops_nothing(&self) -> Result<()> {
        // netd takes nothing below /run, where the lab's directories are, for data.
        self.host.script(
            "mkdir -p $1/srv/pages $1/srv/texts; mount --bind $1/srv /srv",
            &[&self.host.folder().to_string_lossy()],
        )?;

        let deploy = |service: &str| {
            let file = self.lab.folder().join("wiki.yml");
            let text = format!(
                "
services:
  {service}:
    image: {}:1
    volumes: ['/srv/{service}:/data']
    deploy: {{update_config: {{monitor: 300ms}}}}
",
                self.image
            );
            fs::write(&file, text)?;
            self.host.netctl(&format!(
                "stack deploy --with-registry-auth --prune -c {} wiki",
                file.display()
            ))
        };

        deploy("pages")?.ok()?;
        in_task(self.host, "wiki_pages.1", "echo row >/data/rows")?;
        lab::eventually("the bind is recorded", SETTLED, || {
            Ok(tests::managers::fresh(self.host, "/v1/volumes/register?binds=true")?.contains("wiki_pages"))
        })?;
        fails_with(&deploy("texts")?, "wiki_texts could not start")?;
        self.host.netctl("stack rm wiki")?.ok().map(drop)
    }

    /// A removed service has left guards on port 5002, and its gateway is gone.
    fn released_guards_stop_nothing(&self) -> Result<()> {
        let flags = "--replicas 0 --network shop_default --label com.docker.stack.namespace=shop";
        let guards = "--publish 5002:80 --allow-from 203.0.113.0/24 --egress shop_vpn";
        for line in [
            &format!("service create shop_vpn {flags} --gateway -- sleep 1"),
            &format!("service create shop_old {flags} {guards} -- sleep 1"),
            "service rm shop_old",
            "service rm shop_vpn",
        ] {
            self.host.netctl(line)?.ok()?;
        }

        let before = self.revisions_of_siblings()?;
        for (takes_port, words) in [
            (
                ("environment: {WEB: one}", "ports: ['5002:80']"),
                "shop_web would take over from shop_old",
            ),
            (("5000:80", "5002:80"), "shop_store inherits"),
        ] {
            fails_with(&self.deploy(&[RENAME, takes_port], "--prune")?, words)?;
            ensure!(self.revisions_of_siblings()? == before, "{words}");
        }
        Ok(())
    }

    /// The registry resolves the tag `damaged`, but has lost the image's layer.
    fn push_damaged_image(&self) -> Result<()> {
        let registry = self.lab.client()?;
        registry.script("touch /run/before", &[])?;
        let push = "tar c /etc/passwd | docker import -c 'CMD true' - $1; docker push $1; docker rmi $1";
        self.host.script(push, &[&format!("{}:damaged", self.image)])?;
        let remove = r"find /run/registry -name data -newer /run/before -exec gzip -t {} \; -delete";
        registry.script(remove, &[]).map(drop)
    }

    fn the_first_hint_restores(&self) -> Result<()> {
        let broken = ("environment: {WEB: one}", "entrypoint: ['false']");
        for _ in 0..2 {
            let failure = self.deploy(&[RENAME, broken], "--prune")?;
            fails_with(&failure, "netctl stack rollback shop")?;
        }
        self.check_rename_is_undone()
    }

    fn ctrl_c_leaves_the_deployment_running(&self) -> Result<()> {
        let script = r#"sh -c "echo \$\$; exec netctl $1" 2>&1 | {
            read -r pid
            while read -r line; do
                echo "$line"
                case $line in "service shop_store is"*) kill -INT $pid;; esac
            done
        }"#;
        let arguments = self.arguments(&[RENAME, NEW_WEB], "--prune")?;
        let said = self.host.script(script, &[&arguments])?.stdout;
        ensure!(
            said.contains("goes on") && said.contains("netctl stack cancel shop") && !said.contains("is deployed"),
            "{said}"
        );
        self.host.netctl("stack watch shop")?.ok()?;
        self.check_web("1 two first")?;
        self.check_rename_is_undone()
    }

    fn dockers_deployment_is_undone(&self) -> Result<()> {
        for _ in 0..2 {
            docker(self.host, &self.arguments(&[RENAME, NEW_WEB], "--prune")?)?.ok()?;
            cluster::wait_for("the new web", || self.check_web("1 two first"))?;
        }
        self.check_rename_is_undone()
    }

    /// Gives requests to the registry an nftables verdict.
    fn filter_registry(&self, verdict: &str) -> Result<()> {
        let chain = format!("chain input {{ type filter hook input priority 0; tcp dport 5000 {verdict}; }}");
        let rules = format!("table registry\ndelete table registry\ntable registry {{ {chain}; }}");
        self.lab
            .client()?
            .script(r#"echo "$1" | nft -f -"#, &[&rules])
            .map(drop)
    }

    /// Removes an image from the node, and returns its name with the digest.
    fn remove_image(&self, image: &str) -> Result<String> {
        let remove = "docker inspect -f '{{index .RepoDigests 0}}' $1; docker container prune -f >&2; \
                      docker rmi -f $(docker inspect -f '{{.Id}}' $1) >&2";
        Ok(self.host.script(remove, &[image])?.stdout.trim().to_owned())
    }

    fn a_deployment_waits_for_its_pull(&self) -> Result<()> {
        let pinned = self.remove_image(&format!("{}:2", self.image))?;
        let arguments = self.arguments(&[RENAME, ("IMAGE:1", "$PINNED")], "--prune --resolve-image never")?;
        let command = format!("env PINNED={pinned} netctl {arguments}");
        let before = cluster::generations_and_containers(self.lab)?;

        self.filter_registry("drop")?;
        fails_with(
            &self.host.sh(&format!("{command} --timeout 1s"))?,
            "is not pulled within --timeout",
        )?;
        ensure!(cluster::generations_and_containers(self.lab)? == before);

        self.filter_registry("accept")?;
        self.host
            .spawn("deployment", &["sh", "-c", &command])?
            .wait(SETTLED * 4)?
            .ok()?;
        self.check_web("2 one first")
    }

    fn a_rollback_pulls_first(&self) -> Result<()> {
        self.remove_image(&format!("{}:1", self.image))?;
        let before = cluster::generations_and_containers(self.lab)?;
        self.filter_registry("reject with tcp reset")?;
        self.roll_back("--dry-run")?;
        fails_with(&self.host.netctl("stack rollback shop")?, "has changed no service")?;

        self.filter_registry("drop")?;
        let mut rollback = self.host.spawn("rollback", &["netctl", "stack", "rollback", "shop"])?;
        rollback.line("waiting until its image is pulled", SETTLED)?;
        ensure!(cluster::generations_and_containers(self.lab)? == before);
        self.filter_registry("accept")?;
        rollback.wait(SETTLED * 4)?.ok()?;
        self.check_rename_is_undone()?;

        // A node that has the image needs no registry.
        let release = [("IMAGE:1", "IMAGE:2")];
        self.deploy(&release, "--only web")?.ok()?;
        self.filter_registry("reject with tcp reset")?;
        self.roll_back("")?;
        self.check_web("1 one first")?;

        self.filter_registry("accept")?;
        self.deploy(&release, "")?.ok()?;
        let former = inspect_service(self.host, "shop_web")?
            .service
            .previous
            .context("no update")?;
        self.remove_image(former.run().image.as_deref().context("no image")?)?;
        self.filter_registry("reject with tcp reset")?;
        self.roll_back("--no-pull --detach").map(drop)
    }

    fn check_rename_is_undone(&self) -> Result<()> {
        self.roll_back("")?;
        self.check_web("1 one first")?;
        ensure!(in_task(self.host, "shop_db.1", "cat /data/rows")? == "row");
        ensure!(inspect_service(self.host, "shop_db")?.service.ports.len() == 1);
        ensure!(inspect_service(self.host, "shop_store")?.service.spec.replicas == 0);
        self.host.netctl("service rm shop_store")?.ok().map(drop)
    }
}
