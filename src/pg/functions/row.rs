//! Rows of set-returning functions.
//!
//! The SQL script that declares the columns may be older or newer than this library: servers load a
//! new library before `ALTER EXTENSION pgraft UPDATE`, and standbys have the script of the primary.
//! So each column is found by its name. Columns that this library does not know are NULL.

use std::ffi::CStr;
use std::ptr;

use pgrx::callconv::{BoxRet, FcInfo};
use pgrx::datum::Datum;
use pgrx::{IntoDatum, PgMemoryContexts, PgTupleDesc, pg_sys};

/// A row. [`row!`] makes it.
pub(super) struct Row(pub Vec<Column>);

/// A value with the name and type of its column.
pub(super) struct Column {
    name: &'static str,
    type_oid: pg_sys::Oid,
    value: Option<pg_sys::Datum>,
}

impl Column {
    pub(super) fn new<T: IntoDatum>(name: &'static str, value: T) -> Column {
        Column { name, type_oid: T::type_oid(), value: value.into_datum() }
    }
}

/// Makes a [`Row`] of `name: value` pairs.
macro_rules! row {
    ($($name:ident: $value:expr),* $(,)?) => {
        $crate::pg::functions::row::Row(vec![
            $($crate::pg::functions::row::Column::new(stringify!($name), $value)),*
        ])
    };
}

pub(super) use row;

impl Row {
    /// The value for a declared column; `None` is NULL.
    fn value(&self, name: &str, type_oid: pg_sys::Oid) -> Option<pg_sys::Datum> {
        let column = self.0.iter().find(|column| column.name == name)?;
        column.value.filter(|_| column.type_oid == type_oid)
    }
}

// SAFETY: `box_into` returns a row of the declared type in the memory context of the caller.
unsafe impl BoxRet for Row {
    unsafe fn box_into<'fcx>(self, fcinfo: &mut FcInfo<'fcx>) -> Datum<'fcx> {
        // SAFETY: PostgreSQL calls the function with a valid `fcinfo`. The description lives until
        // the last row, and `heap_form_tuple` reads as many values as it has attributes.
        unsafe {
            let declared = declared_columns(fcinfo.as_mut_ptr());
            let columns = PgTupleDesc::from_pg_unchecked(declared);
            let value = |column: &pg_sys::FormData_pg_attribute| {
                let name = CStr::from_ptr(column.attname.data.as_ptr());
                self.value(name.to_str().ok()?, column.atttypid)
            };
            let values: Vec<Option<pg_sys::Datum>> = columns.iter().map(value).collect();
            let mut nulls: Vec<bool> = values.iter().map(Option::is_none).collect();
            let mut datums: Vec<pg_sys::Datum> =
                values.into_iter().map(|value| value.unwrap_or(pg_sys::Datum::null())).collect();
            let row = pg_sys::heap_form_tuple(declared, datums.as_mut_ptr(), nulls.as_mut_ptr());
            fcinfo.return_raw_datum(pg_sys::HeapTupleHeaderGetDatum((*row).t_data))
        }
    }
}

/// The columns that the script declares.
///
/// # Safety
///
/// Only for a call of a set-returning function, after `init_MultiFuncCall`.
unsafe fn declared_columns(fcinfo: pg_sys::FunctionCallInfo) -> pg_sys::TupleDesc {
    // SAFETY: `init_MultiFuncCall` has set `fn_extra`, and frees its memory context after the call.
    unsafe {
        let call = (*(*fcinfo).flinfo).fn_extra.cast::<pg_sys::FuncCallContext>();
        if (*call).tuple_desc.is_null() {
            let mut declared = ptr::null_mut();
            PgMemoryContexts::For((*call).multi_call_memory_ctx).switch_to(|_| {
                let class = pg_sys::get_call_result_type(fcinfo, ptr::null_mut(), &mut declared);
                if class != pg_sys::TypeFuncClass::TYPEFUNC_COMPOSITE {
                    pgrx::error!("the function must be declared to return rows");
                }
                (*call).tuple_desc = pg_sys::BlessTupleDesc(declared);
            });
        }
        (*call).tuple_desc
    }
}
