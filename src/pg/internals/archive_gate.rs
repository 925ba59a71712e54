//! Puts the gate of `crate::archive` before the commands for the WAL archive, and informs it.
//!
//! The settings keep the administrator's values, in the files, in `SHOW` and in `pg_settings`, so
//! backup tools and `pg_rewind` never see the gate. For that, each setting gets a variable of
//! pgraft, and an assign hook writes the gated command to the variable that the recovery reads.

use std::ffi::{CStr, CString, OsStr, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::OnceLock;

use pgrx::pg_sys;

use super::{setting_hooks, startup};
use crate::archive::{self, Field, Majority, PROGRAM, Setting, State, WalFormat};
use crate::cluster::PgRole;
use crate::pg::{facts, guc, shared};
use crate::server::reconciler::AwaitedPromotion;
use crate::sys;

const INFORM_EVERY_NS: u64 = 200_000_000;

/// The values of the settings, which PostgreSQL owns, in the order of [`Setting::ALL`].
static mut VALUES: [*mut c_char; 3] = [null_mut(); 3];
/// The variables that the recovery reads. Their strings are from [`CString::into_raw`].
static mut GATED: [*mut *mut c_char; 3] = [null_mut(); 3];

/// Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn install() {
    let hooks: [pg_sys::GucStringAssignHook; 3] =
        [Some(assign::<0>), Some(assign::<1>), Some(assign::<2>)];
    for (setting, hook) in Setting::ALL.into_iter().zip(hooks) {
        let (name, n) = (setting.name(), setting as usize);
        // SAFETY: this is the postmaster's only thread. PostgreSQL reaches the value of a setting
        // only through `variable`.
        unsafe {
            let record = setting_hooks::claim(name);
            (GATED[n], VALUES[n]) = (record.variable, record.variable.replace(null_mut()));
            record.variable = &raw mut VALUES[n];
            record.check_hook = Some(check);
            record.assign_hook = hook;
            if let Some(problem) = problem(VALUES[n]) {
                pgrx::FATAL!("pgraft: cannot use \"{name}\": {problem}");
            }
            hook.expect("a function")(VALUES[n], null_mut());
        }
    }
}

/// The administrator's `restore_command`, as this process has loaded it.
pub(in crate::pg) fn restore_command() -> String {
    facts::setting_named(c"restore_command")
}

fn program() -> PathBuf {
    // SAFETY: a string that PostgreSQL sets before it loads libraries.
    let postgres = unsafe { CStr::from_ptr((&raw const pg_sys::my_exec_path).cast()) };
    Path::new(OsStr::from_bytes(postgres.to_bytes())).with_file_name(PROGRAM)
}

/// # Safety
/// `value` must be null or a string that outlives the result.
unsafe fn bytes<'a>(value: *const c_char) -> &'a [u8] {
    // SAFETY: as the caller's promise.
    if value.is_null() { b"" } else { unsafe { CStr::from_ptr(value) }.to_bytes() }
}

/// Why a command cannot be gated. Without the gate, the archive could replace confirmed WAL.
unsafe fn problem(command: *const c_char) -> Option<String> {
    // SAFETY: the value of a setting.
    let is_missing = !unsafe { bytes(command) }.is_empty() && !program().exists();
    is_missing.then(|| format!("{:?} does not exist; create it as a link to ramd", program()))
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check(
    command: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: PostgreSQL passes the new value, and reads the detail right after this call.
    unsafe {
        let Some(problem) = problem(*command) else { return true };
        let detail = CString::new(format!("File {problem}.")).unwrap_or_default();
        pg_sys::GUC_check_errdetail_string = pg_sys::pstrdup(detail.as_ptr());
        false
    }
}

unsafe extern "C-unwind" fn assign<const N: usize>(command: *const c_char, _extra: *mut c_void) {
    // SAFETY: PostgreSQL passes the new value. It keeps no pointer to a command across a reload.
    unsafe {
        let (setting, command) = (Setting::ALL[N], bytes(command));
        let gated = match command.is_empty() {
            true => Vec::new(),
            false => {
                archive::gated_command(&program(), setting, &guc::config_file(), format(), command)
            }
        };
        let former = GATED[N].replace(CString::from_vec_unchecked(gated).into_raw());
        if !former.is_null() {
            drop(CString::from_raw(former));
        }
        if setting == Setting::Restore && !pg_sys::IsUnderPostmaster && shared::get().is_some() {
            state().set(Field::Command, State::checksum(command));
        }
    }
    // A standby that follows only the archive may have no `primary_conninfo`.
    startup::after_reload();
}

pub(super) fn format() -> WalFormat {
    static FORMAT: OnceLock<WalFormat> = OnceLock::new();
    *FORMAT.get_or_init(|| WalFormat {
        magic: pg_sys::XLOG_PAGE_MAGIC.into(),
        page_bytes: pg_sys::XLOG_BLCKSZ.into(),
        segment_bytes: crate::pg::wal::wal_segment::bytes(),
        system_identifier: facts::control_file().map_or(0, |it| it.system_identifier),
    })
}

pub(in crate::pg) fn state() -> State {
    State::open(&guc::data_directory())
}

/// Runs in the postmaster before each recovery.
pub(in crate::pg) fn prepare() {
    let data = guc::data_directory();
    State::remove(&data);
    match archive::closed::convert(&data) {
        // SAFETY: the postmaster reloads its configuration when it unblocks its signals.
        Ok(true) => _ = unsafe { libc::raise(libc::SIGHUP) },
        Ok(false) => {}
        Err(error) => pgrx::log!("pgraft: could not turn restore_command on again: {error}"),
    }
    if data.join("standby.signal").exists() {
        if let Err(error) = State::create(&data) {
            pgrx::log!("pgraft: could not create the state file of {PROGRAM}: {error}");
        }
        // SAFETY: null, or the value of the setting, which only this thread replaces.
        state().set(Field::Command, State::checksum(unsafe { bytes(VALUES[0]) }));
    }
}

/// The worker's part: it tells the gate what the cluster needs, and how far the replay is.
#[derive(Default)]
pub(in crate::pg) struct Informer {
    promotion: Option<AwaitedPromotion>,
    told: Option<[u64; 4]>,
    due_ns: Option<u64>,
}

impl Informer {
    pub(in crate::pg) fn run(&mut self, promotion: Option<AwaitedPromotion>) {
        let role = facts::role();
        let is_used = role != Some(PgRole::Primary) && !restore_command().is_empty();
        self.due_ns = is_used.then(|| sys::now_boottime_ns() + INFORM_EVERY_NS);
        if role != Some(PgRole::Standby) {
            return;
        }
        // A promotion that has begun goes on, even if the cluster has chosen another server since.
        // SAFETY: reads a flag in shared memory under its spinlock.
        let begun = self.promotion.filter(|_| unsafe { pg_sys::PromoteIsTriggered() });
        let promotion = promotion.or(begun);
        self.promotion = promotion;
        let has_quorum = shared::get_or_raise().page().view().is_some_and(|it| it.has_quorum);
        let values = [
            promotion.is_some_and(|it| it.has_all_wal).into(),
            promotion.map_or(0, |it| it.timeline.into()),
            if has_quorum { Majority::Reached } else { Majority::Lost } as u64,
            if is_used { facts::replayed().0 } else { 0 },
        ];
        if self.told.replace(values) != Some(values) {
            let fields = [Field::HasAllWal, Field::Promotion, Field::Majority, Field::Replayed];
            let state = state();
            fields.into_iter().zip(values).for_each(|(field, value)| state.set(field, value));
        }
    }

    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }
}
