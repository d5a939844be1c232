//! A stack file chooses the way out with a label, and `stack deploy` and `stack rm` keep the order that this needs.

use anyhow::{Result, ensure};
use lab::Host;
use model::api::ServiceInfo;
use tests::docker_api::{docker, form_cluster};
use tests::{in_lab, tasks_of};

use crate::egress::is_refused;

const GATEWAY: &str = "netd.gateway: 'true'";

#[test]
fn stacks_choose_their_way_out() {
    in_lab("egress-stack", 1, |lab| {
        form_cluster(lab)?;
        let stack = Stack(lab.host("n1")?);
        stack.bad_files_change_nothing()?;
        stack.gateways_come_first_and_go_last()?;
        stack.docker_removes_a_gateway_only_with_its_stack()?;
        stack.users_outside_keep_the_stack()
    });
}

/// The stack `shop` on this manager.
struct Stack<'a>(&'a Host);

/// A service's name, its only network, and its labels.
type Service<'a> = (&'a str, &'a str, &'a str);

impl Stack<'_> {
    /// Writes the stack file, and returns its path.
    fn write(&self, services: &[Service<'_>]) -> Result<String> {
        let mut file = "version: '3.8'\nnetworks: {front: {}, back: {}}\nservices:\n".to_owned();
        for (name, network, labels) in services {
            let run = "image: 'lab:1', command: [lab-tool, serve], stop_signal: SIGKILL";
            file += &format!("  {name}: {{{run}, networks: [{network}], deploy: {{labels: {{{labels}}}}}}}\n");
        }
        let path = self.0.folder().join("shop.yml");
        std::fs::write(&path, file)?;
        Ok(path.display().to_string())
    }

    fn deploy_line(&self, services: &[Service<'_>]) -> Result<String> {
        let path = self.write(services)?;
        Ok(format!("stack deploy -c {path} --prune --resolve-image never shop"))
    }

    fn deploy(&self, services: &[Service<'_>]) -> Result<()> {
        self.0.netctl(&self.deploy_line(services)?)?.ok().map(drop)
    }

    /// Checks that the file is refused with `words`, before any change.
    fn refuses(&self, services: &[Service<'_>], words: &str) -> Result<()> {
        let before = self.ways_out()?;
        let output = self.0.netctl(&self.deploy_line(services)?)?;
        ensure!(!output.success() && output.all().contains(words), "{output:?}");
        ensure!(output.stdout.is_empty() && self.ways_out()? == before, "{output:?}");
        Ok(())
    }

    /// All services of the cluster, such as `shop_app>shop_vpn shop_vpn`.
    fn ways_out(&self) -> Result<String> {
        let services: Vec<ServiceInfo> = self.0.netctl("service ls -o json")?.json()?;
        let describe = |info: &ServiceInfo| match &info.service.spec.egress {
            Some(egress) => format!("{}>{egress}", info.name),
            None => info.name.to_string(),
        };
        Ok(Vec::from_iter(services.iter().map(describe)).join(" "))
    }

    fn has(&self, expected: &str) -> Result<()> {
        let found = self.ways_out()?;
        ensure!(found == expected, "expected {expected:?}, found {found:?}");
        Ok(())
    }

    fn bad_files_change_nothing(&self) -> Result<()> {
        let app = ("app", "front", "netd.egress: vpn");
        self.refuses(&[app], "there is no such service")?;
        self.refuses(&[app, ("vpn", "front", "")], "not marked as a gateway")?;
        self.refuses(&[app, ("vpn", "back", GATEWAY)], "they share no network")?;
        self.refuses(&[("app", "front", "netd.egress: 203.0.113.9")], "no node has")?;
        self.refuses(
            &[
                ("a", "front", &format!("{GATEWAY}, netd.egress: b")),
                ("b", "front", &format!("{GATEWAY}, netd.egress: a")),
            ],
            "circle: shop_a -> shop_b -> shop_a",
        )
    }

    fn gateways_come_first_and_go_last(&self) -> Result<()> {
        let own = self.0.v4();
        let fixed = format!("netd.egress: {own}");
        self.deploy(&[("app", "front", &fixed), ("vpn", "front", "")])?;
        is_refused(self.0, "service update shop_app --egress vnp", "no service shop_vnp")?;
        self.has(&format!("shop_app>{own} shop_vpn"))?;
        let processes = || -> Result<Vec<_>> {
            let tasks = tasks_of(self.0, "shop_app")?;
            Ok(tasks.into_iter().map(|task| (task.id, task.pid)).collect())
        };
        let before = processes()?;

        // One deployment marks the gateway and chooses it. The next one turns the two around.
        self.deploy(&[("app", "front", "netd.egress: vpn"), ("vpn", "front", GATEWAY)])?;
        self.has("shop_app>shop_vpn shop_vpn")?;
        self.refuses(
            &[("app", "back", "netd.egress: vpn"), ("vpn", "back", GATEWAY)],
            "deploy once with the old and the new one",
        )?;
        self.refuses(&[("app", "front", "netd.egress: vpn")], "--prune cannot remove it")?;
        self.deploy(&[("app", "front", GATEWAY), ("vpn", "front", "netd.egress: app")])?;
        self.has("shop_app shop_vpn>shop_app")?;

        // The gateway is renamed.
        self.deploy(&[("app", "front", "netd.egress: vpn"), ("vpn", "front", GATEWAY)])?;
        self.deploy(&[("app", "front", "netd.egress: a-vpn"), ("a-vpn", "front", GATEWAY)])?;
        is_refused(self.0, "service rollback shop_app", "there is no service shop_vpn")?;
        self.has("shop_a-vpn shop_app>shop_a-vpn")?;
        ensure!(processes()? == before, "a change of the way out has restarted the task");
        Ok(())
    }

    fn docker_removes_a_gateway_only_with_its_stack(&self) -> Result<()> {
        is_refused(self.0, "service rm shop_a-vpn", "is the way out of shop_app")?;
        let refused = docker(self.0, "service rm shop_a-vpn")?;
        ensure!(refused.stderr.contains("is the way out of shop_app"), "{refused:?}");

        // The command goes by name, so the gateway comes first.
        docker(self.0, "stack rm --detach=false shop")?.ok()?;
        self.has("")?;
        self.deploy(&[("app", "front", "netd.egress: a-vpn"), ("a-vpn", "front", GATEWAY)])
    }

    fn users_outside_keep_the_stack(&self) -> Result<()> {
        let create = "service create guest --network shop_front --egress shop_a-vpn -- sleep 1000";
        self.0.netctl(create)?.ok()?;
        let before = self.ways_out()?;
        is_refused(self.0, "stack rm shop", "shop_a-vpn is the way out of guest")?;
        self.refuses(&[("app", "front", "")], "shop_a-vpn is the way out of guest")?;
        self.has(&before)?;

        self.0.netctl("service rm guest")?.ok()?;

        // So does a job of the stack that moves an address.
        let job = "--mode replicated-job --replicas 0 --image lab:1 --label com.docker.stack.namespace=shop";
        self.0
            .netctl(&format!("service create shop_move {job} -- lab-tool --help"))?
            .ok()?;
        self.0.netctl("address add 203.0.113.7 --moved-by shop_move")?.ok()?;
        is_refused(self.0, "stack rm shop", "so its stack stays")?;
        self.refuses(
            &[("app", "front", "")],
            "moves the address 203.0.113.7, so it cannot be removed",
        )?;
        self.0.netctl("address rm 203.0.113.7")?.ok()?;

        // A process goes with its stack, although Docker's clients do not see it.
        let process = "service create shop_process --label com.docker.stack.namespace=shop --detach -- sleep 1000";
        self.0.netctl(process)?.ok()?;
        self.0.netctl("stack rm shop")?.ok()?;
        self.has("")
    }
}
