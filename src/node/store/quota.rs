//! The remaining quota of the key/value store, counting proposals that are not applied yet.

use std::collections::{BTreeMap, VecDeque};

use crate::cluster::store::item_bytes;
use crate::cluster::{Change, Store};
use crate::raft::LogIndex;

/// A proposal that is not applied yet.
#[derive(Debug)]
struct Proposal {
    index: LogIndex,
    key: String,
    growth: u64,
}

/// The proposals of one term as leader. Valid once all entries before them are applied.
#[derive(Debug, Default)]
pub struct StoreQuota {
    /// Ascending by index.
    proposals: VecDeque<Proposal>,
    /// The number of proposals for each key.
    keys: BTreeMap<String, u32>,
    /// The sum of their growth.
    growth: u64,
}

impl StoreQuota {
    /// The upper limit of the growth by `change`.
    fn growth_by(&self, store: &Store, change: &Change) -> u64 {
        let (key, Some(value)) = (change.key(), change.value()) else { return 0 };
        let bytes = item_bytes(key, value);
        match store.get(key) {
            // Without proposals for this key, the change replaces the present item.
            Some(item) if !self.keys.contains_key(key) => {
                bytes.saturating_sub(item_bytes(key, &item.value))
            }
            _ => bytes,
        }
    }

    /// Whether the store stays within `bytes_max` with `change`. A change that does not make the
    /// store larger always fits, even if the limit was lowered.
    pub fn fits(&self, store: &Store, change: &Change, bytes_max: u64) -> bool {
        let growth = self.growth_by(store, change);
        growth == 0 || store.bytes() + self.growth + growth <= bytes_max
    }

    /// `change` was proposed at `index`, behind all earlier proposals.
    pub fn proposed(&mut self, store: &Store, change: &Change, index: LogIndex) {
        let growth = self.growth_by(store, change);
        let key = change.key().to_owned();
        *self.keys.entry(key.clone()).or_default() += 1;
        self.growth += growth;
        self.proposals.push_back(Proposal { index, key, growth });
    }

    /// The log up to `index` is applied.
    pub fn applied(&mut self, index: LogIndex) {
        while let Some(proposal) = self.proposals.pop_front_if(|first| first.index <= index) {
            self.growth -= proposal.growth;
            if let Some(count) = self.keys.get_mut(&proposal.key) {
                *count -= 1;
                if *count == 0 {
                    self.keys.remove(&proposal.key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::store::ITEM_BYTES;

    /// A store with one key, `k`, which has three bytes.
    fn store() -> Store {
        use crate::cluster::Item;
        use crate::raft::Term;
        let item =
            Item { value: "abc".to_owned(), version: 1, mod_index: LogIndex(1), term: Term(1) };
        BTreeMap::from([("k".to_owned(), item)]).into()
    }

    fn put(key: &str, bytes: usize) -> Change {
        Change::Put { key: key.to_owned(), value: "x".repeat(bytes) }
    }

    #[test]
    fn proposals_count_until_they_are_applied() {
        let (mut quota, store) = (StoreQuota::default(), store());
        let max = store.bytes() + 2 * (ITEM_BYTES + 11);
        for index in 1..=2 {
            let change = put(&index.to_string(), 10);
            assert!(quota.fits(&store, &change, max));
            quota.proposed(&store, &change, LogIndex(index));
        }
        assert!(!quota.fits(&store, &put("3", 0), max));
        quota.applied(LogIndex(1));
        assert!(
            quota.fits(&store, &put("3", 10), max),
            "an applied proposal does not count any more"
        );
        assert!(!quota.fits(&store, &put("3", 11), max));
        quota.applied(LogIndex(7));
        assert_eq!((quota.growth, quota.keys.len()), (0, 0));
    }

    #[test]
    fn a_replaced_item_counts_by_the_difference() {
        let (quota, store) = (StoreQuota::default(), store());
        let max = store.bytes() + 4;
        assert!(quota.fits(&store, &put("k", 7), max));
        assert!(!quota.fits(&store, &put("k", 8), max));
        // Beyond the limit, changes that do not make the store larger still fit.
        assert!(quota.fits(&store, &put("k", 3), 0));
        assert!(quota.fits(&store, &Change::Delete { key: "k".to_owned() }, 0));
        assert!(!quota.fits(&store, &put("k", 4), 0));
    }

    /// Between a deletion and a new value of the same key, another key may use the free bytes.
    #[test]
    fn a_change_counts_in_full_while_another_one_of_its_key_is_in_progress() {
        let (mut quota, store) = (StoreQuota::default(), store());
        let max = store.bytes() + 1;
        quota.proposed(&store, &Change::Delete { key: "k".to_owned() }, LogIndex(1));
        assert!(!quota.fits(&store, &put("k", 3), max), "the present item will be gone");
        quota.applied(LogIndex(1));
        assert!(quota.fits(&Store::default(), &put("k", 3), max));
    }
}
