//! All that `status`, the doctor and the plans can find, each with its severity, its sentence and
//! its remedy. A rule reports one by the function of the same name in [`found`].
//!
//! `run` precedes a command, and `say` a sentence. The findings of `status` need no token, so they
//! name no databases, tables or values of settings. Programs go by `kind` and `severity`, and
//! never read the texts.

use serde::{Deserialize, Serialize};

/// From the least serious one on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A plan mentions it.
    Note,
    /// The settings ask for it, so only plans warn of it.
    Accepted,
    /// It does no harm now. The doctor reports it, and so do the plans that it concerns.
    #[default]
    Risk,
    /// Something does not work now. `status` reports it, too.
    Fault,
    /// No client might be able to commit after the next change of the primary.
    Outage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Finding {
    /// For programs, such as `standby_refused`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub kind: Problem,
    pub severity: Severity,
    /// The name of a node, or `cluster`, unless the answer or `problem` says that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    pub problem: String,
    /// What to do, as a sentence or a command. Empty if the problem follows from another one.
    pub advice: String,
    /// The same, if it is a command.
    pub command: String,
}

impl Finding {
    pub fn on(self, node: &str) -> Finding {
        Finding { node: node.to_owned(), ..self }
    }

    /// The same problem as an [`Severity::Outage`], if that is what it means in this cluster.
    pub fn outage_if(self, is_so: bool) -> Finding {
        Finding { severity: if is_so { Severity::Outage } else { self.severity }, ..self }
    }

    /// The problem with its command.
    pub fn line(&self) -> String {
        let colon = if self.command.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.problem, self.command)
    }

    /// The problem as the end of a plan.
    pub fn clause(&self) -> String {
        let warning = if self.severity == Severity::Note { "" } else { "WARNING: " };
        format!("; {warning}{}", self.problem)
    }
}

macro_rules! problems {
    ($(
        $name:ident($($value:ident),*) $severity:ident $text:literal $($how:ident $help:literal)?;
    )*) => {
        /// The kind of a [`Finding`].
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Problem {
            $($name,)*
            /// A problem that another version of ramd has found.
            #[default]
            #[serde(other)]
            Unknown,
        }

        #[allow(non_snake_case, reason = "each function has the name of its variant")]
        pub mod found {
            use std::fmt::Display;

            use super::*;

            $(pub fn $name($($value: impl Display),*) -> Finding {
                let (kind, severity) = (Problem::$name, Severity::$severity);
                let problem = format!($text);
                let finding = Finding { kind, severity, problem, ..Finding::default() };
                $(let finding = $how(finding, format!($help));)?
                finding
            })*

            /// The finding in a row of a query, which has the name of the problem and its values.
            pub fn from_row(row: &[String]) -> Option<Finding> {
                match row.split_first()? {
                    $((name, [$($value,)* ..]) if name == stringify!($name) => {
                        Some($name($($value),*))
                    })*
                    _ => None,
                }
            }
        }
    };
}

/// A path as a value of a problem.
pub fn quoted(path: &std::path::Path) -> String {
    format!("{path:?}")
}

fn say(finding: Finding, advice: String) -> Finding {
    Finding { advice, ..finding }
}

fn run(finding: Finding, command: String) -> Finding {
    Finding { advice: command.clone(), command, ..finding }
}

problems! {
    // The cluster as a whole.
    NoWrites(why, command) Fault "{why}" run "{command}";
    NoMajority(how) Fault "no majority of the nodes can {how}";
    LostMajority(when) Fault "{when}, \"pgraftctl recover\" shows how to go on";
    NoPrimary() Fault "there is no primary";
    NoIntegration() Fault
        "postgresql_integration_enabled is off, so pgraft does not control which server accepts \
         writes"
        run "pgraftctl restart --all --in-place  # after you have turned it on in each pgraft.conf";
    OnlyOneServer() Fault "commits wait for no standby, because the cluster has only one server";
    NoSynchronousStandby() Fault
        "commits are on one server only: no standby is known to have all commits, so none takes \
         over";
    FailingFollower(name, address) Fault
        "follower {name} cannot redirect its clients; see its log at {address}";
    Upgrading(from, to) Fault
        "the servers are stopped for the upgrade from PostgreSQL {from} to {to}"
        run "pgraftctl upgrade status";
    NoBackup() Fault "no backup has been made since the major version has changed"
        run "pgraftctl acknowledge  # if you have made one on a standby; otherwise make one";
    FewVoters(count) Risk "surviving the loss of a machine needs 3 voters, not {count}"
        say "Add a server or a witness.";
    Waiver(whom) Risk "synchronous_commit lets a failover lose the commits of {whom}"
        say "Unless that is intended, reset it for the database, the role or the server.";

    // A member.
    Down(state, command) Fault "{state}" run "{command}";
    KeepsOldVersion(name, from) Fault
        "{name} is stopped, and keeps PostgreSQL {from} as the way back"
        run "pgraftctl upgrade finish";
    HasOldVersion(name, from) Fault "{name} still has PostgreSQL {from}"
        run "pgraftctl upgrade status";
    BeingRepaired(state) Fault "{state}" run "pgraftctl status --watch";
    FormerPrimary(name, why, command) Fault
        "{name} is a former primary and not a standby yet{why}" run "{command}";
    Unwell(name, reason, command) Fault "{name} {reason}" run "{command}";
    LastError(name, error) Fault "{name}: {error}";
    OfServer(name, text) Fault "{name}: {text}" run "pgraftctl doctor";
    OfNode(name, text) Fault "{name}: {text}";
    NoContact(name, why) Fault "{name} runs, but has no contact with the Raft leader{why}"
        run "pgraftctl doctor";
    Starved(name) Fault "{name} is connected, but receives no WAL from its source"
        run "pgraftctl restart {name}  # if this lasts";
    QueryHoldsCommits(name, command) Fault
        "a query keeps {name} from confirming commits with remote_apply" run "{command}";
    NoVote(name, command) Fault
        "{name} does not vote yet: it is behind, or its vote would stop commits" run "{command}";
    HeldBackWithoutVote(name) Fault "{name} votes only when enough other standbys confirm commits"
        run "pgraftctl status --watch  # or add a standby";
    SlotsNotReady(name, ready, all) Fault "{name} has only {ready} of {all} failover slots ready"
        run "pgraftctl doctor";
    SlotsNotCascaded(name, ready, all) Fault
        "{name} has only {ready} of {all} failover slots ready, because they are not copied to a \
         cascading standby"
        run "pgraftctl node {name} --failover-priority 0";
    FullDisk(what, name) Outage "the file system of {what} of {name} is full"
        run "df -h; df -i  # then enlarge the full disk of {name}, or free some space";
    FullRaftDisk(name) Outage
        "the file system of raft_data_dir of {name} is full, so the node cannot vote for another \
         primary, and does not take part again after a restart"
        run "df -h; df -i  # then enlarge the full disk of {name}, or free some space";
    FullStateDisk(name) Fault
        "the file system of ramd_state_directory of {name} is full, so its ramd can neither stop \
         nor repair the server"
        run "df -h; df -i  # then enlarge the full disk of {name}, or free some space";
    ArchivingFails(name, file) Fault "{name} cannot archive {file}"
        run "pgraftctl logs {name}  # and the log of its server";
    MisleadingTimeline(later) Fault
        "a restore would lose commits: it would follow timeline {later} in the archive, on which \
         this primary does not write"
        run "pgraftctl switchover";
    MisleadingFiles(later, files) Fault
        "a restore would lose commits: it would follow timeline {later} in the archive, on which \
         this primary does not write; no standby can take over, so move the files {files} out of \
         the archive";
    NoExtension() Fault "the database of ramd lacks the extension, so repairs and commands fail"
        run "pgraftctl doctor";
    LostRaftFiles(name) Outage "{name} has lost the files in its raft_data_dir"
        run "pgraftctl doctor";
    Mistake(name, mistake) Fault "{name}: {mistake}" run "sudo ramd --validate  # on {name}";
    SilentRamd(name) Fault "the ramd of {name} does not answer"
        run "sudo systemctl restart ramd  # on {name}; if it runs, check the network";
    NoHttps(name, why) Fault
        "no HTTPS connection to the ramd of {name}: {why}; each ramd must trust the certificates \
         of the others (docs/ramd-api.md#https)";
    Unarchived(name, first) Fault "only {name} has WAL from {first} on, which is not archived yet";
    Removed(name, why) Fault "{name}, which answers, was removed from the cluster{why}";
    NotMember(name, id) Fault "{name}, which answers, is not a member of the cluster"
        run "pgraftctl join {id} HOST:PORT";

    // What the nodes find when they try what a client and a standby would do.
    StandbyRefused(names, name, error, advice) Outage
        "{names} cannot connect to {name} as a standby{error}" say "{advice}";
    RamdRefused(names, name, error, advice) Fault
        "the ramd of {names} cannot log in at {name}, which repairs need{error}" say "{advice}";
    MissingAddress(name, address) Outage
        "{name} does not listen at {address}, which its machine got only after the start"
        run "pgraftctl restart {name} --in-place  # unless its ramd does that";
    MissingLibrary(name, what, error) Outage
        "{name} cannot load {what}, which a database uses: {error}"
        say "Install the same packages on all servers.";
    MissingPackages(name, extensions) Fault
        "{name} lacks the extensions {extensions}, and ramd may not look into all databases"
        say "Install the same packages on all servers, or grant CONNECT to the user of ramd.";
    UnusableDatabase(name, oid, error) Outage
        "{name} cannot open the database with OID {oid}: {error}"
        say "Give it the locales and libraries that the other servers have.";
    BrokenEverywhere(oid, error) Risk
        "no server can fully use the database with OID {oid}: {error}"
        say "Install what is missing, or drop what needs it.";

    // Two sites.
    NoSiteContact(site, error, command) Fault "no contact with site {site}: {error}"
        run "{command}";
    SiteContactElsewhere(site, name) Fault
        "the leader has no contact with site {site}, but {name} has"
        run "pgraftctl switchover --to {name}  # or repair the network";
    SiteDemoting() Fault "no site accepts writes; the primary here must restart first";
    NoPrimarySite() Fault "no site accepts writes" run "pgraftctl site promote";
    SitesDiverged() Fault "no site accepts writes, and the sites are on different timelines"
        run "pgraftctl site promote  # at the site whose commits are to stay; if that is refused, \
             accept the loss: pgraftctl site promote --force";
    TwoPrimarySites() Fault "both sites are primary sites" run "pgraftctl site status";
    SiteDoesNotFollow() Fault "this site does not follow the primary site" run "pgraftctl doctor";
    OtherSiteDoesNotFollow(site) Fault
        "site {site} does not follow the primary site; see `pgraftctl status` there"
        run "pgraftctl site status";
    InDrill() Fault "this site is in a drill, so its writes will be undone"
        run "pgraftctl site drill --end";
    OtherSiteInDrill(site) Fault "site {site} is in a drill, and gets no WAL until that ends"
        run "pgraftctl site status";
    SitePromoting() Fault "a promotion of this site has not ended"
        run "pgraftctl site demote  # if it was interrupted";
    NoWalFromSite(name, site, why, command) Fault
        "{name} does not receive WAL from site {site}{why}" run "{command}";
    SiteNotRestartable(why) Outage "the primary of the other site would not restart: {why}"
        say "See pgraftctl doctor on that server.";
    SiteLacksStandbys(name) Outage
        "as the primary, {name} would have too few synchronous standbys"
        say "Start or resume the standbys of this site, and check their roles and zones. Or set \
             synchronous_mode_strict = false.";
    SiteDelayed(name, command) Outage "the delay of {name} would hold up a promotion of this site"
        run "{command}";
    SiteReplaysLong(name, seconds) Outage
        "before a promotion, {name} would replay WAL for about {seconds} s"
        say "Let it catch up, and end any queries that hold up its replay.";
    SiteNotFollowedYet(name) Risk
        "{name} has not followed the other site yet, so a promotion needs --force"
        say "Wait for it, copy it with pgraftctl reinit, or remove it.";
    SiteWithoutArchive() Risk
        "without restore_command, this server gets no WAL as the leader of its site"
        say "Set it by pgraftctl config set.";
    SiteReachedElsewhere(name) Risk
        "{name} still reaches the other site, so run this command there";

    // What would follow from a new primary, or from the loss of a server.
    NoAnswer(name) Risk "the server of {name} does not answer"
        say "Check its listen_addresses and its pg_hba.conf.";
    FewSenders(name) Risk
        "as the primary, {name} would have too few WAL senders for the standbys"
        say "End other clients in its pg_stat_replication, or raise max_wal_senders.";
    NoFollowers(names, name, error) Risk "{names} cannot connect to {name} as a standby{error}"
        say "Check the network, its pg_hba.conf, and the password for replication.";
    RecoveryTarget(name) Outage "{name} has a recovery target, which prevents its promotion"
        say "Remove that setting, and restart the server.";
    ReadOnly(name) Outage "as the primary, {name} would be read-only"
        say "Turn default_transaction_read_only off there. A standby does not need it.";
    NoArchiving(name) Risk "as the primary, {name} would not archive its WAL"
        say "Set archive_mode and archive_command there.";
    FewWorkers(name) Risk "as the primary, {name} would have too few workers for subscriptions"
        say "Raise max_logical_replication_workers there.";
    MissedWitness(name, witness) Risk "as the primary, {name} would lack the vote of {witness}"
        say "Check the network and the firewalls.";
    WouldLoadFiles(name) Risk "{name} would load configuration files that have changed"
        say "See pgraftctl doctor.";
    WouldNotStart(name) Risk "{name} would not start again as a standby"
        say "See pgraftctl doctor.";
    StartUnchecked(name) Note "{name} has not told in time whether it would start again";
    OtherSettings(name, names) Risk "{name} differs from the primary in {names}"
        say "Give all servers one value, for example by pgraftctl config copy --from NODE. If a \
             difference is intended, set it with pgraftctl config set --node.";
    LacksNamedStandbys(name, advice) Risk
        "commits on {name} would wait for the standbys in its synchronous_standby_names"
        say "{advice}";
    CommitsAlone(name) Accepted "commits on {name} would wait for no standby";
    OnlyArchivedWal(name) Risk
        "{name} may not take over after a crash: its source has only the archived WAL"
        say "Give it another source, or failover priority 0. See pgraftctl node --help.";
    NoSpaceForPromotion(name) Risk
        "a disk of {name} is full, so its promotion or its writes may fail"
        say "Enlarge it, or free some space.";
    ImpairedSuccessor(name) Risk "{name} is impaired, and may not take over"
        say "See pgraftctl status.";
    LacksSlot(name, slot) Risk "{name} lacks {slot}"
        say "Start the program that uses the slot, and let it catch up, or drop the slot.";
    WaitsForLostPrimary(next, primary, advice) Risk
        "after a failover to {next}, commits would wait for {primary}" say "{advice}";
    NeededStandby(name, advice) Risk "if {name} fails, commits will wait for it" say "{advice}";
    NoSuccessorByRoles() Risk "if this server fails, the roles let no other server replace it"
        say "pgraftctl status shows them. See pgraftctl node --help.";
    RemovedWal(name) Risk
        "{name} needs WAL that was removed here, so ramd will copy it after its delay"
        say "Rescue its data first, if you need it. Check max_slot_wal_keep_size.";

    // Warnings of plans.
    Destroys(what) Risk "this destroys {what}";
    StopEndsMajority(name) Risk
        "the server of {name} stops: this ends the majority, so no server accepts writes until \
         it is back";
    StopEndsCommits(name, delay) Risk
        "the server of {name} stops: commits wait until it is back{delay}, because too few \
         synchronous standbys remain";
    LastConfirmer() Risk
        "until this standby is back, commits will wait for no standby, and no automatic failover \
         is possible";
    TooFewStandbys() Risk "commits will wait, because too few standbys can confirm them";
    WaitsForNoStandby() Risk "commits will wait for no standby, so none takes over automatically";
    OneZone() Risk "commits will wait for no standby in another zone";
    OneServerRemains() Risk "only one server remains, so commits will wait for no standby";
    NoSuccessor() Risk "no standby can take over now";
    RefusedIf(condition) Risk "this is refused if {condition}";
    MayHaveMore(name) Risk "{name} may have more, so start it first if you can";
    UnheardWal(name) Risk
        "{name} runs and has more WAL, which is lost because its pgraft does not answer";
    ReceivesNoWal(name) Risk "{name} receives no WAL, and may not take over";
    ReplaysFirst(name, seconds) Note "{name} first replays WAL for about {seconds} s";
    LongTransactions(sessions) Note
        "unless they end soon, this cuts off the transactions of processes {sessions}";
    NoRejoin(name) Risk
        "{name} does not become a standby, because its auto_rejoin_enabled is off";
    SilentFollower(name) Risk "follower {name} may not redirect its clients";
    AbsentMember(name) Note "{name} gets the change when it is back";
    MemberAlready() Risk
        "it is a member already, and stays absent if it has lost raft_data_dir: see \
         docs/operations/lost.md";
    ForcedRemoval(what) Risk "it {what}";
    RolesForgotten() Note "its roles are forgotten";
    RemovesUnarchived(name, first) Risk
        "only {name} has WAL from {first} on, which is not archived yet: let its ramd and its \
         server run until pgraftctl status there no longer reports that; a stopped server must \
         be started before its removal";
    NeededForSchedule() Risk "a planned switchover needs this node, so plan it again";
    CopyEndsDelay() Risk "the copy has all commits, also those that its delay holds back";
    CopyFails(problem) Risk "on the primary, {problem}";
    UncopyableFile() Risk
        "on the primary, pg_basebackup cannot copy a file, which pgraftctl doctor names";
    UntriedRules() Risk
        "pg_hba.conf has changed, and may refuse the standbys after the restart, so first reload \
         the server";
    NoReconnection(name, primary) Risk "{name} could not connect to {primary} again";
    KeepsFormerSettings(error) Risk "pgraft keeps its former settings: {error}";
    ErrorInFiles(error) Risk "the files of PostgreSQL have an error: {error}";

    // Differences between nodes.
    OtherVersions(program, values) Risk "the nodes run different versions of {program}: {values}"
        say "Install the same packages on all nodes, and run pgraftctl restart --all.";
    OtherLimits(name, values) Risk
        "{name} differs, and a standby needs that of its primary: {values}"
        say "Set the same value on all nodes, and run pgraftctl restart --all.";
    OtherKeys(name, values) Risk "{name} differs: {values}"
        say "Run pgraftctl config set {name}=VALUE.";
    OtherIntegration(values) Risk
        "postgresql_integration_enabled differs, so some servers take no part in a failover: \
         {values}"
        say "Turn it on in each pgraft.conf, and restart those servers.";
    OtherRevocations(values) Risk "the lists of revoked certificates differ: {values}"
        say "Copy the latest list to all servers, and reload them.";
    OtherRules(file, number, values) Risk "{file}.conf differs in rule {number}: {values}"
        say "Run pgraftctl config copy --from NODE, with the node whose rules are right.";
    OtherClock(ms) Risk "its clock is at least {ms} ms ahead of another node's"
        say "Run an NTP client on every node.";

    // What the doctor finds in the configuration of a node.
    Unexamined(why, advice) Risk "{why}" say "{advice}";
    Reported(text) Risk "{text}" say "See the logs of PostgreSQL and ramd.";
    TakenBack(text) Risk "{text}" say "Run pgraftctl config unset for it, or set another value.";
    Unsuitable(problem, advice) Risk "{problem}" say "{advice}";
    NextStartFails(error) Risk "{error}" say "Correct that before the next restart.";
    RamdWouldNotStart(error) Risk "{error}" say "Correct that before ramd starts again.";
    PendingRestart(names) Risk "changed settings need a restart: {names}"
        say "Run pgraftctl restart --pending.";
    UnloadedFile(file, name) Risk "{file} has changed, and would take effect in a failover"
        say "Run pgraftctl reload {name}, and the doctor once more.";
    HiddenEdit(name, edit, last, advice) Risk
        "the edit of {name} in {edit} has no effect: {last} overrides it"
        say "{advice}, and remove the edited line.";
    OverriddenKey(name, value) Risk
        "pgraft.conf has {name} = {value}, but the cluster's value counts" say "Remove that line.";
    EditedRules(name) Risk "{name}.conf was changed by hand, which counts until the next change"
        say "Run pgraftctl config set {name}=..., with the text that is right.";
    Altered(name, value) Risk "ALTER SYSTEM has set {name} = {value}, which counts"
        say "Run ALTER SYSTEM RESET {name} on that server, and reload it.";
    Unwritten(name) Risk "{name} is not written yet" say "See the log of the server.";
    HiddenStandbyNames(names) Risk
        "synchronous_standby_names is empty in postgresql.auto.conf, so commits do not wait for \
         {names}"
        say "Run ALTER SYSTEM RESET for it and reload, or remove it from postgresql.conf.";
    ImmutableFile(file, error) Risk "a failover must change {file}: {error}"
        say "Run chattr -i on it. To forbid ALTER SYSTEM, set allow_alter_system = off.";
    MovedRaftDirectory(named, used) Risk
        "raft_data_dir is now {named}, but its files are in {used}"
        say "Stop the server, and move the directory.";
    EmptyRaftDirectory(named) Risk "raft_data_dir {named} has lost its files"
        say "See docs/troubleshooting.md#replace-raft_data_dir.";
    OtherIdentity(why, hint) Risk "pgraft would not start, because {why}" say "{hint}";
    NoSharedMemory() Risk "postgresql_shmem_key is now 0, so ramd would not see this node"
        say "Remove the setting.";
    FewPrepared(limit, open) Risk
        "max_prepared_transactions is now {limit}, but the prepared transactions need {open}"
        say "Run COMMIT PREPARED or ROLLBACK PREPARED for them, or raise it.";
    FewSlots(limit, all) Risk
        "max_replication_slots is now {limit}, but the slots of this server need {all}"
        say "Raise it again, or drop the slots that nobody needs.";
    LowWalLevel() Risk "wal_level is no longer logical, but this server has logical slots"
        say "Raise it again, or drop the slots that nobody needs.";
    NoHotStandby() Risk "hot_standby is off, so this standby would accept no connections"
        say "Turn it on.";
    OtherListenAddress(host, list) Risk
        "the other servers would connect to {host}, but listen_addresses is '{list}'"
        say "Correct it, or raft_advertise_address.";
    OtherRaftAddress(bound, port, next) Risk
        "raft_bind_address and raft_port are now {bound} and {port}, but the other nodes would \
         connect to {next}"
        say "Correct them, or raft_advertise_address. If that address is forwarded, stop and \
             start the server instead.";
    BadCertificate(error, hint) Risk "{error}" say "{hint}";
    ExpiringCertificate(of, when, reload) Risk "the certificate of {of} {when}"
        say "Replace the files, and run {reload}.";
    FenceOff() Risk "pgraft.fence is off for all sessions, so a former primary would accept writes"
        say "Remove the setting.";
    ErrorInRules(line, error) Risk "line {line} of pg_hba.conf has an error: {error}"
        say "Correct the line, and run pgraftctl reload --all.";
    ExpiringPassword(role, until) Risk
        "the password of role {role} is valid only until {until}, and a failover needs it"
        say "Run ALTER ROLE {role} VALID UNTIL 'infinity'.";

    // In its connections.
    NoConnection(server, error, advice) Risk "this node cannot connect to {server}: {error}"
        say "{advice}";
    NoSlotLogin(name, error) Risk
        "this node cannot copy failover slots from the server of {name}: {error}"
        say "Let the role of the standbys connect to that database and read \
             pg_replication_slots, or set another dbname in replication_conninfo.";
    NoRaftConnection(name, address) Risk "this node cannot reach pgraft on {name} at {address}"
        say "Check the network and the firewalls.";
    NoWitnessConnection(name) Risk "{name} cannot reach pgraft on this node"
        say "Check the network and the firewalls.";

    // In its slots, subscriptions and archive.
    IdleSlot(slot, quoted, size) Risk
        "replication slot {slot} is not in use and keeps {size} of WAL"
        say "Start the standby or the program that uses it, or run SELECT \
             pg_drop_replication_slot({quoted}).";
    SlotKeepsRows(slot, quoted) Risk
        "replication slot {slot} is not in use and keeps VACUUM from removing dead rows"
        say "Start the standby that uses it. If that takes long, run SELECT \
             pg_drop_replication_slot({quoted}); the standby may then need a new copy.";
    DelayKeepsRows() Risk "this delayed standby keeps VACUUM on the primary from removing dead rows"
        say "Run pgraftctl config set hot_standby_feedback=off with --node for it.";
    AwaitedSlot(slot) Risk
        "on a primary, failover slots wait for slot {slot}, which is missing or idle"
        say "Start its client, or remove it from synchronized_standby_slots with ALTER SYSTEM.";
    InvalidSlot(slot, quoted, why) Risk "logical slot {slot} is invalid ({why})"
        say "Run SELECT pg_drop_replication_slot({quoted}), and set its consumer up again.";
    UnreadySlot(slot) Risk "a failover would lose logical slot {slot}"
        say "This standby lacks older WAL of the slot. Start its consumer, and let it catch up.";
    PreparedHoldsSlots(gid, database) Risk
        "prepared transaction {gid} keeps new copies of failover slots from getting ready"
        say "Run COMMIT PREPARED or ROLLBACK PREPARED for it in database {database}.";
    NoSlotCopies(setting) Risk "this standby cannot copy failover slots with {setting}"
        say "Use hot_standby_feedback=on and wal_level=logical there, or failover priority 0.";
    HeldSubscription(name) Risk "subscription {name} receives no changes"
        say "Unless another site runs it, run pgraftctl config unset pgraft.hold_subscriptions, \
             or reset that setting by ALTER SYSTEM.";
    IdleSubscription(name) Risk "subscription {name} receives no changes"
        say "See the log of the server, and max_logical_replication_workers.";
    ArchiverFails(file) Risk "the server cannot archive {file}" say "See the log of the server.";
    SummarizerFails() Risk
        "the WAL summarizer fails, so the server keeps all WAL and may fail in a promotion"
        say "See the log of the server, or turn summarize_wal off.";
    StartedWithoutArchive() Risk
        "this server was started without restore_command, so it gets no WAL from the archive"
        say "Restart it. If that does not help, the archive has a conflicting timeline: run \
             pgraftctl switchover, take a new base backup, and restart this server again.";
    RestoreFails(code) Risk
        "restore_command fails with status {code}, so the archive may be unreadable"
        say "Check the archive. For a file that it does not have, the command should exit with 1.";
    NoRestoreProgram() Risk
        "restore_command cannot be executed, so this server gets no WAL from the archive"
        say "Install its program, or correct the setting.";
    NoEndProgram() Risk "recovery_end_command cannot be executed"
        say "Install its program, or correct the setting.";
    KeptWal(first, directory) Risk
        "the archive may lack WAL from {first} on, which ramd keeps in {directory}"
        say "Make archive_command work, or archive these files yourself and remove the \
             directory. After a crash, the archive may have only a part of a file.";
    StoppedUnarchived(first) Risk "the stopped server has not archived its WAL from {first} on"
        say "Start it, or archive these files yourself.";

    // In what the next rewind, copy or command needs.
    LittleSpace(what, free) Risk "the file system of {what} has only {free} left"
        say "Enlarge it, or remove files that do not belong to PostgreSQL or pgraft.";
    NoStateDirectory(path) Risk "no repair is possible without {path}"
        say "Create that directory for the server's user.";
    NoFunctions(error) Risk "ramd can neither repair servers nor execute commands: {error}"
        say "Run conf/role.sql on the primary. For another role, see docs/ramd.md#privileges.";
    RewindForbidden(missing) Risk
        "a rewind would fail, because the user of ramd may not use {missing}"
        say "Grant that on the primary, as conf/role.sql does.";
    CommandsForbidden(missing) Risk
        "commands would fail, because the user of ramd may not use {missing}"
        say "Run conf/role.sql on the primary. For another role, see docs/ramd.md#privileges.";
    NoSlotForCopy() Risk "all replication slots are in use, so this server cannot be copied"
        say "Drop a slot, or raise max_replication_slots.";
    NoSendersForCopy() Risk "fewer than two WAL senders are free, so this server cannot be copied"
        say "End other clients in its pg_stat_replication, or raise max_wal_senders.";
    LongLocation(path) Risk "pg_basebackup cannot copy this server: \"{path}\" is too long"
        say "Move the tablespace to a path of at most 70 bytes.";
    InPlaceTablespace(name) Risk "no standby can start with in-place tablespace {name}"
        say "Drop it, or run pgraftctl config set allow_in_place_tablespaces=on.";
    InnerLinks(links) Risk
        "a rewind would fail, because links lead into the data directory: {links}"
        say "Move their files out of the data directory. On a standby, pgraftctl reinit does that.";
    RelativeLink(link) Risk
        "no server could be repaired from this one, because link {link} is relative"
        say "Restart the server with pgraftctl, which makes the link absolute.";
    LinkedData(path) Risk "a copy or a rewind may fail, because {path} is a link"
        say "Move it back. Only pg_wal, tablespaces and temporary files may be on other disks.";
    NoRoomForCopy(why, advice) Risk "no new copy could replace the data directory: {why}"
        say "{advice}";
    FileStopsCopy(why, advice) Risk "no server could be copied from this one, because {why}"
        say "{advice}";
    FileStopsRewind(path) Risk
        "a former primary would need a copy, because pg_rewind cannot read {path}"
        say "Keep sockets and pipes outside the data directory.";
}
