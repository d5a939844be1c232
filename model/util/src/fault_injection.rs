//! Injected faults that check whether the simulator detects bugs. They need the feature `mutants`, which netd refuses
//! to compile with. Without it, every check is a constant `false`.
//!
//! This is mutation testing: the simulator enables one [`Mutant`] at a time, the code that checks for it misbehaves,
//! and some invariant of the simulation must then fail.

/// Whether planted faults are compiled in.
pub const PLANTED: bool = cfg!(feature = "mutants");

/// Defines [`Mutant`]. Each variant's doc comment is also its description in the simulator's output.
macro_rules! mutants {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Mutant {
            pub const ALL: &[Mutant] = &[$(Mutant::$name,)+];

            /// Describes the fault.
            pub fn about(self) -> &'static str {
                match self {
                    $(Mutant::$name => concat!($($doc),+).trim_ascii(),)+
                }
            }
        }
    };
}

mutants! {
    /// skips the fsync of the log
    SkipFsync,
    /// acknowledges entries to the leader before they are written
    SpeakBeforeWrite,
    /// counts a vote twice
    CountVotesTwice,
    /// forgets its vote at a restart
    ForgetVote,
    /// applies entries before they are committed
    ApplyBeforeCommit,
    /// answers when the leader alone has written
    AnswerBeforeCommit,
    /// answers reads without asking a majority
    StaleRead,
    /// makes snapshots without the last command
    SnapshotLosesLast,
    /// keeps the old state when a snapshot is installed
    KeepOldState,
    /// forgets the ids of requests
    ForgetRequest,
    /// gives an id in Raft out again
    ReuseRaftId,
    /// begins an empty log under an id in Raft that took part
    BeginUsedId,
    /// listens to managers that were removed
    HearRemoved,
    /// frees a VIP when the leader changes
    FreeVip,
    /// gives blocks out again without a rest
    NoQuarantine,
    /// moves a fixed address before its living node has returned it
    MoveFixedEarly,
    /// lends addresses of a recalled block that its node still uses
    LendUsedAddress,
    /// keeps tasks on drained nodes
    IgnoreDrain,
    /// places a slot twice
    PlaceTwice,
    /// stops a task that moves before its successor is ready
    CutMoved,
    /// replaces further tasks before the last ones are ready
    RollAll,
    /// removes managers without demoting them first
    IgnoreRole,
    /// replaces secrets although they were changed meanwhile
    IgnoreSeen,
    /// lets strangers join
    AnyToken,
    /// lets log time go back at a new leader
    TimeGoesBack,
    /// marks a node down before its grace has passed
    SkipGrace,
    /// starts the successor of a cut-off task before that must have stopped
    LiftFenceEarly,
    /// takes a floating address although its holder answers on the link
    TakeAnsweredAddress,
    /// switches gossip keys before all living nodes have the new one
    SwitchKeyEarly,
    /// switches the CA before all living nodes are ready for it
    SwitchRootEarly,
    /// keeps gossip keys that a removed node knows
    KeepLeakedKeys,
    /// accepts rows that their owner did not sign
    AcceptForeignRow,
    /// brings removed rows back
    ResurrectTombstone,
    /// lets queues of news grow without a bound
    UnboundedQueue,
    /// leaves the last row out when tables are compared
    DigestLeavesOut,
    /// keeps the rows of removed nodes
    KeepRemovedRows,
}

#[cfg(feature = "mutants")]
std::thread_local! {
    static ACTIVE_MUTANT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

/// Whether a fault is on, in this thread.
#[cfg(feature = "mutants")]
pub fn on(mutant: Mutant) -> bool {
    ACTIVE_MUTANT.get() == Some(mutant)
}

/// Always `false` without the feature.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn on(_: Mutant) -> bool {
    false
}

/// Switches a fault on in this thread, or all off. Without the feature nothing happens.
pub fn plant(mutant: Option<Mutant>) {
    #[cfg(feature = "mutants")]
    ACTIVE_MUTANT.set(mutant);
    #[cfg(not(feature = "mutants"))]
    let _ = mutant;
}
