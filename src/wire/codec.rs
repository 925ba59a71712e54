//! The encoding of numbers, texts, options and collections, and the reader that checks every length
//! against the bytes that are left.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use byteorder::{BigEndian, WriteBytesExt};

use super::DecodeError;
use crate::cluster::{Address, Uuid, Version};
use crate::raft::{LogIndex, NodeId, Term};

/// Appends values to a vector.
pub struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// The version of the readers.
    pub(super) version: Version,
}

impl Deref for Writer<'_> {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        self.out
    }
}

impl DerefMut for Writer<'_> {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        self.out
    }
}

/// Reads values from the front of a slice.
pub struct Reader<'a> {
    bytes: &'a [u8],
    /// The version in which the values were written.
    pub(super) version: Version,
    /// Whether bytes after the value are accepted, because later versions may append fields.
    ignores_rest: bool,
}

/// A value with an encoding. Numbers are big-endian. An option is a byte, 0 or 1, and the value. A
/// list is a `u32` count and the items; a text is the list of its UTF-8 bytes. Sets and maps are
/// lists in ascending order, so a value has only one encoding.
pub trait Wire: Sized {
    /// Appends the value.
    fn put(&self, out: &mut Writer<'_>);
    /// Reads a value.
    fn take(from: &mut Reader<'_>) -> Result<Self, DecodeError>;

    /// Appends all `items`. Bytes have a faster implementation.
    fn put_all(items: &[Self], out: &mut Writer<'_>) {
        items.iter().for_each(|item| item.put(out));
    }
    /// Reads `count` items.
    fn take_all(count: usize, from: &mut Reader<'_>) -> Result<Vec<Self>, DecodeError> {
        // This allocates memory as items are read, and not by `count`, which may be wrong.
        (0..count).map(|_| Self::take(from)).collect()
    }
}

/// Appends the encoding of `value` for readers of the same version of pgraft, or of a type that has
/// the same encoding in all versions.
pub fn encode<T: Wire>(value: &T, out: &mut Vec<u8>) {
    encode_for(Version::LATEST, value, out);
}

/// Appends the encoding of `value` for readers that support `version`.
pub fn encode_for<T: Wire>(version: Version, value: &T, out: &mut Vec<u8>) {
    value.put(&mut Writer { out, version });
}

/// Reads one value from [`encode`]; bytes after it are an error.
pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_of(Version::LATEST, bytes)
}

/// Reads one value from [`encode_for`]; bytes after it are an error.
pub fn decode_of<T: Wire>(version: Version, bytes: &[u8]) -> Result<T, DecodeError> {
    let mut reader = Reader { version, ..Reader::new(bytes) };
    let value = T::take(&mut reader)?;
    reader.end()?;
    Ok(value)
}

impl<'a> Reader<'a> {
    /// Reads what [`encode`] wrote.
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, version: Version::LATEST, ignores_rest: false }
    }

    /// The next `len` bytes.
    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.bytes.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.bytes = rest;
        Ok(taken)
    }

    /// The next `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (taken, rest) = self.bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.bytes = rest;
        Ok(*taken)
    }

    /// The length of a list. Each item has at least one byte, so a larger count is an error.
    fn count(&mut self) -> Result<usize, DecodeError> {
        let count = u32::take(self)? as usize;
        if count > self.bytes.len() { Err(DecodeError::Truncated) } else { Ok(count) }
    }

    /// Accepts bytes after the value.
    pub(super) fn ignore_rest(&mut self) {
        self.ignores_rest = true;
    }

    /// Checks that nothing is left.
    pub fn end(&self) -> Result<(), DecodeError> {
        match self.bytes.is_empty() || self.ignores_rest {
            true => Ok(()),
            false => Err(DecodeError::TrailingBytes),
        }
    }
}

macro_rules! number {
    ($type:ty, $write:ident) => {
        impl Wire for $type {
            fn put(&self, out: &mut Writer<'_>) {
                out.$write::<BigEndian>(*self).expect("a Vec takes every byte");
            }
            fn take(from: &mut Reader<'_>) -> Result<$type, DecodeError> {
                Ok(<$type>::from_be_bytes(from.array()?))
            }
        }
    };
}

number!(u16, write_u16);
number!(u32, write_u32);
number!(u64, write_u64);

impl Wire for u8 {
    fn put(&self, out: &mut Writer<'_>) {
        out.push(*self);
    }
    fn take(from: &mut Reader<'_>) -> Result<u8, DecodeError> {
        Ok(from.array::<1>()?[0])
    }
    fn put_all(items: &[u8], out: &mut Writer<'_>) {
        out.extend_from_slice(items);
    }
    fn take_all(count: usize, from: &mut Reader<'_>) -> Result<Vec<u8>, DecodeError> {
        from.bytes(count).map(<[u8]>::to_vec)
    }
}

impl Wire for bool {
    fn put(&self, out: &mut Writer<'_>) {
        out.push(u8::from(*self));
    }
    fn take(from: &mut Reader<'_>) -> Result<bool, DecodeError> {
        match u8::take(from)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid("truth value")),
        }
    }
}

fn put_list<T: Wire>(items: &[T], out: &mut Writer<'_>) {
    (items.len() as u32).put(out);
    T::put_all(items, out);
}

impl Wire for String {
    fn put(&self, out: &mut Writer<'_>) {
        put_list(self.as_bytes(), out);
    }
    fn take(from: &mut Reader<'_>) -> Result<String, DecodeError> {
        let count = from.count()?;
        let text = std::str::from_utf8(from.bytes(count)?);
        Ok(text.map_err(|_| DecodeError::Invalid("text"))?.to_owned())
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Writer<'_>) {
        put_list(self, out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Vec<T>, DecodeError> {
        let count = from.count()?;
        T::take_all(count, from)
    }
}

impl<T: Wire + Ord> Wire for BTreeSet<T> {
    fn put(&self, out: &mut Writer<'_>) {
        (self.len() as u32).put(out);
        self.iter().for_each(|item| item.put(out));
    }
    fn take(from: &mut Reader<'_>) -> Result<BTreeSet<T>, DecodeError> {
        let items = Vec::take(from)?;
        rule(items.is_sorted_by(|a, b| a < b), "order of a set")?;
        Ok(items.into_iter().collect())
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn put(&self, out: &mut Writer<'_>) {
        put_map(self.iter(), out);
    }
    fn take(from: &mut Reader<'_>) -> Result<BTreeMap<K, V>, DecodeError> {
        let pairs = Vec::take(from)?;
        keys_ascend(&pairs)?;
        Ok(pairs.into_iter().collect())
    }
}

/// Appends a map by its pairs, in the order of the keys.
pub(super) fn put_map<'a, K: Wire + 'a, V: Wire + 'a>(
    pairs: impl ExactSizeIterator<Item = (&'a K, &'a V)>,
    out: &mut Writer<'_>,
) {
    (pairs.len() as u32).put(out);
    for (key, value) in pairs {
        key.put(out);
        value.put(out);
    }
}

/// Checks that the keys of a map ascend.
pub(super) fn keys_ascend<K: Ord, V>(pairs: &[(K, V)]) -> Result<(), DecodeError> {
    rule(pairs.is_sorted_by(|a, b| a.0 < b.0), "order of keys")
}

/// Reads a value and applies `rule`.
pub(super) fn take_valid<T: Wire + Borrow<R>, R: ?Sized>(
    from: &mut Reader<'_>,
    rule: fn(&R) -> Result<(), DecodeError>,
) -> Result<T, DecodeError> {
    let value = T::take(from)?;
    rule(value.borrow())?;
    Ok(value)
}

/// An error about `what`, unless the rule for it `holds`.
pub(super) fn rule(holds: bool, what: &'static str) -> Result<(), DecodeError> {
    if holds { Ok(()) } else { Err(DecodeError::Invalid(what)) }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Writer<'_>) {
        self.0.put(out);
        self.1.put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<(A, B), DecodeError> {
        Ok((A::take(from)?, B::take(from)?))
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Writer<'_>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }
    fn take(from: &mut Reader<'_>) -> Result<Option<T>, DecodeError> {
        if bool::take(from)? { T::take(from).map(Some) } else { Ok(None) }
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut Writer<'_>) {
        T::put(self, out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Box<T>, DecodeError> {
        T::take(from).map(Box::new)
    }
}

impl<T: Wire, E: Wire> Wire for Result<T, E> {
    fn put(&self, out: &mut Writer<'_>) {
        self.is_ok().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }
    fn take(from: &mut Reader<'_>) -> Result<Result<T, E>, DecodeError> {
        if bool::take(from)? { T::take(from).map(Ok) } else { E::take(from).map(Err) }
    }
}

impl Wire for NodeId {
    fn put(&self, out: &mut Writer<'_>) {
        self.get().put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<NodeId, DecodeError> {
        NodeId::new(i64::from(u32::take(from)?)).ok_or(DecodeError::Invalid("node id"))
    }
}

impl Wire for Term {
    fn put(&self, out: &mut Writer<'_>) {
        self.0.put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Term, DecodeError> {
        take_bigint(from, "term").map(Term)
    }
}

impl Wire for LogIndex {
    fn put(&self, out: &mut Writer<'_>) {
        self.0.put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<LogIndex, DecodeError> {
        take_bigint(from, "log index").map(LogIndex)
    }
}

/// A number that fits SQL's `bigint`, so that adding to it cannot overflow.
fn take_bigint(from: &mut Reader<'_>, what: &'static str) -> Result<u64, DecodeError> {
    let number = u64::take(from)?;
    rule(number <= i64::MAX as u64, what)?;
    Ok(number)
}

impl<const N: usize> Wire for [u8; N] {
    fn put(&self, out: &mut Writer<'_>) {
        out.extend_from_slice(self);
    }
    fn take(from: &mut Reader<'_>) -> Result<[u8; N], DecodeError> {
        from.array()
    }
}

impl Wire for Version {
    fn put(&self, out: &mut Writer<'_>) {
        self.0.put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Version, DecodeError> {
        let number = u16::take(from)?;
        rule(number > 0, "version")?;
        Ok(Version(number))
    }
}

impl Wire for Uuid {
    fn put(&self, out: &mut Writer<'_>) {
        out.extend_from_slice(self.as_bytes());
    }
    fn take(from: &mut Reader<'_>) -> Result<Uuid, DecodeError> {
        from.array().map(Uuid::from_bytes)
    }
}

impl Wire for Address {
    fn put(&self, out: &mut Writer<'_>) {
        put_list(self.host().as_bytes(), out);
        self.port().put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Address, DecodeError> {
        let host = String::take(from)?;
        let port = u16::take(from)?;
        Address::new(&host, port).map_err(|_| DecodeError::Invalid("address"))
    }
}
