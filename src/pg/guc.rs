//! The settings in postgresql.conf. All other settings are in pgraft.conf.

use std::ffi::{CStr, CString};
use std::path::PathBuf;
use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::pg_sys;

/// Long enough for several elections, and shorter than the timeouts of most clients.
const COMMAND_TIMEOUT_MS: i32 = 10_000;
/// A shorter timeout would end before an answer over the network.
const COMMAND_TIMEOUT_MS_MIN: i32 = 10;
/// One hour.
const COMMAND_TIMEOUT_MS_MAX: i32 = 3_600_000;

/// Longer than a switchover, or than the renewal of a lease after a short interruption.
const FENCE_WAIT_MS: i32 = 2000;
/// One hour.
const FENCE_WAIT_MS_MAX: i32 = 3_600_000;

static CONFIG_FILE: GucSetting<Option<CString>> =
    GucSetting::<Option<CString>>::new(Some(c"pgraft.conf"));
static COMMAND_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(COMMAND_TIMEOUT_MS);
static FENCE: GucSetting<bool> = GucSetting::<bool>::new(true);
static FENCE_WAIT: GucSetting<i32> = GucSetting::<i32>::new(FENCE_WAIT_MS);
static HOLD_SUBSCRIPTIONS: GucSetting<bool> = GucSetting::<bool>::new(false);
static STANDBY_NAMES: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(None);

/// Defines the settings. Must run once, while PostgreSQL preloads libraries.
pub(super) fn define() {
    GucRegistry::define_string_guc(
        c"pgraft.config_file",
        c"Sets the configuration file of pgraft.",
        c"A relative path is relative to the data directory. A reload reads the file again.",
        &CONFIG_FILE,
        GucContext::Postmaster,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_int_guc(
        c"pgraft.command_timeout",
        c"Sets the maximum time that a pgraft function waits for the cluster.",
        c"The error after this time says whether the change can still take effect.",
        &COMMAND_TIMEOUT,
        COMMAND_TIMEOUT_MS_MIN,
        COMMAND_TIMEOUT_MS_MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"pgraft.fence",
        c"Prevents writing transactions from committing unless this node is the primary.",
        c"Turn it off only for repairs. Each commit that would be prevented causes a warning.",
        &FENCE,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"pgraft.fence_wait",
        c"Sets the maximum time that a commit waits for this node to be the primary.",
        c"After this time the transaction is rolled back. 0 means no wait.",
        &FENCE_WAIT,
        0,
        FENCE_WAIT_MS_MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"pgraft.hold_subscriptions",
        c"Prevents the workers of subscriptions from connecting to their publishers.",
        c"The promotion of a detached site turns it on, because the other site may still run.",
        &HOLD_SUBSCRIPTIONS,
        GucContext::Sighup,
        GucFlags::default(),
    );
    // SAFETY: the hook has a guard. It reads `pgraft.config_file`, which is defined by now.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"pgraft.synchronous_standby_names",
            c"Sets the default of synchronous_standby_names on a member of a cluster.",
            c"pgraft maintains this setting.",
            &STANDBY_NAMES,
            GucContext::Sighup,
            GucFlags::NO_SHOW_ALL,
            None,
            Some(super::fence::names::assign),
            None,
        );
    }
    // PostgreSQL refuses unknown settings with this prefix from now on.
    // SAFETY: the name is a constant, and this is the main thread.
    unsafe { pg_sys::MarkGUCPrefixReserved(c"pgraft".as_ptr()) };
}

/// The absolute path of pgraft.conf.
pub(super) fn config_file() -> PathBuf {
    let name = CONFIG_FILE.get().filter(|name| !name.is_empty());
    data_directory().join(path_of(name.as_deref().unwrap_or(c"pgraft.conf")))
}

/// `pgraft.command_timeout`.
pub(super) fn command_timeout() -> Duration {
    Duration::from_millis(COMMAND_TIMEOUT.get().max(COMMAND_TIMEOUT_MS_MIN) as u64)
}

/// Whether the fence applies to this session.
pub(super) fn fence() -> bool {
    FENCE.get()
}

/// `pgraft.fence_wait`.
pub(super) fn fence_wait() -> Duration {
    Duration::from_millis(FENCE_WAIT.get().max(0) as u64)
}

/// `pgraft.synchronous_standby_names`.
pub(super) fn standby_names() -> Option<CString> {
    STANDBY_NAMES.get()
}

/// `pgraft.hold_subscriptions`.
pub(super) fn hold_subscriptions() -> bool {
    HOLD_SUBSCRIPTIONS.get()
}

/// The data directory of PostgreSQL.
pub(super) fn data_directory() -> PathBuf {
    // SAFETY: the postmaster sets it before it loads libraries, and never changes it.
    let name = unsafe { pg_sys::DataDir };
    assert!(!name.is_null(), "the data directory is not known yet");
    // SAFETY: a C string that exists until the process ends.
    path_of(unsafe { CStr::from_ptr(name) })
}

fn path_of(name: &CStr) -> PathBuf {
    use std::os::unix::ffi::OsStrExt;
    PathBuf::from(std::ffi::OsStr::from_bytes(name.to_bytes()))
}
