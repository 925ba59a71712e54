//! Macros that list the fields of a type once: for its encoding, its decoding and its samples.
//!
//! Fields are listed in the order in which they are encoded. `field since V1_4` exists from that
//! version on; earlier ones leave it out, and it then has its default value. `field: rule` and
//! `check rule` name functions that refuse invalid values. `adjust` names a function that makes a
//! random sample valid if its fields depend on each other.

/// Implements [`Wire`](super::Wire) and [`Sample`](super::testing::Sample) for structs.
macro_rules! structs {
    ($(
        $type:ident { $($field:tt $(since $since:ident)? $(: $rule:path)?),* $(,)? }
        $(check $check:ident)? $(adjust $adjust:ident)?;
    )*) => {$(
        impl $crate::wire::Wire for $type {
            fn put(&self, out: &mut $crate::wire::codec::Writer<'_>) {
                $($crate::wire::layout::put!(&self.$field, out $(, $since)?);)*
            }
            fn take(
                from: &mut $crate::wire::codec::Reader<'_>,
            ) -> Result<$type, $crate::wire::DecodeError> {
                let value = $type {
                    $($field: $crate::wire::layout::take!(from $(since $since)? $($rule)?)),*
                };
                $($check(&value)?;)?
                Ok(value)
            }
        }

        impl $crate::wire::testing::Sample for $type {
            fn sample(random: &mut $crate::random::Random) -> $type {
                $crate::wire::layout::sample_all!(
                    $type { $($field: $crate::wire::layout::sample!(random $($rule)?)),* },
                    $($check)? $(, $adjust)?
                )
            }
        }
    )*};
}

/// The same for enums. The literal names the type in errors. The numbers identify the variants on
/// the wire and on disk: never change or reuse one. `Variant since V1_4` must not be written for
/// readers of an earlier version.
macro_rules! enums {
    ($(
        $type:ident $what:literal {$(
            $number:literal = $variant:ident $(since $since:ident)?
            $(($inner:ident $(: $inner_rule:path)?))?
            $({ $($field:ident $(since $field_since:ident)? $(: $rule:path)?),* $(,)? })?
        ),* $(,)?}
        $(check $check:ident)? $(adjust $adjust:ident)?;
    )*) => {$(
        impl $crate::wire::Wire for $type {
            fn put(&self, out: &mut $crate::wire::codec::Writer<'_>) {
                match self {$(
                    $type::$variant $(($inner))? $({ $($field),* })? => {
                        $(debug_assert!(out.version >= $crate::cluster::Version::$since);)?
                        out.push($number);
                        $($crate::wire::Wire::put($inner, out);)?
                        $($($crate::wire::layout::put!($field, out $(, $field_since)?);)*)?
                    }
                )*}
            }
            fn take(
                from: &mut $crate::wire::codec::Reader<'_>,
            ) -> Result<$type, $crate::wire::DecodeError> {
                let value = match <u8 as $crate::wire::Wire>::take(from)? {
                    $($number => {
                        $(let $inner = $crate::wire::layout::take!(from $($inner_rule)?);)?
                        $($(let $field = $crate::wire::layout::take!(
                            from $(since $field_since)? $($rule)?
                        );)*)?
                        $type::$variant $(($inner))? $({ $($field),* })?
                    })*
                    _ => return Err($crate::wire::DecodeError::Unknown($what)),
                };
                $($check(&value)?;)?
                Ok(value)
            }
        }

        impl $crate::wire::testing::Sample for $type {
            fn sample(random: &mut $crate::random::Random) -> $type {
                $crate::wire::layout::sample_all!(
                    match random.pick(&[$($number),*]) {
                        $($number => {
                            $(let $inner = $crate::wire::layout::sample!(random $($inner_rule)?);)?
                            $($(let $field = $crate::wire::layout::sample!(random $($rule)?);)*)?
                            $type::$variant $(($inner))? $({ $($field),* })?
                        })*
                        _ => unreachable!("the numbers are listed above"),
                    },
                    $($check)? $(, $adjust)?
                )
            }
        }
    )*};
}

/// Writes a field, unless the readers are older than the field.
macro_rules! put {
    ($value:expr, $out:ident) => {
        $crate::wire::Wire::put($value, $out)
    };
    ($value:expr, $out:ident, $since:ident) => {
        if $out.version >= $crate::cluster::Version::$since {
            $crate::wire::Wire::put($value, $out);
        }
    };
}

/// Reads a field, with its rule if it has one.
macro_rules! take {
    ($from:ident since $since:ident $($rule:path)?) => {
        match $from.version >= $crate::cluster::Version::$since {
            true => $crate::wire::layout::take!($from $($rule)?),
            false => Default::default(),
        }
    };
    ($from:ident) => {
        $crate::wire::Wire::take($from)?
    };
    ($from:ident $rule:path) => {
        $crate::wire::codec::take_valid($from, $rule)?
    };
}

/// Draws a field, with its rule if it has one.
macro_rules! sample {
    ($random:ident) => {
        $crate::wire::testing::Sample::sample($random)
    };
    ($random:ident $rule:path) => {
        $crate::wire::testing::sample_valid($random, $rule)
    };
}

/// Draws until the value as a whole is valid, or makes it valid.
macro_rules! sample_all {
    ($value:expr,) => {
        $value
    };
    ($value:expr, $check:ident) => {
        loop {
            let value = $value;
            if $check(&value).is_ok() {
                break value;
            }
        }
    };
    ($value:expr, $check:ident, $adjust:ident) => {{
        let mut value = $value;
        $adjust(&mut value);
        value
    }};
}

pub(crate) use {enums, put, sample, sample_all, structs, take};
