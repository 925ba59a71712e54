//! The numbers that pgrx has no bindings for. `build.rs` takes them from the headers.

include!(concat!(env!("OUT_DIR"), "/numbers.rs"));
