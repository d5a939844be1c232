//! Lists every label and annotation that begins with `netd.`. docs/reference/labels.md is generated from these lists.
//!
//! `xtask/tests/manual/labels.rs` fails if the code uses a key that has no row here.

/// A label that users set.
#[cfg_attr(not(test), expect(dead_code, reason = "only the manual shows the descriptions"))]
pub(super) struct Label {
    pub(super) key: &'static str,
    /// The valid values, or examples of them.
    values: &'static str,
    /// The flag or command of netctl that has the same effect.
    flag: Option<&'static str>,
    effect: &'static str,
}

/// A label or annotation that netd's own programs set.
#[cfg_attr(not(test), expect(dead_code, reason = "only the manual shows the meaning"))]
pub(super) struct OwnKey {
    pub(super) key: &'static str,
    /// Whether a user's request may have it as a label, as when it sends back a service that it read.
    pub(super) is_accepted: bool,
    meaning: &'static str,
}

pub(super) const OF_SERVICES: &[Label] = &[
    Label {
        key: "netd.allow-from",
        values: "`192.0.2.0/24`, `all`",
        flag: Some("--allow-from"),
        effect: "Lets only these clients reach the [published ports](publishing.md).",
    },
    Label {
        key: "netd.allow-link-local",
        values: "an address, `none`",
        flag: Some("--allow-link-local"),
        effect: "Lets the tasks reach [a cloud's metadata service](policy.md).",
    },
    Label {
        key: "netd.allow.from",
        values: "`web:5432`",
        flag: Some("policy allow"),
        effect: "Adds a rule of policy that lets this client reach this port of the service.",
    },
    Label {
        key: "netd.allow.to",
        values: "`203.0.113.0/24:443`",
        flag: Some("policy allow"),
        effect: "Adds a rule of policy that lets the service reach this server.",
    },
    Label {
        key: "netd.devices",
        values: "`/dev/ttyUSB0`",
        flag: Some("--device"),
        effect: "Gives the containers [devices of the host](containers.md).",
    },
    Label {
        key: "netd.drain-delay",
        values: "`5s`",
        flag: Some("--drain-delay"),
        effect: "Keeps a stopping task serving for this long, for proxies that poll for its address.",
    },
    Label {
        key: "netd.drain-timeout",
        values: "`30s`",
        flag: Some("--drain-timeout"),
        effect: "Gives the open connections of a stopping task this long to finish.",
    },
    Label {
        key: "netd.egress",
        values: "an address, one of each family, a service, `none`",
        flag: Some("--egress"),
        effect: "Chooses the service's [way out of the cluster](egress.md).",
    },
    Label {
        key: "netd.gateway",
        values: "`true`, `false`",
        flag: Some("--gateway"),
        effect: "Lets the tasks [forward packets for others](egress.md).",
    },
    Label {
        key: "netd.gpus",
        values: "`1`, `all`",
        flag: Some("--gpus"),
        effect: "Gives each container GPUs. Separate several requests with `;`.",
    },
    Label {
        key: "netd.https",
        values: "`NAME=PORT`, `NAME/PATH=PORT`, `none`",
        flag: Some("service publish https://NAME"),
        effect: "Serves that port of the tasks [at a domain name or a path](https.md).",
    },
    Label {
        key: "netd.https.certificate",
        values: "a secret's name",
        flag: Some("--certificate"),
        effect: "Uses your own certificate for all routes of the name.",
    },
    Label {
        key: "netd.https.challenge",
        values: "`http`, `dns`",
        flag: Some("--challenge"),
        effect: "Chooses how netd proves control of the name.",
    },
    Label {
        key: "netd.https.headers",
        values: "a line `NAME: VALUE` for each header",
        flag: Some("--header"),
        effect: "Sets headers of the responses.",
    },
    Label {
        key: "netd.https.password",
        values: "a secret's name, `none`",
        flag: Some("--password-secret"),
        effect: "Asks the route's clients for a password.",
    },
    Label {
        key: "netd.https.redirect",
        values: "`https://shop.example.com`",
        flag: Some("--redirect"),
        effect: "Redirects the route's requests.",
    },
    Label {
        key: "netd.https.strip-prefix",
        values: "`true`, `false`",
        flag: Some("--strip-prefix"),
        effect: "Removes the route's path from each request.",
    },
    Label {
        key: "netd.https.upstream",
        values: "`http`, `h2c`, `tls`",
        flag: Some("--upstream"),
        effect: "Says which protocol the tasks speak.",
    },
    Label {
        key: "netd.ip",
        values: "`10.77.0.11`, `keep`",
        flag: Some("--ip"),
        effect: "Fixes the addresses of the tasks.",
    },
    Label {
        key: "netd.ipc",
        values: "`host`, `private`, `shareable`, `none`, `service:NAME`",
        flag: Some("--ipc"),
        effect: "Chooses the IPC namespace. Only the label takes `service:NAME`.",
    },
    Label {
        key: "netd.network",
        values: "`service:NAME`",
        flag: None,
        effect: "Joins [the network namespace of that service](containers.md), such as a VPN client's.",
    },
    Label {
        key: "netd.pid",
        values: "`host`, `private`, `service:NAME`",
        flag: Some("--pid"),
        effect: "Chooses the PID namespace. Only the label takes `service:NAME`.",
    },
    Label {
        key: "netd.policy.in",
        values: "`off`, `audit`, `enforce`",
        flag: Some("--policy-in"),
        effect: "Sets the mode of [policy](policy.md) for incoming connections.",
    },
    Label {
        key: "netd.policy.out",
        values: "`off`, `audit`, `enforce`",
        flag: Some("--policy-out"),
        effect: "Sets the mode of policy for outgoing connections.",
    },
    Label {
        key: "netd.prefer",
        values: "`node`, `label:NAME`",
        flag: Some("--prefer"),
        effect: "Sends connections to [the nearest task](publishing.md).",
    },
    Label {
        key: "netd.privileged",
        values: "`true`, `false`",
        flag: Some("--privileged"),
        effect: "Gives the containers all capabilities and devices.",
    },
    Label {
        key: "netd.publish.address",
        values: "`ADDRESS`, `ADDRESS:PORT`",
        flag: Some("--publish"),
        effect: "Publishes the ports only on that address.",
    },
    Label {
        key: "netd.read-metrics",
        values: "`true`, `false`",
        flag: Some("--read-metrics"),
        effect: "Lets the tasks [read the metrics of all nodes](monitoring.md).",
    },
    Label {
        key: "netd.runtime",
        values: "`nvidia`",
        flag: Some("--runtime"),
        effect: "Chooses another runtime of the Docker engine.",
    },
    Label {
        key: "netd.share-data",
        values: "`true`, `false`",
        flag: Some("--share-data"),
        effect: "Lets another service [run the same program on the same files](volumes.md).",
    },
    Label {
        key: "netd.shm-size",
        values: "`1G`",
        flag: Some("--shm-size"),
        effect: "Sets the size of `/dev/shm`.",
    },
    Label {
        key: "netd.slow-start",
        values: "`true`, `false`",
        flag: Some("--slow-start"),
        effect: "Gives a task unlimited time to pass its first health check.",
    },
    Label {
        key: "netd.stack.home",
        values: "`any`",
        flag: None,
        effect: "Keeps a deployment from [pinning a service of a Compose project](stacks.md) to the node with the \
            project's volumes. On a pinned service, it stores the node's name here.",
    },
    Label {
        key: "netd.stop-when-cut-off",
        values: "`30s`, `never`",
        flag: Some("--stop-when-cut-off"),
        effect: "Stops a task when its node has lost the managers for that long, so that [shared \
            storage](volumes.md) has one writer.",
    },
    Label {
        key: "netd.tmpfs-owner.TARGET",
        values: "`UID:GID`",
        flag: None,
        effect: "Sets the owner of the tmpfs at that path, as in `netd.tmpfs-owner./run/app=70:70`.",
    },
    Label {
        key: "netd.vip",
        values: "`10.77.0.53`",
        flag: Some("--vip"),
        effect: "[Fixes the virtual address](networks.md) of the service.",
    },
    Label {
        key: "netd.volumes",
        values: "`stay`, `move`",
        flag: Some("--volumes"),
        effect: "Says whether a task [waits for the node with its data](volumes.md). `stay-all` is another name for `stay`.",
    },
];

pub(super) const OF_NETWORKS: &[Label] = &[
    Label {
        key: "netd.aux-address",
        values: "`10.77.0.2`",
        flag: Some("--aux-address"),
        effect: "Keeps this address out of use.",
    },
    Label {
        key: "netd.gateway",
        values: "`10.77.0.254`",
        flag: Some("--gateway"),
        effect: "Keeps the subnet's gateway address out of use. Tasks route through their node, so nothing answers \
            there.",
    },
    Label {
        key: "netd.ip-range",
        values: "`10.77.8.0/24`",
        flag: Some("--ip-range"),
        effect: "Makes netd [choose addresses](networks.md) only from this part of the subnet.",
    },
    Label {
        key: "netd.policy.in",
        values: "`off`, `audit`, `enforce`",
        flag: Some("--policy-in"),
        effect: "Sets the mode of [policy](policy.md) for connections to the services on the network.",
    },
    Label {
        key: "netd.policy.out",
        values: "`off`, `audit`, `enforce`",
        flag: Some("--policy-out"),
        effect: "Sets the mode of policy for the connections that these services open.",
    },
];

pub(super) const OF_NODES: &[Label] = &[Label {
    key: "netd.weight",
    values: "0 to 100",
    flag: Some("node label"),
    effect: "Multiplies the share of new connections that the node's tasks get. The default is 1.",
}];

/// Further spellings of labels of services, each with the usual one. No message suggests them.
pub(super) const OTHER_SPELLINGS: &[(&str, &str)] =
    &[("netd.device", "netd.devices"), ("netd.shm_size", "netd.shm-size")];

pub(super) const SET_BY_NETD: &[OwnKey] = &[
    OwnKey {
        key: "netd.service",
        is_accepted: false,
        meaning: "On a task's container, it names the service, such as `web`.",
    },
    OwnKey {
        key: "netd.task",
        is_accepted: false,
        meaning: "On a task's container, it names the task, such as `web.1`.",
    },
    OwnKey {
        key: "netd.runner",
        is_accepted: false,
        meaning: "On a task's container, it names the state directory of the netd-run that owns the container.",
    },
    OwnKey {
        key: "netd.history",
        is_accepted: false,
        meaning: "It marks a task's container that stays after it has ended.",
    },
    OwnKey {
        key: "netd.node",
        is_accepted: false,
        meaning: "On a container in Docker's list of all nodes, it names the node.",
    },
    OwnKey {
        key: "netd.unnamed.task",
        is_accepted: false,
        meaning: "On an unnamed volume that netd keeps, it names the task.",
    },
    OwnKey {
        key: "netd.unnamed.target",
        is_accepted: false,
        meaning: "On such a volume, it names the path at which the task mounts it.",
    },
    OwnKey {
        key: "netd.twin",
        is_accepted: false,
        meaning: "It marks a network in dockerd as the local stand-in for one of netd's networks.",
    },
    OwnKey {
        key: "netd.fixed-addresses",
        is_accepted: false,
        meaning: "It marks a stand-in that accepts `docker run --ip`.",
    },
    OwnKey {
        key: "netd.proxy",
        is_accepted: true,
        meaning: "It marks the service, network and secret of the HTTPS proxy, which netd manages.",
    },
    OwnKey {
        key: "netd.job",
        is_accepted: false,
        meaning: "It marks a secret of a job that netd runs itself, as for a DNS challenge. As an annotation of \
            that job, it says when netd has started the job.",
    },
    OwnKey {
        key: "netd.redacted",
        is_accepted: true,
        meaning: "On a confined worker, it marks a service whose values are hidden.",
    },
    OwnKey {
        key: "netd.registry-auth",
        is_accepted: false,
        meaning: "On a secret with a registry's credentials, it names the service that uses them.",
    },
    OwnKey {
        key: "netd.stack.pre-start",
        is_accepted: true,
        meaning: "It marks the jobs of a service with `pre_start`. On the service itself, it is a checksum of the \
            steps.",
    },
    OwnKey {
        key: "netd.stack.version-of",
        is_accepted: false,
        meaning: "On a later version of a secret or config, it names the first version.",
    },
    OwnKey {
        key: "netd.import.origin",
        is_accepted: true,
        meaning: "On an imported service, it holds the original's id and a hash of its specification.",
    },
    OwnKey {
        key: "netd.import.stopped",
        is_accepted: true,
        meaning: "On a swarm's service after the hand-over, it holds the former mode and nodes.",
    },
    OwnKey {
        key: "netd.import.slots",
        is_accepted: true,
        meaning: "On such a service, it names the node of each slot.",
    },
    OwnKey {
        key: "netd.pushed-from",
        is_accepted: true,
        meaning: "As a label or an annotation of a service, it holds the local name of its pushed image.",
    },
    OwnKey {
        key: "netd.address",
        is_accepted: false,
        meaning: "This annotation of a job's run names the floating address that the run moves.",
    },
    OwnKey {
        key: "netd.address.holder",
        is_accepted: false,
        meaning: "This annotation of such a run names the node that holds the address.",
    },
    OwnKey {
        key: "netd.address.job",
        is_accepted: false,
        meaning: "This annotation of such a run names the job that it is a copy of.",
    },
    OwnKey {
        key: "netd.address.manager",
        is_accepted: false,
        meaning: "This annotation of such a run names the manager that runs it.",
    },
    OwnKey {
        key: "netd.engine",
        is_accepted: false,
        meaning: "This annotation of a node describes its Docker engine.",
    },
    OwnKey {
        key: "netd.name",
        is_accepted: false,
        meaning: "This annotation of a service holds its name as you wrote it, if that has capitals.",
    },
    OwnKey {
        key: "netd.route-taken-at.ROUTE",
        is_accepted: false,
        meaning: "This annotation of a service holds the revision at which it took that route from another service.",
    },
    OwnKey {
        key: "netd.stack.inherited-guards",
        is_accepted: false,
        meaning: "This annotation of a service lists the guards that it has got from its predecessor, until one of \
            them changes or gets its label.",
    },
    OwnKey {
        key: "netd.deployment",
        is_accepted: false,
        meaning: "This annotation of a stack's job holds the number of the deployment that has last run it.",
    },
    OwnKey {
        key: "netd.stack.replaces",
        is_accepted: false,
        meaning: "This annotation of a service lists similar services that were in its stack, but no longer in the \
            file, when it was deployed.",
    },
    OwnKey {
        key: "netd.stack.shares-data-with",
        is_accepted: false,
        meaning: "This annotation of a service lists the services that `stack deploy --share-data` has allowed \
            beside it.",
    },
    OwnKey {
        key: "netd.stack.takes-over",
        is_accepted: false,
        meaning: "This annotation of a service lists the services of its stack whose files it may have taken over.",
    },
    OwnKey {
        key: "netd.setup.promotion-pending",
        is_accepted: false,
        meaning: "This annotation of the cluster says that `netctl setup` has yet to promote its managers.",
    },
    OwnKey {
        key: "netd.confines-workers",
        is_accepted: false,
        meaning: "This annotation of the cluster stores `worker-access=read` in an older format.",
    },
];

#[cfg(test)]
mod tests {
    use manual_blocks::{Table, code};

    use super::*;

    fn describe(labels: &[Label]) -> String {
        let mut table = Table::new(["label", "values or example", "effect", "in netctl"]);
        for label in labels {
            let mut keys = vec![label.key];
            keys.extend(
                OTHER_SPELLINGS
                    .iter()
                    .filter_map(|&(other, usual)| (usual == label.key).then_some(other)),
            );
            table.add_row([&code(keys), label.values, label.effect, &code(label.flag)]);
        }
        table.to_string()
    }

    #[test]
    fn generated_reference_is_current() {
        manual_blocks::check("labels.md", "labels of services", &describe(OF_SERVICES));
        manual_blocks::check("labels.md", "labels of networks", &describe(OF_NETWORKS));
        manual_blocks::check("labels.md", "labels of nodes", &describe(OF_NODES));

        let mut table = Table::new(["key", "meaning"]);
        for own in SET_BY_NETD {
            table.add_row([&code([own.key]), own.meaning]);
        }
        manual_blocks::check("labels.md", "set by netd", &table.to_string());
    }
}
