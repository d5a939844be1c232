//! The behaviours of the state machine that depend on the cluster's format.
//!
//! All managers must compute the same state from a log, whichever release has written it. So a change of
//! `State::apply` takes effect only from a new format on, and gets a flag in [`Rules`]. That includes the words of a
//! refusal or of a service's problem, because snapshots store them. A command that carries the leader's result needs no
//! flag, so prefer one.

use model::{ApiError, Intent, Release, ServiceSpec, fields::ClusterFields, format, spec::Behaviour};

/// The rules by which the log's next entry is applied.
///
/// Each flag says what netd does today. It is unset while the log has an older format, in which netd did not do that.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    format: Release,

    // From format 4 on.
    /// A service that finds no other place tries the nodes that it avoids.
    pub(crate) retries_avoided_nodes: bool,
    /// A restore fences all slots, and marks the other nodes as unmet.
    pub(crate) records_recovery: bool,

    // From format 5 on.
    /// A service in the endpoint mode dnsrr gets VIPs with its first HTTPS route.
    pub(crate) gives_vips_for_routes: bool,
    /// A node's new role or host name places the services that it concerns.
    pub(crate) places_after_role_or_name_change: bool,
    /// A removed service leaves a record of the unnamed volumes that it took over from Compose.
    pub(crate) remembers_volumes_of_compose: bool,

    // From format 6 on.
    /// The log keeps the record of replicas' files, and placement reads it.
    pub(crate) records_replica_files: bool,
    /// A change that is not aimed at a service drives none of its replicas off their files.
    pub(crate) spares_replica_files: bool,
    /// A service that stays with its data, and writes files, gets no additional task during an update.
    pub(crate) stops_writers_first: bool,
    /// A volume of the image still counts as one after an update has covered it with a named mount.
    pub(crate) keeps_covered_volumes_of_image: bool,
    /// The choice of a copy ignores the slots that no longer mount the volume.
    pub(crate) drops_former_users_of_copies: bool,
    /// A volume cannot move to a node on which an update could start a task on the unfinished copy.
    pub(crate) refuses_move_during_update: bool,
    /// The message of a waiting slot tells a node that is down from one that has left the cluster.
    pub(crate) explains_lost_nodes: bool,
    /// Spreading over labels counts the slots on nodes that take no more.
    pub(crate) spreads_over_full_nodes: bool,
    /// A gateway can be removed before the users in its own stack.
    pub(crate) removes_gateway_with_stack: bool,
    /// The confirmation of a handover keeps the service's rollout, and the target of its rollback.
    pub(crate) confirms_handovers: bool,
    /// A rollback skips the stop that an update has made for its `pre_start`.
    pub(crate) rolls_back_past_pre_start: bool,
    /// The message of a rollback that ends in trouble also says why the update had failed.
    pub(crate) keeps_reason_of_failed_update: bool,
    /// The refusal of a join with another role warns of data before it suggests removing the node.
    pub(crate) warns_of_data_on_role_conflict: bool,

    // From format 7 on.
    /// The policy `stay` always means all rules, for all data. [`model::data_rules::DataRules`] applies that.
    pub(crate) stay_means_all_rules: bool,
    /// The record of files has subpaths, and no longer takes the volumes of every plug-in for shared.
    pub(crate) records_subpaths: bool,
    /// The writers on shared storage have fences, which may be unlimited.
    pub(crate) fences_shared_storage: bool,
    /// Of the rivals for files on shared storage, the first to mount them wins, and not the oldest service.
    pub(crate) ranks_rivals_by_turn: bool,
    /// Another service goes on serving a replica's files only if it runs the same image.
    pub(crate) compares_images_of_servers: bool,
    /// Two writers of a stack count as different roles if their inputs differ.
    pub(crate) compares_inputs_of_writers: bool,
    /// Outside stacks, a new slot avoids the nodes on which the same program writes to its binds.
    pub(crate) separates_services_without_stack: bool,
    /// The bind of a socket is not data.
    pub(crate) ignores_bound_sockets: bool,
    /// A mount's source depends on the node only if `.Node` stands inside a template's action.
    pub(crate) finds_node_only_in_actions: bool,
    /// The message of a waiting slot names all earlier copies, and the remedies that lose no data.
    pub(crate) lists_all_remedies: bool,
    /// A new published port stays closed until the nodes have its policy.
    pub(crate) holds_new_ports: bool,
    /// WireGuard may use the port of the plain tunnel, since no node takes its packets for VXLAN.
    pub(crate) shares_tunnel_port: bool,
    /// The leader begins stop-first moves in batches, moves the tasks that an update replaces or that keep failing, and
    /// scales down by those that are not ready.
    pub(crate) paces_moves: bool,
    /// A slot that has ended for good stays on its node, but reserves nothing there.
    pub(crate) frees_ended_reservations: bool,
}

impl Rules {
    pub(crate) fn of(intent: &Intent) -> Rules {
        Rules::of_cluster(&intent.fields.cluster)
    }

    /// Like [`Rules::of`], for a caller that has only the cluster's fields.
    pub(crate) fn of_cluster(cluster: &ClusterFields) -> Rules {
        let format = cluster.format.unwrap_or(format::UNNAMED);
        let since = |minor| format >= Release(0, minor);
        Rules {
            format,

            retries_avoided_nodes: since(4),
            records_recovery: since(4),

            gives_vips_for_routes: since(5),
            places_after_role_or_name_change: since(5),
            remembers_volumes_of_compose: since(5),

            records_replica_files: since(6),
            spares_replica_files: since(6),
            stops_writers_first: since(6),
            keeps_covered_volumes_of_image: since(6),
            drops_former_users_of_copies: since(6),
            refuses_move_during_update: since(6),
            explains_lost_nodes: since(6),
            spreads_over_full_nodes: since(6),
            removes_gateway_with_stack: since(6),
            confirms_handovers: since(6),
            rolls_back_past_pre_start: since(6),
            keeps_reason_of_failed_update: since(6),
            warns_of_data_on_role_conflict: since(6),

            stay_means_all_rules: since(7),
            records_subpaths: since(7),
            fences_shared_storage: since(7),
            ranks_rivals_by_turn: since(7),
            compares_images_of_servers: since(7),
            compares_inputs_of_writers: since(7),
            separates_services_without_stack: since(7),
            ignores_bound_sockets: since(7),
            finds_node_only_in_actions: since(7),
            lists_all_remedies: since(7),
            holds_new_ports: since(7),
            shares_tunnel_port: since(7),
            paces_moves: since(7),
            frees_ended_reservations: since(7),
        }
    }

    /// Below format 4, refuses a default pool whose subnets are too small for pools of VIPs and blocks.
    pub(crate) fn check_small_default_subnets(self, prefix_len: u8) -> Result<(), ApiError> {
        let what = format!("a default pool with subnets of /{prefix_len}");
        self.require(Release(0, 4), &what)
    }

    /// Below format 7, refuses a service that opens Alibaba Cloud's metadata address, which is then open to all.
    pub(crate) fn check_alibaba_metadata(self) -> Result<(), ApiError> {
        self.require(Release(0, 7), "opening Alibaba Cloud's metadata address")
    }

    fn require(self, needed: Release, what: &str) -> Result<(), ApiError> {
        if self.format < needed {
            return Err(format::upgrade_unfinished_error(what, needed, self.format));
        }
        Ok(())
    }
}

/// Returns `spec` with the behaviour that the replicated state machine must assume.
///
/// Release 0.3 took `ports_optional` with `monitor_overlaps` for Swarm's behaviour, even without an image. Each
/// manager must compute the same state from the same commands, so that rule stays.
pub(crate) fn with_legacy_behaviour(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    if spec.ports_optional && spec.monitor_overlaps {
        spec.behaviour.get_or_insert(Behaviour::Swarm);
    }
    spec
}
