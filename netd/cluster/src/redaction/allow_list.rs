//! Lists what a redacted service keeps: what every node needs for names, traffic, policy and the rules for data.
//!
//! A field, label or annotation that is not named here is hidden, and so is each new one.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    PRE_START_LABEL, STACK_LABEL, ServiceSpec,
    data_sharing::{Program, Relation, SHARE_LABEL, user_variables},
    handover,
    intent::Service,
    spec::{FileReference, Health, Mount, Probe, RunSpec},
};
use ring::hmac;
use serde::Serialize;

use super::{LABEL, hide_message};

/// The one variable that stands for all of a service's variables.
pub(super) const VARIABLES: &str = "NETD_REDACTED";

const LABELS: [&str; 11] = [
    STACK_LABEL,
    SHARE_LABEL,
    ServiceSpec::HOME_LABEL,
    "com.docker.compose.project",
    "com.docker.stack.image",
    "netd.allow-from",
    "netd.allow.from",
    "netd.allow.to",
    "netd.policy.in",
    "netd.policy.out",
    "netd.publish.address",
];

/// Each entry is the beginning of a key.
const ANNOTATIONS: [&str; 6] = [
    ServiceSpec::SPELLING,
    handover::ANNOTATION,
    "netd.address",
    "netd.job",
    "netd.proxy",
    "netd.route-taken-at",
];

/// Builds a value that has the named fields of `$from`, and defaults in the others.
macro_rules! keep {
    ($type:ty, $from:expr, $($field:ident)+) => {{
        let mut kept = <$type>::default();
        $(kept.$field.clone_from(&$from.$field);)+
        kept
    }};
}

/// Drops the labels that netd does not read on other nodes.
pub fn keep_known_labels(labels: &mut BTreeMap<String, String>) {
    labels.retain(|key, value| is_known_label(key, value));
}

fn is_known_label(key: &str, value: &str) -> bool {
    // Any other value of `PRE_START_LABEL` is a checksum of commands.
    LABELS.contains(&key) || (key, value) == (PRE_START_LABEL, "job")
}

pub(super) struct Mask<'a> {
    pub(super) key: hmac::Key,
    /// See [`super::Redactor::selectors`].
    pub(super) selectors: &'a BTreeSet<String>,
}

impl Mask<'_> {
    /// `kind` keeps equal values of different fields apart.
    pub(super) fn digest(&self, kind: &str, value: &impl Serialize) -> u64 {
        let text = serde_json::to_vec(&("redaction", kind, value)).unwrap_or_default();
        let tag = hmac::sign(&self.key, &text);
        u64::from_be_bytes(tag.as_ref().first_chunk().copied().unwrap_or_default())
    }

    fn word(&self, kind: &str, value: &impl Serialize) -> String {
        format!("redacted-{:016x}", self.digest(kind, value))
    }

    pub(super) fn service(&self, whole: &Service) -> Service {
        let mut service = keep!(Service, whole, index vips ports generation changed rollout problem);
        service.spec = self.spec(&whole.spec);
        service.previous = whole.previous.as_ref().map(|spec| self.spec(spec).into());
        if let Some(rollout) = &mut service.rollout {
            hide_message(&mut rollout.message);
            for group in &mut rollout.pending {
                *group.spec = self.spec(&group.spec);
            }
        }
        service
    }

    fn spec(&self, whole: &ServiceSpec) -> ServiceSpec {
        let mut spec = keep!(ServiceSpec, whole,
            networks mode replicas hostname publish endpoint_mode restart update rollback placement limits job
            lb source_ip allow_from timeouts sticky
            stop_grace_ms drain_timeout_ms attachable names_before_ready ports_optional monitor_overlaps runner aliases
            platforms swarm_placement generic_resources move_order unplaced restart_scope restart_backoff behaviour
            literal_aliases prefer port_ranges fixed_vips fixed_ips keep_ips host_access volumes stay_all joins
            stop_when_cut_off_ms slow_start allow_link_local allow_link_local_v6 https https_routes drain_delay_ms
            read_metrics policy_in policy_out gateway egress https_without_password update_stops_first rollback_stops_first
        );
        spec.default_bridge = whole.default_bridge.as_ref().map(|_| Default::default());
        for route in spec.https_routes.values_mut() {
            route.headers.clear();
        }

        spec.health = whole.health.clone().map(|health| Health {
            probe: Probe::Command(vec![self.word("probe", &health.probe)]),
            ..health
        });
        spec.command = self.command(whole);
        let variables = Vec::from_iter(user_variables(whole));
        if !variables.is_empty() {
            spec.env.insert(VARIABLES.to_owned(), self.word("env", &variables));
        }
        let run = self.run(whole);
        spec.run = (run != RunSpec::default()).then(|| run.into());

        let relations = [Relation::Replaces, Relation::SharesWith].map(Relation::annotation);
        spec.annotations = filter(&whole.annotations, |key, _| {
            ANNOTATIONS.iter().chain(&relations).any(|known| key.starts_with(known))
        });
        spec.labels = self.labels(whole, &whole.labels);

        // Scaling, and following a volume to another host, change nothing that is hidden.
        let mut hidden = whole.clone();
        hidden.replicas = 0;
        hidden.placement = Default::default();
        hidden.labels.remove(ServiceSpec::HOME_LABEL);
        spec.labels.insert(LABEL.to_owned(), self.word("spec", &hidden));
        spec
    }

    /// The digest has the form of an option if the command only gives options to the image's own program.
    fn command(&self, whole: &ServiceSpec) -> Vec<String> {
        if whole.command.is_empty() {
            return Vec::new();
        }
        let image = keep!(RunSpec, whole.run(), image);
        let runs_default = Program::new(&image, &whole.command).survives_rename_as(&Program::new(&image, &[]));
        let dashes = if runs_default { "--" } else { "" };
        vec![format!("{dashes}{}", self.word("command", &whole.command))]
    }

    fn run(&self, spec: &ServiceSpec) -> RunSpec {
        let whole = spec.run();
        let mut run = keep!(RunSpec, whole, image no_healthcheck cap_add cap_drop dns host_network);
        run.entrypoint = whole
            .entrypoint
            .as_ref()
            .map(|words| vec![self.word("entrypoint", words)]);
        run.user = whole.user.as_ref().map(|user| self.word("user", user));
        run.container_labels = self.labels(spec, &whole.container_labels);
        run.mounts = whole.mounts.iter().map(redact_mount).collect();
        // Their names tell two services of a stack apart, for the rule *one server*.
        let names = |files: &[FileReference]| files.iter().map(|file| keep!(FileReference, file, source)).collect();
        (run.secrets, run.configs) = (names(&whole.secrets), names(&whole.configs));
        run
    }

    /// Also keeps a label that a rule of policy selects by, or that a template puts into a name.
    fn labels(&self, spec: &ServiceSpec, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let of_mounts = spec.run().mounts.iter().flat_map(|mount| {
            let device = mount.driver_options.get("device");
            [&mount.source, &mount.target].into_iter().chain(device)
        });
        let templates = Vec::from_iter(of_mounts.chain(&spec.hostname).filter(|text| text.contains(".Labels")));
        filter(labels, |key, value| {
            is_known_label(key, value)
                || self.selectors.contains(&key.to_lowercase())
                || templates.iter().any(|text| text.contains(key))
        })
    }
}

/// Keeps what says where the files are. Of the flags in the option `o`, that is only the server's address.
fn redact_mount(whole: &Mount) -> Mount {
    let mut mount = keep!(Mount, whole, kind source target read_only no_copy driver subpath);
    mount.labels = filter(&whole.labels, is_known_label);
    mount.driver_options = filter(&whole.driver_options, |key, _| ["type", "device"].contains(&key));
    if !whole.driver_options.is_empty() {
        let mut flags = whole.driver_options.get("o").into_iter().flat_map(|all| all.split(','));
        let address = flags.find(|flag| flag.starts_with("addr=")).unwrap_or_default();
        mount.driver_options.insert("o".to_owned(), address.to_owned());
    }
    mount
}

fn filter(all: &BTreeMap<String, String>, is_kept: impl Fn(&str, &str) -> bool) -> BTreeMap<String, String> {
    let kept = all.iter().filter(|(key, value)| is_kept(key, value));
    kept.map(|(key, value)| (key.clone(), value.clone())).collect()
}
