//! The JSON form of a service: the derived one, and for clients also the keys that they do not know.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

use super::{
    ServiceSpec,
    declaration::{AsJson, KEYS},
};
use crate::{defaults::is_default, unknown_keys};

pub(crate) fn serialize<S: Serializer>(spec: &ServiceSpec, to: S) -> Result<S::Ok, S::Error> {
    if spec.unknown_keys.is_empty() {
        return AsJson::serialize(spec, to);
    }
    let mut all = AsJson::serialize(spec, serde_json::value::Serializer).map_err(ser::Error::custom)?;
    for (key, value) in &spec.unknown_keys {
        all[key] = value.clone();
    }
    all.serialize(to)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ServiceSpec, D::Error> {
    let mut spec = if unknown_keys::are_kept() {
        with_unknown_keys(BTreeMap::deserialize(from)?).map_err(de::Error::custom)?
    } else {
        AsJson::deserialize(from)?
    };
    // A default that is written out must equal one that is left out.
    spec.runner.take_if(|name| name.as_str() == ServiceSpec::DEFAULT_RUNNER);
    spec.run.take_if(|run| is_default(run));
    Ok(spec)
}

fn with_unknown_keys(all: BTreeMap<String, Value>) -> serde_json::Result<ServiceSpec> {
    let (known, unknown_keys): (BTreeMap<_, _>, _) = all.into_iter().partition(|(key, _)| KEYS.contains(&key.as_str()));
    let spec = AsJson::deserialize(Value::from_iter(known))?;
    Ok(ServiceSpec { unknown_keys, ..spec })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Lb;

    #[test]
    fn a_client_keeps_an_unknown_key_and_everybody_else_refuses_it() {
        let read = || serde_json::from_str::<ServiceSpec>(r#"{"replicas":3,"keep_ips":true,"later":{"a":1}}"#);
        let spec = crate::keeping_unknown_keys(read).unwrap();
        assert!(spec.replicas == 3 && spec.keep_ips);
        assert_eq!(serde_json::json!(spec)["later"]["a"], 1);
        assert!(read().is_err());
    }

    #[test]
    fn traffic_is_flat_and_its_later_keys_are_left_out_at_their_defaults() {
        let text = r#"{"lb":"rr","source_ip":"masquerade","allow_from":["192.0.2.0/24"],"timeouts":{"udp_s":9}}"#;
        let spec: ServiceSpec = serde_json::from_str(text).unwrap();
        assert_eq!((spec.lb, spec.timeouts.udp_s), (Lb::Rr, Some(9)));
        let written = serde_json::to_value(&spec).unwrap();
        let plain = serde_json::to_value(ServiceSpec::default()).unwrap();
        assert_eq!(plain["lb"], "maglev");
        for key in ["source_ip", "allow_from", "timeouts"] {
            assert!(written.get(key).is_some() && plain.get(key).is_none(), "{key}");
        }
        let refused = serde_json::from_str::<ServiceSpec>(r#"{"traffic":{}}"#).unwrap_err();
        assert!(refused.to_string().contains("`allow_from`"), "{refused}");
    }
}
