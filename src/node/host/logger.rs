//! The worker's logger. Messages of all threads go to the log ring in shared memory, which SQL
//! functions read, and to the worker's main thread, which alone may call PostgreSQL's `ereport`.
//!
//! Logging never blocks. If the queue to the main thread is full, the message is dropped and
//! counted, and a later message reports the number. The main thread passes its own messages
//! directly to PostgreSQL, so that none is lost when it ends.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::thread::{self, ThreadId};

use log::{Level, LevelFilter, Log, Metadata};

use crate::shmem::LogRing;
use crate::sys;
use crate::text::{cut, escape_controls};

/// The longest message, so that the queue has a limit.
pub const RECORD_BYTES_MAX: usize = 4096;

/// One message on its way to PostgreSQL's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The time in microseconds since 1970.
    pub unix_us: i64,
    /// The level.
    pub level: Level,
    /// The message.
    pub text: String,
}

/// The outputs of the logger.
pub struct Sinks {
    /// For `pgraft_get_logs()`.
    pub ring: LogRing,
    /// Sends a record to the main thread without waiting, and wakes it. False if the queue is full.
    /// It must not log.
    pub queue: Box<dyn Fn(Record) -> bool + Send + Sync>,
    /// Passes a record to PostgreSQL. Only called in the main thread. It must not log.
    pub direct: Box<dyn Fn(Record) + Send + Sync>,
}

/// The worker's logger.
pub struct Logger {
    sinks: Sinks,
    main: ThreadId,
    /// `raft_log_level`, as a number.
    level: AtomicUsize,
    /// Whether debug messages are logged regardless of `level`.
    debug: AtomicBool,
    node_id: AtomicU32,
    term: AtomicU64,
    /// Dropped messages since the worker started.
    dropped: AtomicU64,
    /// Dropped messages that no message has reported yet.
    dropped_unreported: AtomicU64,
}

impl fmt::Debug for Logger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logger").field("filter", &self.filter()).finish_non_exhaustive()
    }
}

static INSTALLED: OnceLock<Logger> = OnceLock::new();

/// Creates the logger for all threads of this process. The main thread of the worker calls it once;
/// further calls return the same logger.
pub fn install(sinks: Sinks, level: LevelFilter) -> &'static Logger {
    let logger = INSTALLED.get_or_init(|| Logger::new(sinks, level));
    // Fails if there is a logger already, for example in tests.
    let _ = log::set_logger(logger);
    log::set_max_level(logger.filter());
    logger
}

/// Returns the logger that `install` has created.
pub fn installed() -> Option<&'static Logger> {
    INSTALLED.get()
}

impl Logger {
    /// Creates a logger. The calling thread is its main thread.
    pub fn new(sinks: Sinks, level: LevelFilter) -> Logger {
        Logger {
            sinks,
            main: thread::current().id(),
            level: AtomicUsize::new(level as usize),
            debug: AtomicBool::new(false),
            node_id: AtomicU32::new(0),
            term: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            dropped_unreported: AtomicU64::new(0),
        }
    }

    /// Applies a new `raft_log_level`.
    pub fn set_level(&self, level: LevelFilter) {
        self.level.store(level as usize, Ordering::Relaxed);
        self.update_macros();
    }

    /// Turns debug messages on or off, regardless of `raft_log_level`.
    pub fn set_debug(&self, enabled: bool) {
        self.debug.store(enabled, Ordering::Relaxed);
        self.update_macros();
    }

    /// Sets the node id for the log ring.
    pub fn set_node(&self, node_id: u32) {
        self.node_id.store(node_id, Ordering::Relaxed);
    }

    /// Sets the Raft term for the log ring.
    pub fn set_term(&self, term: u64) {
        self.term.store(term, Ordering::Relaxed);
    }

    /// The number of dropped messages.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// The minimum level of logged messages.
    pub fn filter(&self) -> LevelFilter {
        let level = filter_of(self.level.load(Ordering::Relaxed));
        if self.debug.load(Ordering::Relaxed) { level.max(LevelFilter::Debug) } else { level }
    }

    /// The `log` macros check a global level before they format a message.
    fn update_macros(&self) {
        if INSTALLED.get().is_some_and(|installed| std::ptr::eq(installed, self)) {
            log::set_max_level(self.filter());
        }
    }

    fn forward(&self, record: Record) {
        if thread::current().id() == self.main {
            (self.sinks.direct)(record);
            return;
        }
        self.report_dropped(record.unix_us);
        if !(self.sinks.queue)(record) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            self.dropped_unreported.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn report_dropped(&self, unix_us: i64) {
        let count = self.dropped_unreported.swap(0, Ordering::Relaxed);
        if count == 0 {
            return;
        }
        let text = format!("{count} log messages were dropped because too many came at once");
        if !(self.sinks.queue)(Record { unix_us, level: Level::Warn, text }) {
            self.dropped_unreported.fetch_add(count, Ordering::Relaxed);
        }
    }
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= self.filter()
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let unix_us = sys::unix_time_us();
        let mut text = escape_controls(&record.args().to_string());
        text.truncate(cut(&text, RECORD_BYTES_MAX).len());
        let node_id = self.node_id.load(Ordering::Relaxed);
        let term = self.term.load(Ordering::Relaxed);
        self.sinks.ring.write(unix_us, record.level(), node_id, term, &text);
        self.forward(Record { unix_us, level: record.level(), text });
    }

    fn flush(&self) {}
}

fn filter_of(code: usize) -> LevelFilter {
    LevelFilter::iter().find(|filter| *filter as usize == code).unwrap_or(LevelFilter::Info)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shmem::LogRing;
    use crossbeam_channel::{Receiver, bounded};
    use std::sync::{Arc, Mutex};

    struct Outputs {
        logger: Arc<Logger>,
        queue: Receiver<Record>,
        direct: Arc<Mutex<Vec<String>>>,
        ring: LogRing,
    }

    fn logger(queue_max: usize) -> Outputs {
        let ring = LogRing::for_tests(64);
        let (sender, queue) = bounded(queue_max);
        let direct = Arc::new(Mutex::new(Vec::new()));
        let to_direct = Arc::clone(&direct);
        let sinks = Sinks {
            ring,
            queue: Box::new(move |record| sender.try_send(record).is_ok()),
            direct: Box::new(move |record| to_direct.lock().unwrap().push(record.text)),
        };
        let logger = Arc::new(Logger::new(sinks, LevelFilter::Info));
        Outputs { logger, queue, direct, ring }
    }

    impl Outputs {
        fn log(&self, level: Level, text: &str) {
            self.logger
                .log(&log::Record::builder().level(level).args(format_args!("{text}")).build());
        }

        /// Logs in a thread other than the main thread.
        fn log_elsewhere(&self, level: Level, text: &str) {
            thread::scope(|scope| {
                scope.spawn(|| self.log(level, text));
            });
        }

        fn queued(&self) -> Vec<String> {
            self.queue.try_iter().map(|record| record.text).collect()
        }

        fn in_ring(&self) -> Vec<String> {
            let lines = self.ring.read(usize::MAX, LevelFilter::Trace);
            lines.into_iter().map(|line| line.text).collect()
        }
    }

    #[test]
    fn the_main_thread_logs_directly_and_others_through_the_queue() {
        let outputs = logger(10);
        outputs.log(Level::Info, "from main");
        outputs.log_elsewhere(Level::Warn, "from elsewhere");
        assert_eq!(*outputs.direct.lock().unwrap(), ["from main"]);
        assert_eq!(outputs.queued(), ["from elsewhere"]);
        assert_eq!(outputs.in_ring(), ["from main", "from elsewhere"]);
    }

    #[test]
    fn control_characters_are_escaped_in_every_output() {
        let outputs = logger(10);
        let text = "refused \u{1b}[2J\r\nLOG:  é \u{9b}1m";
        outputs.log(Level::Info, text);
        outputs.log_elsewhere(Level::Info, text);
        let escaped = "refused \\u{1b}[2J\\r\\nLOG:  é \\u{9b}1m";
        assert_eq!(*outputs.direct.lock().unwrap(), [escaped]);
        assert_eq!(outputs.queued(), [escaped]);
        assert_eq!(outputs.in_ring(), [escaped, escaped]);
    }

    #[test]
    fn the_log_ring_has_the_node_and_term_of_each_message() {
        let outputs = logger(10);
        outputs.logger.set_node(3);
        outputs.logger.set_term(17);
        outputs.log(Level::Error, "x");
        let line = outputs.ring.read(1, LevelFilter::Trace).remove(0);
        assert_eq!((line.node_id, line.term, line.level), (3, 17, Level::Error));
        assert!(line.unix_us > 1_700_000_000_000_000);
    }

    #[test]
    fn changes_of_the_level_take_effect_at_once() {
        let outputs = logger(10);
        let says = |text| {
            outputs.log(Level::Debug, text);
            outputs.in_ring().iter().any(|line| line == text)
        };
        assert!(!says("1"));
        outputs.logger.set_debug(true);
        assert!(says("2"));
        outputs.logger.set_level(LevelFilter::Error);
        assert!(says("3"), "debug applies regardless of the level");
        outputs.logger.set_debug(false);
        assert!(!says("4"));
        outputs.logger.set_level(LevelFilter::Trace);
        assert!(says("5"));
        outputs.logger.set_debug(true);
        assert_eq!(
            outputs.logger.filter(),
            LevelFilter::Trace,
            "debug never raises the minimum level"
        );
    }

    #[test]
    fn dropped_messages_are_reported_later() {
        let outputs = logger(2);
        for text in ["1", "2", "3", "4"] {
            outputs.log_elsewhere(Level::Info, text);
        }
        assert_eq!(outputs.logger.dropped(), 2);
        assert_eq!(outputs.queued(), ["1", "2"]);
        outputs.log_elsewhere(Level::Info, "5");
        let said = "2 log messages were dropped because too many came at once";
        assert_eq!(outputs.queued(), [said, "5"]);
        outputs.log_elsewhere(Level::Info, "6");
        assert_eq!(outputs.queued(), ["6"], "reported once");
        assert_eq!(outputs.in_ring(), ["1", "2", "3", "4", "5", "6"], "the ring has all messages");
    }

    #[test]
    fn long_messages_are_truncated() {
        let outputs = logger(1);
        outputs.log_elsewhere(Level::Info, &"é".repeat(1_000_000));
        assert_eq!(outputs.queued()[0].len(), RECORD_BYTES_MAX);
    }
}
