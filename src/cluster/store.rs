//! The replicated key/value store. It is for cluster settings and locks, not for application data,
//! because every node holds all of it in memory.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use super::Uuid;
use crate::raft::{EntryId, LogIndex, NodeId, Term};

/// The longest key, in bytes of UTF-8; `kv_max_key_bytes` can only lower it.
pub const KEY_BYTES_MAX: usize = 256;
/// The longest value, in bytes of UTF-8; `kv_max_value_bytes` can only lower it.
pub const VALUE_BYTES_MAX: usize = 8192;
/// The size of an item without its key and value, about as in memory and more than in a snapshot.
/// Without it, millions of tiny items would not reach the size limit.
pub const ITEM_BYTES: u64 = 64;

/// The key of ramd's record of a rolling restart. It is in the store because the restart for a new
/// version of pgraft runs before the cluster version allows new commands.
pub const OPERATION_KEY: &str = "\u{1}pgraft operation";
/// The key of its record of a major upgrade.
pub const UPGRADE_KEY: &str = "\u{1}pgraft upgrade";

/// Whether the key belongs to ramd. SQL neither shows nor changes its value, and the limits of the
/// store do not apply to it.
pub fn is_of_ramd(key: &str) -> bool {
    [OPERATION_KEY, UPGRADE_KEY].contains(&key)
}

/// A change of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: String,
    },
    /// Removes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
    /// Sets the value of a key if it has the expected value.
    Cas {
        /// The key.
        key: String,
        /// The expected value; `None` if the key must not exist.
        expected: Option<String>,
        /// The new value.
        value: String,
    },
}

/// Why a key or value is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitError {
    /// The key is empty.
    KeyEmpty,
    /// The key [`is_of_ramd`].
    KeyReserved,
    /// The key is longer than the limit.
    KeyTooLong {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The new or expected value is longer than the limit.
    ValueTooLong {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
}

impl fmt::Display for LimitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LimitError::KeyEmpty => f.write_str("the key is empty"),
            LimitError::KeyReserved => f.write_str("the key is reserved for pgraft"),
            LimitError::KeyTooLong { bytes, max } => {
                write!(f, "the key has {bytes} bytes, at most {max} are allowed")
            }
            LimitError::ValueTooLong { bytes, max } => {
                write!(f, "the value has {bytes} bytes, at most {max} are allowed")
            }
        }
    }
}

impl std::error::Error for LimitError {}

/// Checks a key, which may have at most `max` bytes.
pub fn check_key(key: &str, max: usize) -> Result<(), LimitError> {
    match key.len() {
        0 => Err(LimitError::KeyEmpty),
        bytes if bytes > max => Err(LimitError::KeyTooLong { bytes, max }),
        _ => Ok(()),
    }
}

impl Change {
    /// The key.
    pub fn key(&self) -> &str {
        match self {
            Change::Put { key, .. } | Change::Delete { key } | Change::Cas { key, .. } => key,
        }
    }

    /// The new value, if any.
    pub fn value(&self) -> Option<&str> {
        match self {
            Change::Put { value, .. } | Change::Cas { value, .. } => Some(value),
            Change::Delete { .. } => None,
        }
    }

    /// Checks the key and the values against these limits.
    pub fn check(&self, key_bytes_max: usize, value_bytes_max: usize) -> Result<(), LimitError> {
        check_key(self.key(), key_bytes_max)?;
        let expected = match self {
            Change::Cas { expected, .. } => expected.as_deref(),
            _ => None,
        };
        match self.value().into_iter().chain(expected).map(str::len).max() {
            Some(bytes) if bytes > value_bytes_max => {
                Err(LimitError::ValueTooLong { bytes, max: value_bytes_max })
            }
            _ => Ok(()),
        }
    }
}

/// Identifies a request to change the store. The state machine executes it at most once, even if
/// several leaders propose it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// The node whose backend sent the request.
    pub node: NodeId,
    /// Its data directory.
    pub directory: Uuid,
    /// The run of that node, by `Identity::boots`: higher after each start.
    pub session: u64,
    /// The number of the request in that run, from 1.
    pub serial: u64,
    /// The lowest serial that was still open: the outcomes of older requests can be forgotten, and
    /// older requests must not be executed any more. Invariant: `oldest <= serial`.
    pub oldest: u64,
}

/// The value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// The value.
    pub value: String,
    /// The number of changes since the key was created, which is the first one.
    pub version: u64,
    /// The index of the log entry that changed it last.
    pub mod_index: LogIndex,
    /// That entry's term.
    pub term: Term,
}

/// All keys and their values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Store {
    items: BTreeMap<String, Item>,
    /// Invariant: the sum of `item_bytes` over `items`.
    bytes: u64,
}

/// The size of an item, as limited by `kv_max_store_bytes`.
pub fn item_bytes(key: &str, value: &str) -> u64 {
    (key.len() + value.len()) as u64 + ITEM_BYTES
}

impl Store {
    /// The item of a key.
    pub fn get(&self, key: &str) -> Option<&Item> {
        self.items.get(key)
    }

    /// The keys with this prefix, in the order of their bytes.
    pub fn keys<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a String> {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let keys = self.items.range::<str, _>(from).map(|(key, _)| key);
        keys.take_while(move |key| key.starts_with(prefix))
    }

    /// All items, in the order of the keys' bytes.
    pub fn items(&self) -> impl ExactSizeIterator<Item = (&String, &Item)> {
        self.items.iter()
    }

    /// The size of the store, as limited by `kv_max_store_bytes`.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Applies the change of a log entry. Returns whether the store changed.
    pub(super) fn change(&mut self, entry: EntryId, change: Change) -> bool {
        match change {
            Change::Put { key, value } => self.set(entry, key, value),
            Change::Delete { key } => match self.items.remove(&key) {
                Some(item) => {
                    self.bytes -= item_bytes(&key, &item.value);
                    return true;
                }
                None => return false,
            },
            Change::Cas { key, expected, value } => {
                if self.items.get(&key).map(|item| &item.value) != expected.as_ref() {
                    return false;
                }
                self.set(entry, key, value);
            }
        }
        true
    }

    fn set(&mut self, entry: EntryId, key: String, value: String) {
        self.bytes += item_bytes(&key, &value);
        let (mod_index, term) = (entry.index, entry.term);
        match self.items.get_mut(&key) {
            Some(item) => {
                self.bytes -= item_bytes(&key, &item.value);
                *item = Item { value, version: item.version + 1, mod_index, term };
            }
            None => {
                let item = Item { value, version: 1, mod_index, term };
                self.items.insert(key, item);
            }
        }
    }
}

impl From<BTreeMap<String, Item>> for Store {
    fn from(items: BTreeMap<String, Item>) -> Store {
        let bytes = items.iter().map(|(key, item)| item_bytes(key, &item.value)).sum();
        Store { items, bytes }
    }
}
