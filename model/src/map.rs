//! An ordered map that shares memory between its versions.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::BTreeMap,
    fmt,
    marker::PhantomData,
    ops::{Bound, Index},
};

use imbl::{
    OrdMap,
    ordmap::{self, DiffItem},
};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
};

use crate::copy_on_write::Shared;

/// An ordered map like [`BTreeMap`] whose versions share equal parts. A clone is free, a change costs O(log n), and
/// comparing two versions costs only their difference. Serializes as a map.
pub struct Map<K, V>(OrdMap<K, Shared<V>>);

/// A key with different values in two maps: the key, the first map's value, the second map's value.
pub type Difference<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

impl<K: Ord + Clone, V: Clone> Map<K, V> {
    pub fn new() -> Self {
        Map(OrdMap::new())
    }

    /// Whether both are the same unchanged version. Costs O(1); `false` does not mean that they differ.
    pub fn same(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map(|v| &**v)
    }

    /// Like [`Map::get`], with the key that the map holds.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        self.0.get_key_value(key).map(|(k, v)| (k, &**v))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key).map(|v| &mut **v)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.0.contains_key(key)
    }

    /// Returns the former value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, Shared::new(value)).map(Shared::into_inner)
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key).map(Shared::into_inner)
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.0.entry(key).or_default()
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.0.iter())
    }

    /// The entries after `key`, or all without one. Finding the first costs O(log n).
    pub fn after(&self, key: Option<K>) -> impl Iterator<Item = (&K, &V)> {
        let range = (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.0.range::<_, K>(range).map(|(k, v)| (k, &**v))
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(k, _)| k)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, v)| v)
    }

    /// Differences from this map to `other`, ascending. Skips shared parts without comparing them.
    pub fn diff<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Difference<'a, K, V>>
    where
        V: PartialEq,
    {
        self.0.diff(&other.0).map(|item| match item {
            DiffItem::Add(k, v) => (k, None, Some(&**v)),
            DiffItem::Update {
                old: (_, old),
                new: (k, new),
            } => (k, Some(&**old), Some(&**new)),
            DiffItem::Remove(k, v) => (k, Some(&**v), None),
        })
    }
}

pub struct Iter<'a, K, V>(ordmap::Iter<'a, K, Shared<V>, imbl::shared_ptr::DefaultSharedPtr>);

impl<'a, K: Ord, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(k, v)| (k, &**v))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K: Ord, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.next_back().map(|(k, v)| (k, &**v))
    }
}

impl<K: Ord, V> ExactSizeIterator for Iter<'_, K, V> {}

impl<'a, K: Ord + Clone, V: Clone> IntoIterator for &'a Map<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Clone for Map<K, V> {
    fn clone(&self) -> Self {
        Map(self.0.clone())
    }
}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Map(OrdMap::default())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for Map<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Ord, V: Eq> Eq for Map<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.iter()).finish()
    }
}

impl<K: Ord + Clone, V: Clone, Q: Ord + ?Sized> Index<&Q> for Map<K, V>
where
    K: Borrow<Q>,
{
    type Output = V;
    fn index(&self, key: &Q) -> &V {
        &self.0[key]
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for Map<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (k, v) in entries {
            self.insert(k, v);
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for Map<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut out = Map::new();
        out.extend(entries);
        out
    }
}

impl<K: Ord + Clone, V: Clone> From<BTreeMap<K, V>> for Map<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        map.into_iter().collect()
    }
}

impl<K: Ord + Serialize, V: Serialize> Serialize for Map<K, V> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.0.iter())
    }
}

impl<'de, K: Ord + Clone + Deserialize<'de>, V: Clone + Deserialize<'de>> Deserialize<'de> for Map<K, V> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct Entries<K, V>(PhantomData<(K, V)>);
        impl<'de, K: Ord + Clone + Deserialize<'de>, V: Clone + Deserialize<'de>> Visitor<'de> for Entries<K, V> {
            type Value = Map<K, V>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut out = Map::new();
                while let Some((k, v)) = map.next_entry()? {
                    out.insert(k, v);
                }
                Ok(out)
            }
        }
        d.deserialize_map(Entries(PhantomData))
    }
}

/// Calls `visit` with the key, old and new value of every entry that was added, changed or removed, in key order.
pub fn each_difference<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
    mut visit: impl FnMut(&'a K, Option<&'a V>, Option<&'a V>),
) {
    let mut old = old.iter().peekable();
    let mut new = new.iter().peekable();
    while let (Some(&(old_key, old_value)), Some(&(new_key, new_value))) = (old.peek(), new.peek()) {
        match old_key.cmp(new_key) {
            Ordering::Less => {
                visit(old_key, Some(old_value), None);
                old.next();
            }
            Ordering::Greater => {
                visit(new_key, None, Some(new_value));
                new.next();
            }
            Ordering::Equal => {
                if old_value != new_value {
                    visit(old_key, Some(old_value), Some(new_value));
                }
                old.next();
                new.next();
            }
        }
    }

    for (key, value) in old {
        visit(key, Some(value), None);
    }
    for (key, value) in new {
        visit(key, None, Some(value));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn changed(from: &BTreeMap<u8, u8>, ops: &[(u8, Option<u8>)]) -> BTreeMap<u8, u8> {
        let mut out = from.clone();
        for (k, v) in ops {
            match v {
                Some(v) => drop(out.insert(*k, *v)),
                None => drop(out.remove(k)),
            }
        }
        out
    }

    proptest! {
        /// Compares with `BTreeMap`: content, differences after changes, serialization.
        #[test]
        fn is_a_map(
            first in proptest::collection::btree_map(any::<u8>(), any::<u8>(), 0..200),
            ops in proptest::collection::vec((any::<u8>(), any::<Option<u8>>()), 0..20),
        ) {
            let second = changed(&first, &ops);
            let a: Map<u8, u8> = first.clone().into();
            let mut b = a.clone();
            prop_assert!(a.same(&b));
            for (k, v) in &ops {
                let was = match v {
                    Some(v) => b.insert(*k, *v),
                    None => b.remove(k),
                };
                let _ = was;
            }
            for (map, plain) in [(&a, &first), (&b, &second)] {
                prop_assert!(map.iter().eq(plain.iter()));
                prop_assert_eq!(map.len(), plain.len());
                prop_assert!((0..=255).all(|k| map.get(&k) == plain.get(&k)));
                let octets = postcard::to_allocvec(map).unwrap();
                prop_assert_eq!(&octets, &postcard::to_allocvec(plain).unwrap());
                prop_assert_eq!(&postcard::from_bytes::<Map<u8, u8>>(&octets).unwrap(), map);
            }
            prop_assert_eq!(a == b, first == second);
            let keys = first.keys().chain(second.keys()).collect::<std::collections::BTreeSet<_>>();
            let differ = keys.into_iter().filter(|k| first.get(k) != second.get(k));
            let expected: Vec<_> = differ.map(|k| (k, first.get(k), second.get(k))).collect();
            prop_assert_eq!(a.diff(&b).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn is_a_map_in_json() {
        let map: Map<String, u8> = [("b".to_owned(), 2), ("a".to_owned(), 1)].into_iter().collect();
        assert_eq!(serde_json::to_string(&map).unwrap(), r#"{"a":1,"b":2}"#);
        assert_eq!(
            serde_json::from_str::<Map<String, u8>>(r#"{"b":2,"a":1}"#).unwrap(),
            map
        );
    }

    /// A value that counts its comparisons.
    #[derive(Clone)]
    struct Counted<'a>(u32, &'a std::cell::Cell<u32>);
    impl PartialEq for Counted<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.1.set(self.1.get() + 1);
            self.0 == other.0
        }
    }

    #[test]
    fn what_is_shared_is_not_compared() {
        let looks = std::cell::Cell::new(0);
        let a: Map<u32, Counted> = (0..10_000).map(|n| (n, Counted(n, &looks))).collect();
        let mut b = a.clone();
        b.insert(5000, Counted(1, &looks));
        b.remove(&7000);
        assert_eq!(a.diff(&b).map(|(k, _, _)| *k).collect::<Vec<_>>(), [5000, 7000]);
        assert_eq!(looks.get(), 1);
    }
}
