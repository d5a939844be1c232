//! Stores the fields of a Docker network that netd's own network lacks.
//!
//! They are kept as JSON in an annotation, a string that netd stores with the network. `request` writes it, and
//! responses are rendered from it. A network that netctl has created has no such annotation.

use std::collections::BTreeMap;

use model::{
    Annotations, Name,
    api::{DockerNetwork, EncryptionView, NetworkInfo},
    encryption::EncryptionPhase,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::json::is_default;

const ANNOTATION: &str = "docker.network";
/// The annotation with the name as the user typed it. It is set if the name has capitals, and for the ingress network.
pub(super) const TYPED_NAME: &str = "docker.name";
/// netd's name of the network that appears as `ingress`.
pub(super) const DEFAULT: &str = "default";

pub(super) const MTU_OPTION: &str = "com.docker.network.driver.mtu";
pub(super) const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkAnnotation {
    pub(super) attachable: bool,
    pub(super) options: BTreeMap<String, String>,
    #[serde(rename = "IPAM")]
    pub(super) ipam: Ipam,
    /// The body that creates the network in each node's Docker, unless it is an overlay.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) local: Option<Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Ipam {
    pub(super) driver: String,
    pub(super) options: BTreeMap<String, String>,
    pub(super) config: Vec<Pool>,
}

/// One entry of `IPAM.Config`: a subnet and its reserved addresses.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Pool {
    pub(super) subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "is_default")]
    pub(super) range: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) gateway: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) auxiliary_addresses: BTreeMap<String, String>,
}

impl NetworkAnnotation {
    /// Parses the annotation. Returns `None` if it is missing or damaged.
    pub(super) fn read(annotations: &Annotations) -> Option<NetworkAnnotation> {
        serde_json::from_str(annotations.get(ANNOTATION)?).ok()
    }

    pub(super) fn annotations(&self) -> Annotations {
        [(ANNOTATION.to_owned(), json!(self).to_string())].into()
    }
}

/// Whether plain containers may join. Networks from netctl have no such flag, and accept them.
pub fn is_attachable(info: &NetworkInfo) -> bool {
    NetworkAnnotation::read(&info.annotations).map_or(info.name.as_str() != DEFAULT, |annotation| annotation.attachable)
}

/// Returns what each node needs to create this network in its own dockerd, or `None` for an overlay.
pub fn docker_network(info: &NetworkInfo) -> Option<DockerNetwork> {
    Some(DockerNetwork {
        request: NetworkAnnotation::read(&info.annotations)?.local?.to_string(),
        id: info.meta.id.clone(),
        options: Default::default(),
    })
}

/// Whether each node's dockerd provides the network, such as a macvlan.
pub(crate) fn has_local_driver(annotations: &model::Annotations) -> bool {
    NetworkAnnotation::read(annotations).is_some_and(|annotation| annotation.local.is_some())
}

/// Returns the name of the network's driver.
pub fn driver(info: &NetworkInfo) -> String {
    let local = NetworkAnnotation::read(&info.annotations).and_then(|annotation| annotation.local);
    local.unwrap_or_default()["Driver"]
        .as_str()
        .unwrap_or("overlay")
        .to_owned()
}

/// Whether this is an overlay with `--opt encrypted`. As in Swarm, the option's value does not matter.
pub fn has_encrypted_option(annotations: &Annotations) -> bool {
    NetworkAnnotation::read(annotations)
        .is_some_and(|annotation| annotation.local.is_none() && annotation.options.contains_key("encrypted"))
}

/// Returns a warning if the network has `--opt encrypted`, but its traffic is not encrypted.
///
/// A stored network may have the option only in its annotation. Its tasks then run even without encryption.
pub fn unmet_protection(name: &Name, annotations: &Annotations, encryption: Option<&EncryptionView>) -> Option<String> {
    let is_encrypted = encryption.is_some_and(|view| view.phase == EncryptionPhase::On || view.networks.contains(name));
    if is_encrypted || !has_encrypted_option(annotations) {
        return None;
    }
    Some(format!(
        "network {name} has the option encrypted, but the cluster does not encrypt; \
             try: netctl cluster update encryption=on"
    ))
}
