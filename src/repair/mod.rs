//! The decisions of ramd.

mod method;

pub use method::CopyMethod;
