#![allow(unreachable_pub, reason = "the macro declares public structs")]

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::Release;

field_set! {
    pub struct Sample {
        /// From the first of two releases.
        #[stored(place = 1, since = (0, 3))]
        pub switch: bool,
        #[stored(place = 3, since = (0, 3))]
        pub number: Option<u32>,
        #[stored(place = 2, since = (0, 4))]
        pub table: BTreeMap<u8, String>,
    }
}

fn sample(json: &str) -> Sample {
    serde_json::from_str(json).unwrap()
}

fn any_sample() -> impl Strategy<Value = Sample> {
    let table = prop::collection::btree_map(0..3u8, "[ab]", 0..2);
    (any::<bool>(), table, prop::option::of(0..2u32)).prop_map(|(switch, table, number)| Sample {
        switch,
        table,
        number,
    })
}

#[test]
fn equal_values_have_equal_bytes() {
    let one = sample(r#"{ "number": 0, "switch": false, "table": {"2": "b", "1": "a"} }"#);
    assert_eq!(one.json().unwrap(), r#"{"table":{"1":"a","2":"b"},"number":0}"#);
    assert_eq!(sample(r#"{"switch":false,"number":null}"#).json(), None);
}

#[test]
fn the_newest_field_decides_the_release() {
    let needs = |json| sample(json).requirement().map(|r| (r.release, r.field));
    assert_eq!(needs("{}"), None);
    assert_eq!(needs(r#"{"switch":true}"#), Some((Release(0, 3), "switch")));
    let both = r#"{"switch":true,"table":{"1":"a"}}"#;
    assert_eq!(needs(both), Some((Release(0, 4), "table")));
    // A reset names the field too.
    let reset = Patch::between(&sample(both), &sample(r#"{"switch":true}"#));
    assert_eq!(reset.requirement().unwrap().field, "table");
}

#[test]
fn a_patch_with_anything_unknown_or_malformed_is_an_error() {
    let read = serde_json::from_str::<Patch<Sample>>;
    assert!(read(r#"{"names":["switch"],"values":{}}"#).is_ok());
    for bad in [
        r#"{"names":["later"],"values":{}}"#,
        r#"{"names":["switch"],"values":{"later":1}}"#,
        r#"{"names":["switch"],"values":{"switch":"maybe"}}"#,
        r#"{"names":["switch"],"values":{"switch":true,"switch":false}}"#,
        r#"{"names":[],"values":{},"later":1}"#,
        r#"{"names":["switch"],"values":{"#,
    ] {
        assert!(read(bad).is_err(), "{bad}");
    }
}

proptest! {
    #[test]
    fn a_stored_patch_changes_exactly_the_fields_that_differed(
        old in any_sample(),
        new in any_sample(),
        other in any_sample(),
    ) {
        let stored = serde_json::to_string(&Patch::between(&old, &new)).unwrap();
        let patch: Patch<Sample> = serde_json::from_str(&stored).unwrap();
        let mut patched = other.clone();
        patch.apply(&mut patched);
        let expected = Sample {
            switch: if old.switch == new.switch { other.switch } else { new.switch },
            table: if old.table == new.table { other.table } else { new.table },
            number: if old.number == new.number { other.number } else { new.number },
        };
        prop_assert_eq!(patched, expected);
    }
}
