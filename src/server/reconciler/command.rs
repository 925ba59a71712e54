//! Commands that need a database connection, which the worker's main thread lacks. A short-lived
//! process, the admin worker (`src/pg/admin/`), runs them. It gets them through shared memory, as
//! the bytes that [`encode`] makes.

/// The size of the place in shared memory.
pub const COMMANDS_BYTES_MAX: usize = 16 << 10;

/// A command for the admin worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminCommand {
    /// `ALTER SYSTEM SET`.
    Set {
        /// The setting.
        name: String,
        /// The new value.
        value: String,
    },
    /// `ALTER SYSTEM RESET`.
    Reset {
        /// The setting.
        name: String,
    },
    /// Keep a `synchronous_standby_names` in the files from overriding pgraft's value.
    HideStandbyNames,
    /// Reload the configuration, as `pg_reload_conf()` does.
    Reload,
    /// Wait until the startup process has applied the configuration.
    AwaitReload,
    /// Create a physical replication slot, or change the present one.
    CreateSlot {
        /// The name of the slot.
        name: String,
        /// Whether the slot keeps WAL from now on.
        reserve: bool,
    },
    /// Create a physical slot that keeps the WAL from the last checkpoint on, if there is room.
    KeepWal {
        /// The name of the slot.
        name: String,
    },
    /// Create the copy of a shared physical slot, unless a slot has that name.
    CopySlot {
        /// The name of the slot.
        name: String,
        /// Whether the slot keeps WAL from now on.
        reserve: bool,
    },
    /// Let a physical replication slot keep nothing but the WAL from a position on, or record that
    /// the consumer of a failover slot has confirmed that position.
    AdvanceSlot {
        /// The name of the slot.
        name: String,
        /// The position.
        lsn: u64,
    },
    /// Drop a physical replication slot or a failover slot, unless it is active.
    DropSlot {
        /// The name of the slot.
        name: String,
    },
    /// Switch to a new WAL segment, so that the present one is archived.
    SwitchWal,
    /// Log in to this server, and log out.
    Login {
        /// The name of the login in the error message.
        name: String,
        /// Connection strings, one a line, of which one must succeed.
        conninfos: String,
    },
}

impl AdminCommand {
    /// Whether the command changes this setting.
    pub fn sets(&self, setting: &str) -> bool {
        use AdminCommand::{Reset, Set};
        matches!(self, Set { name, .. } | Reset { name } if name == setting)
    }

    fn fields(&self) -> Vec<String> {
        let number;
        let fields = match self {
            AdminCommand::AdvanceSlot { name, lsn } => {
                number = lsn.to_string();
                vec!["advance slot", name, &number]
            }
            AdminCommand::Set { name, value } => vec!["set", name, value],
            AdminCommand::Reset { name } => vec!["reset", name],
            AdminCommand::HideStandbyNames => vec!["hide standby names"],
            AdminCommand::Reload => vec!["reload"],
            AdminCommand::AwaitReload => vec!["await reload"],
            AdminCommand::CreateSlot { name, reserve: true } => vec!["create reserved slot", name],
            AdminCommand::CreateSlot { name, reserve: false } => vec!["create slot", name],
            AdminCommand::CopySlot { name, reserve: true } => vec!["copy reserved slot", name],
            AdminCommand::CopySlot { name, reserve: false } => vec!["copy slot", name],
            AdminCommand::DropSlot { name } => vec!["drop slot", name],
            AdminCommand::KeepWal { name } => vec!["keep wal", name],
            AdminCommand::SwitchWal => vec!["switch wal"],
            AdminCommand::Login { name, conninfos } => vec!["login", name, conninfos],
        };
        fields.into_iter().map(str::to_owned).collect()
    }

    fn from_fields<'a>(mut next: impl FnMut() -> Option<&'a str>) -> Option<AdminCommand> {
        let kind = next()?;
        let mut text = || next().map(str::to_owned);
        Some(match kind {
            "set" => AdminCommand::Set { name: text()?, value: text()? },
            "reset" => AdminCommand::Reset { name: text()? },
            "hide standby names" => AdminCommand::HideStandbyNames,
            "reload" => AdminCommand::Reload,
            "await reload" => AdminCommand::AwaitReload,
            "create reserved slot" => AdminCommand::CreateSlot { name: text()?, reserve: true },
            "create slot" => AdminCommand::CreateSlot { name: text()?, reserve: false },
            "copy reserved slot" => AdminCommand::CopySlot { name: text()?, reserve: true },
            "copy slot" => AdminCommand::CopySlot { name: text()?, reserve: false },
            "advance slot" => {
                AdminCommand::AdvanceSlot { name: text()?, lsn: text()?.parse().ok()? }
            }
            "drop slot" => AdminCommand::DropSlot { name: text()? },
            "keep wal" => AdminCommand::KeepWal { name: text()? },
            "login" => AdminCommand::Login { name: text()?, conninfos: text()? },
            "switch wal" => AdminCommand::SwitchWal,
            _ => return None,
        })
    }
}

/// Encodes commands as fields that each end with a zero byte. `None` if the result is too long or a
/// field contains a zero byte.
pub fn encode(commands: &[AdminCommand]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for field in commands.iter().flat_map(AdminCommand::fields) {
        if field.contains('\0') {
            return None;
        }
        bytes.extend(field.as_bytes());
        bytes.push(0);
    }
    (bytes.len() <= COMMANDS_BYTES_MAX).then_some(bytes)
}

/// Decodes the bytes of [`encode`]; `None` if they are invalid.
pub fn decode(bytes: &[u8]) -> Option<Vec<AdminCommand>> {
    let text = std::str::from_utf8(bytes).ok()?;
    let mut fields = match text.strip_suffix('\0') {
        Some(text) => text.split('\0'),
        None if text.is_empty() => return Some(Vec::new()),
        None => return None,
    };
    let mut commands = Vec::new();
    while fields.clone().next().is_some() {
        commands.push(AdminCommand::from_fields(|| fields.next())?);
    }
    Some(commands)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoded_commands_are_decoded_unchanged() {
        let name = || "pgraft_2".to_owned();
        let commands = vec![
            AdminCommand::DropSlot { name: name() },
            AdminCommand::KeepWal { name: name() },
            AdminCommand::CreateSlot { name: name(), reserve: true },
            AdminCommand::CreateSlot { name: name(), reserve: false },
            AdminCommand::CopySlot { name: name(), reserve: true },
            AdminCommand::CopySlot { name: name(), reserve: false },
            AdminCommand::Set { name: "primary_conninfo".to_owned(), value: String::new() },
            AdminCommand::Set { name: "x".to_owned(), value: "a 'quoted' \\ värde".to_owned() },
            AdminCommand::Reset { name: "restore_command".to_owned() },
            AdminCommand::Reload,
            AdminCommand::AwaitReload,
            AdminCommand::SwitchWal,
            AdminCommand::HideStandbyNames,
        ];
        assert_eq!(decode(&encode(&commands).unwrap()), Some(commands));
        assert_eq!(decode(&encode(&[]).unwrap()), Some(vec![]));
    }

    #[test]
    fn commands_that_do_not_fit_are_not_encoded() {
        let set =
            |value: &str| [AdminCommand::Set { name: "n".to_owned(), value: value.to_owned() }];
        assert_eq!(encode(&set("a\0b")), None);
        assert_eq!(encode(&set(&"x".repeat(COMMANDS_BYTES_MAX))), None);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(&bytes);
        }
    }
}
