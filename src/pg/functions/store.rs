//! The SQL functions of the replicated key/value store.
//!
//! The store holds UTF-8, whatever the encoding of the database is (`types::StoreText`). These
//! functions check the limits of the protocol. The leader checks the configured limits.

use pgrx::iter::SetOfIterator;
use pgrx::pg_extern;

use crate::cluster::store::is_of_ramd;
use crate::cluster::{Change, Found, KEY_BYTES_MAX, LimitError, Query, Read, VALUE_BYTES_MAX};
use crate::node::failures::beyond_limit;
use crate::pg::backend::command;
use crate::pg::{report, shared};

use super::row::{Row, row};
use super::types::{StoreText, stored};

#[pg_extern(sql = false)]
fn pgraft_kv_put(key: Option<&[u8]>, value: Option<&[u8]>) -> bool {
    shared::get_or_raise();
    let key = checked_key(key);
    change(Change::Put { key, value: checked_value("value", value) })
}

#[pg_extern(sql = false)]
fn pgraft_kv_delete(key: Option<&[u8]>) -> bool {
    shared::get_or_raise();
    change(Change::Delete { key: checked_key(key) })
}

/// NULL as `expected` means that the key must not exist.
#[pg_extern(sql = false)]
fn pgraft_kv_cas(key: Option<&[u8]>, expected: Option<&[u8]>, value: Option<&[u8]>) -> bool {
    shared::get_or_raise();
    let key = checked_key(key);
    let expected = expected.map(|expected| checked_value("expected", Some(expected)));
    change(Change::Cas { key, expected, value: checked_value("value", value) })
}

#[pg_extern(sql = false)]
fn pgraft_kv_get(key: Option<&[u8]>, consistent: Option<bool>) -> Option<StoreText> {
    get(key, consistent).map(StoreText)
}

#[pg_extern(sql = false)]
fn pgraft_kv_exists(key: Option<&[u8]>, consistent: Option<bool>) -> bool {
    get(key, consistent).is_some()
}

#[pg_extern(sql = false)]
fn pgraft_kv_list_keys(
    prefix: Option<&[u8]>,
    consistent: Option<bool>,
) -> SetOfIterator<'static, StoreText> {
    shared::get_or_raise();
    let prefix = checked_prefix("prefix", prefix);
    let keys = match read(Query::Keys { prefix }, consistent) {
        Found::Keys(keys) => keys,
        _ => Vec::new(),
    };
    SetOfIterator::new(keys.into_iter().map(StoreText))
}

#[pg_extern(sql = false)]
fn pgraft_kv(consistent: Option<bool>) -> SetOfIterator<'static, Row> {
    shared::get_or_raise();
    let items = match read(Query::Items, consistent) {
        Found::Items(items) => items,
        _ => Vec::new(),
    };
    SetOfIterator::new(items.into_iter().map(|(key, item)| {
        row! {
            key: StoreText(key),
            value: StoreText(item.value),
            version: item.version as i64,
            mod_index: item.mod_index.0 as i64,
            term: item.term.0 as i64,
        }
    }))
}

fn change(change: Change) -> bool {
    command::run(change)
}

fn get(key: Option<&[u8]>, consistent: Option<bool>) -> Option<String> {
    shared::get_or_raise();
    let key = checked_key(key);
    match read(Query::Get { key }, consistent) {
        Found::Value(value) => value,
        _ => None,
    }
}

fn read(query: Query, consistent: Option<bool>) -> Found {
    let consistent = consistent.unwrap_or_else(|| report::raise_null("consistent"));
    let mut done = command::carry_out(Read { query, consistent });
    let found = std::mem::take(&mut done.found);
    report::success(done);
    found
}

fn checked_key(key: Option<&[u8]>) -> String {
    let key = checked_prefix("key", key);
    if key.is_empty() {
        refuse(LimitError::KeyEmpty);
    } else if is_of_ramd(&key) {
        refuse(LimitError::KeyReserved);
    }
    key
}

fn checked_prefix(name: &str, text: Option<&[u8]>) -> String {
    short_text(name, text, KEY_BYTES_MAX, |bytes, max| LimitError::KeyTooLong { bytes, max })
}

fn checked_value(name: &str, text: Option<&[u8]>) -> String {
    short_text(name, text, VALUE_BYTES_MAX, |bytes, max| LimitError::ValueTooLong { bytes, max })
}

/// Checks that the argument `name` is not null and has at most `max` bytes in UTF-8; if it is
/// longer, `too_long` makes the error.
fn short_text(
    name: &str,
    text: Option<&[u8]>,
    max: usize,
    too_long: impl Fn(usize, usize) -> LimitError,
) -> String {
    let bytes = text.unwrap_or_else(|| report::raise_null(name));
    // Spares the conversion: no encoding needs more than four times the bytes of another.
    if bytes.len() > 4 * max {
        refuse(too_long(bytes.len(), max));
    }
    let text = stored(bytes);
    if text.len() > max {
        refuse(too_long(text.len(), max));
    }
    text
}

fn refuse(error: LimitError) -> ! {
    report::raise(beyond_limit(&error))
}
