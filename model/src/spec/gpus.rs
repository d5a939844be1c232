//! A value of `--gpus`.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use super::AccessError;
use crate::defaults::is_default;

/// A request for GPUs. Without `count` and `ids`, a task shares all GPUs of its node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct GpuRequest {
    /// Number of GPUs that each task reserves. No other task with a count gets them.
    pub count: Option<u16>,
    /// Indexes or UUIDs of GPUs that the tasks share.
    #[serde(skip_serializing_if = "is_default")]
    pub ids: Vec<String>,
    /// Docker's device driver, such as `nvidia`. Default: any with the capabilities.
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    /// Capabilities besides `gpu`, such as `compute`.
    #[serde(skip_serializing_if = "is_default")]
    pub capabilities: Vec<String>,
    /// Options of the driver.
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
}

impl GpuRequest {
    pub fn check(&self) -> Result<(), AccessError> {
        let is_odd = |word: &String| word.is_empty() || word.contains(|c: char| !c.is_ascii_graphic() || c == ',');
        if self.count.is_some() && !self.ids.is_empty() {
            Err(AccessError::CountAndDevices)
        } else if self.driver == "cdi" {
            Err(AccessError::CdiDriver)
        } else if let Some(word) = self.ids.iter().chain(&self.capabilities).find(|word| is_odd(word)) {
            Err(AccessError::NotAGpu(word.clone()))
        } else {
            Ok(())
        }
    }
}

/// Splits into keys and their values. Unlike in Docker a list needs no quotes, since shells and YAML remove them.
fn fields(text: &str) -> Vec<(String, Vec<&str>)> {
    let mut fields: Vec<(String, Vec<&str>)> = Vec::new();
    let (mut quoted, mut in_list) = (false, false);
    for part in text.split(',') {
        let word = part.trim().trim_matches(['"', '\'']);
        match fields.last_mut() {
            Some((_, values)) if quoted || (in_list && !word.contains('=')) => values.push(word),
            _ => {
                let (key, value) = word.split_once('=').unwrap_or(("count", word));
                let key = key.trim().to_ascii_lowercase();
                in_list = ["device", "capabilities"].contains(&key.as_str());
                fields.push((key, vec![value.trim().trim_matches('"')]));
            }
        }
        quoted ^= part.matches('"').count() % 2 == 1;
        in_list &= !part.trim().ends_with('"');
    }
    fields
}

fn count(text: &str) -> Result<Option<u16>, AccessError> {
    if text.eq_ignore_ascii_case("all") || text == "-1" {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|_| AccessError::unexpected(text, "all, a number of GPUs, or device=ID"))
}

impl FromStr for GpuRequest {
    type Err = AccessError;

    fn from_str(text: &str) -> Result<GpuRequest, AccessError> {
        let (mut request, mut seen) = (GpuRequest::default(), BTreeSet::new());
        for (key, values) in fields(text) {
            let words = values.iter().map(|value| (*value).to_owned());
            match key.as_str() {
                _ if !seen.insert(key.clone()) => {
                    return Err(AccessError::RepeatedKey(key));
                }
                "count" => request.count = count(&values.join(","))?,
                "device" => request.ids = words.collect(),
                "driver" => request.driver = values.join(","),
                "capabilities" => request.capabilities = words.filter(|word| word != "gpu").collect(),
                "options" => {
                    let pairs = values.iter().map(|pair| pair.split_once('=').unwrap_or((pair, "")));
                    request.options = pairs.map(|(name, value)| (name.into(), value.into())).collect();
                }
                _ => {
                    return Err(AccessError::unexpected(
                        &key,
                        "count, device, driver, capabilities or options",
                    ));
                }
            }
        }
        if !seen.contains("count") && request.ids.is_empty() {
            request.count = Some(1);
        }
        request.check().map(|()| request)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gpus_are_read_with_and_without_quotes() {
        for (text, expected) in [
            (" ALL", json!({})),
            ("driver=nvidia", json!({"count": 1, "driver": "nvidia"})),
            ("device=0, 1", json!({"ids": ["0", "1"]})),
            ("'\"device=0,1\"'", json!({"ids": ["0", "1"]})),
            (
                "\"capabilities=gpu,video\",2",
                json!({"count": 2, "capabilities": ["video"]}),
            ),
            ("\"options=a=b,c=d\",count=-1", json!({"options": {"a": "b", "c": "d"}})),
        ] {
            assert_eq!(
                text.parse::<GpuRequest>(),
                Ok(serde_json::from_value(expected).unwrap()),
                "{text}"
            );
        }
        for text in ["some", "-2", "0,1", "1,device=0", "device=", "colour=red", "driver=cdi"] {
            assert!(text.parse::<GpuRequest>().is_err(), "{text}");
        }
    }
}
