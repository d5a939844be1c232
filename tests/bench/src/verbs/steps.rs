//! The life cycle that each client runs. It leaves the cluster as it was.
//!
//! A line is a shell script without its first word, `docker` or `netctl`, for which `$CLI` stands further on. It runs in
//! the folder of the files. `$TAG` is a name that no other round uses, `$SIZE` the factor of the size, `$IMAGE` an image
//! on every node, `$ADDRESS` the node's own, and `$MANAGER` the address to join.
//! Changes detach, since `docker` would wait 5 s for nothing. `netctl stack deploy` does not, because it would return
//! before the leader has stored the services.

pub(super) struct Step {
    pub(super) name: &'static str,
    docker: &'static str,
    /// `None` if netctl has no such verb.
    netctl: Option<&'static str>,
    pub(super) node: &'static str,
    pub(super) counts_cpu: bool,
    /// A script for the manager that is not timed.
    pub(super) afterwards: Option<&'static str>,
}

impl Step {
    /// A step for which both clients have the same words.
    const fn new(name: &'static str, line: &'static str) -> Step {
        Step {
            name,
            docker: line,
            netctl: Some(line),
            node: "n1",
            counts_cpu: false,
            afterwards: None,
        }
    }

    const fn netctl(mut self, line: &'static str) -> Step {
        self.netctl = Some(line);
        self
    }

    const fn docker_only(mut self) -> Step {
        self.netctl = None;
        self
    }

    const fn on(mut self, node: &'static str) -> Step {
        self.node = node;
        self
    }

    const fn with_cpu(mut self) -> Step {
        self.counts_cpu = true;
        self
    }

    const fn then(mut self, script: &'static str) -> Step {
        self.afterwards = Some(script);
        self
    }

    pub(super) fn docker_line(&self) -> Option<String> {
        Some(format!("CLI=docker; docker {}", self.docker))
    }

    pub(super) fn netctl_line(&self) -> Option<String> {
        self.netctl.map(|line| format!("CLI=netctl; netctl {line}"))
    }
}

/// Creates a task that prints `$SIZE` MB in lines of 100 bytes, and waits until the cluster shows its last line.
macro_rules! print_and_wait {
    ($create:literal) => {
        concat!(
            $create,
            r#" sh -c "yes $(printf %099d 0) | head -n $((SIZE * 10000)); echo END; exec sleep 1d"
            until $CLI service logs --tail 1 $TAG 2>&1 | grep -q END; do sleep 0.2; done"#
        )
    };
}

#[rustfmt::skip]
pub(super) const STEPS: &[Step] = &[
    Step::new("info", "info").netctl("cluster inspect"),
    Step::new("ps", "ps").docker_only(),
    Step::new("events", "events --since 1 --until $(($(date +%s) - 1))").netctl("events --no-follow"),
    Step::new("swarm ca", "swarm ca").netctl("cluster ca show"),
    Step::new("swarm update", "swarm update --cert-expiry 2000h").netctl("cluster update -d cert-expiry=2000h")
        .then("docker swarm update --cert-expiry 2160h"),
    Step::new("join-token", "swarm join-token -q worker >token").netctl("cluster token -q worker >token"),

    Step::new("node ls", "node ls"),
    Step::new("node inspect", "node inspect n2"),
    Step::new("node update", "node update --label-add round=$TAG n2").netctl("node update -d --label-add round=$TAG n2"),
    Step::new("node drain", "node update --availability drain n3").netctl("node drain -d n3"),
    Step::new("node promote", "node promote n3").netctl("node promote -d n3")
        .then("until docker node ls | grep -q Reachable; do sleep 0.1; done"),
    Step::new("node demote", "node demote n3").netctl("node demote -d n3")
        .then("while docker node ls | grep -q Reachable; do sleep 0.1; done; sleep 2"),
    Step::new("swarm leave", "swarm leave").netctl("cluster leave").on("n3")
        .then("docker node rm --force n3 || true"),
    Step::new("swarm init", "swarm init --advertise-addr $ADDRESS").netctl("cluster init --advertise-addr $ADDRESS").on("n3").with_cpu(),
    Step::new("leave as the last", "swarm leave --force").netctl("cluster leave --force").on("n3"),
    Step::new("swarm join", "swarm join --token $(cat token) $MANAGER").netctl("cluster join $(cat token) $MANAGER").on("n3").with_cpu()
        .then("sleep 2"),

    Step::new("network create", "network create -d overlay $TAG").netctl("network create -d $TAG"),
    Step::new("network ls", "network ls"),
    Step::new("network inspect", "network inspect $TAG"),
    Step::new("secret create", "secret create $TAG data"),
    Step::new("secret ls", "secret ls"),
    Step::new("secret inspect", "secret inspect $TAG"),
    Step::new("secret rm", "secret rm $TAG"),
    Step::new("config create", "config create $TAG data"),
    Step::new("config ls", "config ls"),
    Step::new("config inspect", "config inspect $TAG"),
    Step::new("config rm", "config rm $TAG"),

    Step::new("service create", "service create -d --name $TAG --no-resolve-image --network $TAG --replicas 0 $IMAGE sleep 1d")
        .netctl("service create -d $TAG --no-resolve-image --network $TAG --replicas 0 --image $IMAGE -- sleep 1d"),
    Step::new("service ls", "service ls"),
    Step::new("service inspect", "service inspect $TAG"),
    Step::new("service update", "service update -d --env-add A=0 $TAG"),
    Step::new("20 updates", "service update -d --env-add A=1 $TAG; for n in $(seq 2 20); do $CLI service update -d --env-add A=$n $TAG; done").with_cpu(),
    Step::new("service rollback", "service rollback -d $TAG"),
    Step::new("service rm", "service rm $TAG").netctl("service rm -d $TAG"),
    Step::new("network rm", "network rm $TAG").netctl("network rm -d $TAG"),
    // netctl prints no row for a task without a node.
    Step::new("service ps of waiting tasks", "service ps waiting").docker_only(),
    Step::new("service scale", "service scale -d waiting=$((SIZE * 110))")
        .then("docker service scale -d waiting=$((SIZE * 100)); sleep 1"),

    Step::new("output", print_and_wait!("service create -d --name $TAG --no-resolve-image --constraint node.hostname==n1 --stop-signal KILL $IMAGE"))
        .netctl(print_and_wait!("service create -d $TAG --no-resolve-image --constraint node.hostname==n1 --stop-signal KILL --image $IMAGE --"))
        .with_cpu(),
    Step::new("service logs", "service logs $TAG >/dev/null"),
    Step::new("service ps", "service ps $TAG"),
    Step::new("node ps", "node ps n1").then("docker ps -q -f name=$TAG >container"),
    Step::new("exec", "exec $(cat container) true").netctl("exec $TAG -- true")
        .then("docker service rm $TAG; while docker ps -a | grep -q $TAG; do sleep 0.1; done"),

    Step::new("stack config", "stack config -c stack.yaml"),
    Step::new("stack deploy", "stack deploy --detach=true --resolve-image never -c stack.yaml $TAG")
        .netctl("stack deploy --resolve-image never -c stack.yaml $TAG").with_cpu(),
    Step::new("unchanged deploy", "stack deploy --detach=true --resolve-image never -c stack.yaml $TAG")
        .netctl("stack deploy --resolve-image never -c stack.yaml $TAG").with_cpu(),
    Step::new("stack ls", "stack ls"),
    Step::new("stack services", "stack services $TAG")
        .then("docker service scale -d ${TAG}_app0=1; until docker stack ps $TAG | grep -q 'Running  *Running'; do sleep 0.1; done"),
    Step::new("stack ps", "stack ps $TAG")
        .then("docker service scale -d ${TAG}_app0=0; sleep 2"),
    Step::new("stack rm", "stack rm $TAG").netctl("stack rm -d $TAG").with_cpu().then("sleep 1"),
];
